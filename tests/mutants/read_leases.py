"""A leader asks a majority before a linearizable read, and answers alone only while no other node can be elected."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import AbstractContextManager

from tallystick_node.consensus import raft, read_lease
from tallystick_node.consensus.raft import RaftCore
from tallystick_node.consensus.replica import Replica
from tallystick_node.services.replicated_log import Consistency, ReadOptions, ReplicatedLog
from tallystick_node.sim.host import SimHost
from tests.mutants.guard import Guard, replaced
from tests.seeds import read_leases as stories
from tests.seeds.checks import PromiseBroken


def _guard(name: str, removed: Callable[[], AbstractContextManager[object]], story: stories.Story) -> Guard:
    def run(seed: int) -> str | None:
        try:
            stories.run_story(story, seed)
        except PromiseBroken as error:
            return str(error)
        return None

    return Guard(name, removed, run, ("stale read",))


_init, _ready = RaftCore.__init__, ReplicatedLog.ready


async def _ready_without_asking(log: ReplicatedLog, read_from: ReadOptions, **options) -> None:
    if read_from.consistency is not Consistency.LINEARIZABLE:
        await _ready(log, read_from, **options)


def _init_without_pause(core: RaftCore, *args, **kwargs) -> None:
    _init(core, *args, **kwargs)
    core._restarted_s = -math.inf


def _use_any_grant(core: RaftCore) -> bool:
    return core._votes.granted_term == core.term + 1 and core._may_lead


def _lease_unless_transferring(replica: Replica) -> read_lease.ReadLease | None:
    return replica._lease if replica.raft.is_leader and replica._transfer is None else None


GUARDS = (
    _guard("linearizable-reads", replaced(ReplicatedLog, "ready", _ready_without_asking), stories.leader_is_cut_off),
    _guard("lease-shorter-than-election", replaced(read_lease, "READ_LEASE_S", 0.1), stories.leader_is_cut_off),
    _guard(
        "no-vote-after-broken-link",
        replaced(raft, "VOTE_PAUSE_S", 0.0),
        stories.links_break,
    ),
    _guard("no-vote-after-restart", replaced(RaftCore, "__init__", _init_without_pause), stories.member_restarts),
    _guard(
        "no-election-by-late-pre-vote",
        replaced(RaftCore, "_may_use_grant", property(_use_any_grant)),
        stories.pre_vote_is_late,
    ),
    _guard(
        "lease-ends-before-handover", replaced(RaftCore, "has_asked_successor", value=False), stories.leader_hands_over
    ),
    _guard(
        "no-lease-after-failed-handover",
        replaced(Replica, "_usable_lease", property(_lease_unless_transferring)),
        stories.handover_is_late,
    ),
    _guard("lease-counts-suspension", replaced(SimHost, "lease_clock", SimHost.clock), stories.leader_is_suspended),
)
