"""The fixes of pysyncobj's faults, numbered as in docs/architecture.md, and what Raft needs besides."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import permutations
from typing import Any, Final

from tallystick._generated.peer_pb2 import AppendEntries
from tallystick.errors import Reason
from tallystick_node.consensus import pysyncobj_patches
from tallystick_node.consensus.log import RaftLog
from tallystick_node.consensus.proposals import Refused, Undecided
from tallystick_node.consensus.pysyncobj_patches import DurableMatchIndex
from tallystick_node.consensus.raft import RaftCore
from tallystick_node.consensus.replica import Replica
from tallystick_node.runtime import data_folder
from tallystick_node.sim.cluster import SimCluster
from tallystick_node.storage.journal import records, recovery
from tallystick_node.storage.journal.journal import Journal
from tallystick_node.storage.state.database import Database
from tests.mutants.guard import Guard, replaced, run_plan, together
from tests.seeds.script import Step
from tests.seeds.seed import Plan

LOST: Final = ("log", "lost", "node", "witness", "linearizability", "sessions")
"""Acknowledged entries are gone, or nodes have applied different ones."""
NO_LONGER_EQUAL: Final = (*LOST, "stuck", "replaced", "digests")
"""Likewise, or other guards keep out a node that has lost entries."""


def scripted(draw: Callable[[Callable[[float, float], float]], str], **settings: Any) -> Callable[[int], str | None]:
    """Run a script whose times are drawn from the seed. At first node a leads."""

    def script(seed: int) -> list[Step]:
        rng = random.Random(seed)
        return [Step.parse(line) for line in draw(rng.uniform).splitlines() if line.strip()]

    def plan(seed: int) -> Plan:
        return Plan(seed, **{"seconds": max(step.at_s for step in script(seed)) + 1.0, "basic": True, **settings})

    return run_plan(plan, script)


# 1: an append deletes entries that don't conflict.

_add = RaftLog.add


def _add_always(log: RaftLog, command: bytes, index: int, term: int) -> None:
    log.committed_index = 0
    _add(log, command, index, term)


def _restore_nothing(log: RaftLog) -> None:
    log.last_index = min(log.last_index, log._journal.last_index)


deleting_always: Final = together(
    replaced(RaftLog, "_is_known", lambda *_: False),
    replaced(RaftLog, "add", _add_always),
    replaced(RaftLog, "restore_hidden_entries", _restore_nothing),
)


def _old_appends(between: Callable[[float, float], float]) -> str:
    """The leader commits with b, which then hears again what it was sent first. Then the leader is gone."""
    at_s = between(1.0, 2.5)
    cut_s = at_s + between(0.1, 0.4)
    return f"""
        {at_s} cut a c
        {at_s} cut c a
        {at_s} late a b 0.3 0.8
        {cut_s} power_cut a
        {cut_s + 6} start a"""


# 2: a snapshot message raises the commit index.

_encode_append, _decode_append = pysyncobj_patches._encode_append_entries, pysyncobj_patches._decode_append_entries


def _encode_with_commit(message: pysyncobj_patches.Message, body: AppendEntries) -> None:
    _encode_append(message, body)
    body.commit_index = message["commit_index"]


def _decode_with_commit(message: Any) -> pysyncobj_patches.Message:
    return {**_decode_append(message), "commit_index": message.append_entries.commit_index}


def _old_leader(between: Callable[[float, float], float]) -> str:
    """A leader is cut off with entries that nobody else has, and returns when the journals begin later."""
    at_s = between(1.0, 2.0)
    return f"""
        {at_s} partition a b,c
        {at_s + between(7.0, 9.0)} heal"""


# 3: nothing is synced.

_sort_messages = Replica._sort_messages


def _send_all(replica: Replica[Any]) -> Any:
    return _sort_messages(replica) + replica.pop_deferred_messages()


def _outage(between: Callable[[float, float], float]) -> str:
    """The disks of the followers are slow. Then the power fails everywhere, and the leader returns last."""
    at_s = between(1.0, 2.0)
    cut_s = at_s + between(0.2, 0.6)
    return f"""
        {at_s} slow_disk b 0.5
        {at_s} slow_disk c 0.5
        {cut_s} power_cut a b c
        {cut_s + 0.1} heal_disk b
        {cut_s + 0.1} heal_disk c
        {cut_s + 0.2} start b c
        {cut_s + 4.0} start a"""


# 4: a restart clears the journal.


def _clear_journal(journal: Journal, database: Database) -> None:
    if journal.base_index <= database.applied_index < journal.last_index:
        journal.restart_at(database.applied_index, journal.term_at(database.applied_index))
        while (flush := journal.take_flush()) is not None:
            journal.write_flush(flush)
            journal.finish_flush(flush)


def _blackout(between: Callable[[float, float], float]) -> str:
    at_s = between(1.5, 4.0)
    return f"""
        {at_s} power_cut a b c
        {at_s + 0.2} start a b c"""


# 5: no checksums.


class _NoChecksums:
    """In the place of zlib: every checksum is the same."""

    @staticmethod
    def crc32(_data: bytes, _start: int = 0) -> int:
        return 0


def _rot(between: Callable[[float, float], float]) -> str:
    """A journal is damaged, and only nodes that need it are left."""
    at_s = between(2.0, 4.0)
    return f"""
        {at_s - 1.5} stop c
        {at_s} kill a b
        {at_s + 0.1} rot b
        {at_s + 0.2} start b c
        {at_s + 5.0} start a"""


# 6: replies have no term, votes no voter.


def _split_votes(between: Callable[[float, float], float]) -> str:
    """Two of four nodes ask for votes at about the same time, and hear each vote twice."""
    links = [f"{source} {target}" for source, target in permutations("bcde", 2)]
    at_s = between(1.0, 2.0)
    slow = "\n".join(f"{at_s} delay {link} 0.2\n{at_s} repeat {link} 3" for link in links)
    return f"""
        {slow}
        {at_s} power_cut a
        {at_s + 4.0} heal"""


# 8: an exception while applying is repeated, or applies twice.

_step, _apply, _apply_log = Replica.step, Replica.apply, RaftCore._SyncObj__applyLogEntries


class _CallerFailed(Exception):
    """A caller failed on its result."""


def _step_applying(replica: Replica[Any]) -> Any:
    def apply_at(index: int) -> None:
        if index > replica._journal.durable_index:
            raise _CallerFailed  # not yet
        replica._to_apply = deque([index])
        _apply(replica)
        if index % 20 == 0:
            raise _CallerFailed

    replica.raft._apply_at = apply_at
    return _step(replica)


def _apply_in_pysyncobj(core: RaftCore, _command: bytes) -> None:
    core._apply_at(core.raftLastApplied + 1)


def _log_errors(core: RaftCore) -> bool:
    try:
        return _apply_log(core)
    except _CallerFailed:
        return False  # pysyncobj's thread logs it and goes on


# 12: no pre-vote and no filter for votes. Linearizable reads: see read_leases.py.


def _tick_alone(core: RaftCore) -> None:
    core.doTick(0.0)


def _return(between: Callable[[float, float], float]) -> str:
    """A node is cut off, hears nothing, and returns."""
    at_s = between(4.0, 5.0)
    return f"""
        {at_s} partition c a,b
        {at_s + between(2.0, 4.0)} heal"""


# 13: an unknown outcome looks like a failure.

_follow_leadership = Replica._follow_leadership


def _refuse_undecided(replica: Replica[Any]) -> None:
    _follow_leadership(replica)
    replica._outcomes = [
        (proposal_id, Refused(Reason.NO_LEADER) if verdict is Undecided.UNDECIDED else verdict)
        for proposal_id, verdict in replica._outcomes
    ]


def _lost_answers(between: Callable[[float, float], float]) -> str:
    """The others get a leader's entries, and it doesn't hear their answers. Then it is alone with the clients."""
    at_s = between(1.0, 3.0)
    return f"""
        {at_s} cut b a
        {at_s} cut c a
        {at_s + between(0.2, 0.8)} partition a,clients b,c
        {at_s + 7.0} heal"""


# 15: several membership changes at once.


def _desert(between: Callable[[float, float], float]) -> str:
    """A leader that is cut off with the clients is asked to remove the others."""
    at_s = between(1.0, 3.0)
    return f"""
        {at_s} partition a,clients b,c
        {at_s + 0.05} remove b c
        {at_s + 3.0} heal"""


GUARDS = (
    Guard("appends-delete-conflicts-only", deleting_always, scripted(_old_appends), LOST, fault=1),
    Guard(
        "snapshot-notice-commits-nothing",
        together(
            replaced(pysyncobj_patches, "_encode_append_entries", _encode_with_commit),
            replaced(
                pysyncobj_patches, "_DECODERS", {**pysyncobj_patches._DECODERS, "append_entries": _decode_with_commit}
            ),
        ),
        scripted(_old_leader),
        LOST,
        fault=2,
    ),
    Guard(
        "synced-before-sent",
        together(
            replaced(Replica, "_sort_messages", _send_all),
            replaced(pysyncobj_patches, "DurableMatchIndex", lambda _: DurableMatchIndex(lambda: 1 << 62)),
        ),
        scripted(_outage),
        NO_LONGER_EQUAL,
        fault=3,
    ),
    Guard(
        "journal-kept-at-restart",
        replaced(data_folder, "_apply_recorded", _clear_journal),
        scripted(_blackout),
        NO_LONGER_EQUAL,
        fault=4,
    ),
    Guard(
        "journal-checksums",
        replaced(records, "zlib", _NoChecksums),
        scripted(_rot),
        NO_LONGER_EQUAL,
        fault=5,
    ),
    Guard(
        "damage-is-no-torn-end",
        replaced(recovery, "_damage_at", lambda *_: None),
        scripted(_rot),
        NO_LONGER_EQUAL,
        fault=5,
    ),
    Guard(
        "votes-count-once",
        replaced(RaftCore, "_is_stale_reply", lambda *_: False),
        scripted(_split_votes, nodes=5, make_cluster=partial(SimCluster, election_timeout_max_s=0.8)),
        (*LOST, "leaders"),
        fault=6,
    ),
    Guard(
        "applied-once",
        together(
            replaced(Replica, "step", _step_applying),
            replaced(Replica, "apply", lambda _: None),
            replaced(Replica, "_apply_is_due", lambda replica: bool(replica._to_apply)),
            replaced(RaftCore, "_SyncObj__doApplyCommand", _apply_in_pysyncobj),
            replaced(RaftCore, "_SyncObj__applyLogEntries", _log_errors),
        ),
        run_plan(lambda seed: Plan(seed, seconds=3.0, kinds=("kill",), basic=True)),
        ("node", "SimulationFailed"),
        fault=8,
    ),
    Guard(
        "leader-not-deposed",
        together(
            replaced(RaftCore, "_ignores_vote_request", lambda *_: False),
            replaced(RaftCore, "_election_is_due", lambda _: False),
            replaced(RaftCore, "_tick", _tick_alone),
        ),
        scripted(_return),
        ("deposed",),
        fault=12,
    ),
    Guard(
        "lost-leadership-is-undecided",
        replaced(Replica, "_follow_leadership", _refuse_undecided),
        scripted(_lost_answers),
        ("witness", "linearizability", "sessions"),
        fault=13,
    ),
    Guard(
        "members-change-one-by-one",
        replaced(RaftCore, "is_settled", property(lambda _: True)),
        scripted(_desert, members=True),
        (*LOST, "leaders"),
        fault=15,
    ),
)
