"""Random commands with deletions, compactions and copies, on two databases: one keeps everything in memory and commits
seldom, the other is opened again and again. They must have the same answers and rows, and pass the verification."""

from __future__ import annotations

import os
import random
from contextlib import closing
from copy import replace

import pytest

from tallystick import Compacted
from tallystick.v1 import common_pb2, state_pb2
from tallystick_node.core.agent_deletions import DeleteAgents
from tallystick_node.core.branches import DeleteBranch, Fork
from tallystick_node.core.checkpoint_deletions import DeleteCheckpoints
from tallystick_node.core.copies import CopyAgent, CopyResult
from tallystick_node.core.logs import Append
from tallystick_node.core.retention import CompactLog, PinCheckpoint
from tallystick_node.core.steps import BeginStep, BeginTurn, EndStep, EndTurn
from tallystick_node.core.teams import DeleteTeamCheckpoint, TakeTeamCheckpoint
from tallystick_node.encoding.commands import decode_commands, encode_command
from tallystick_node.encoding.fingerprints import with_key
from tallystick_node.encoding.mutations import admit_mutations
from tallystick_node.storage.state import snapshots
from tallystick_node.storage.state.database import Database
from tallystick_node.storage.state.queries import AtLastTurn, AtSeq, Head
from tallystick_node.storage.state.verify import verify
from tests.unit.storage.state.helpers import START_MS, apply_each, checkpoint, rows_digest, target

SEEDS = int(os.environ.get("REMOVAL_SEEDS", "4"))
COMMANDS = 400
NAMES = ("c1", "c2", "c3", "c4")


def logs_of(database):
    return database.reads.log_lists.logs("demo", "", None, 1000).items


def appended(rng, now, log, logs):
    """An append whose writer has read the end of some log."""
    read = [common_pb2.ObservedLog(agent=each.target.agent, branch=each.target.branch, seq=each.seq) for each in logs]
    operation = state_pb2.Operation(kind=state_pb2.OPERATION_KIND_SET, path="/n", value=b"%d" % now)
    observed = common_pb2.Observed(logs=[each for each in rng.sample(read, min(1, len(read))) if each.seq])
    return Append(now, log, admit_mutations([state_pb2.Mutation(operations=[operation], observed=observed)]))


def compaction(rng, now, database, log):
    seq = rng.choice([log.seq, rng.randint(0, log.seq)])
    try:
        hash_ = database.reads.read_state(log.target, AtSeq(seq)).hash
    except Compacted:
        hash_ = b""
    return CompactLog(now, log.target, seq + 1, hash_, is_complete=rng.random() < 0.7)


def step_or_turn(rng, now, database, log):
    (mutation,), name = admit_mutations([state_pb2.Mutation(kind="note", payload=b"%d" % now)]), rng.choice("stuvw")
    open_turn = database.reads.steps.open_turn(log)
    return rng.choice(
        [
            BeginStep(now, log.target, name, rng.randint(0, 1), mutation, has_named_effect=True),
            EndStep(now, log.target, name, rng.randint(1, 2), rng.random() < 0.3, mutation),
            EndStep(now, log.target, name, 1, has_failed=False, mutation=mutation),
            EndTurn(now, log.target, open_turn, mutation) if open_turn else BeginTurn(now, log.target, 0, mutation),
        ]
    )


def draw(rng, now, database):
    logs, agent, name, key = logs_of(database), rng.choice("abcde"), rng.choice(NAMES), f"k{rng.randrange(50)}"
    if not logs:
        return appended(rng, now, target(agent), logs)
    log = rng.choice(logs)
    of, at_seq = log.target, rng.randint(0, log.seq)
    taken = replace(checkpoint(name, agent=of.agent, branch=of.branch, key=key), time_unix_ms=now)
    weighted = [
        (8, appended(rng, now, of, logs)),
        (4, taken),
        (6, step_or_turn(rng, now, database, log)),
        (2, PinCheckpoint(now, of, name, rng.random() < 0.8)),
        (2, Fork(now, of, rng.choice("xyz"), at_seq)),
        (3, compaction(rng, now, database, log)),
        (2, with_key(DeleteCheckpoints(now, of, tuple(sorted(rng.sample(NAMES, 2))), missing_ok=True), key)),
        (3, CopyAgent(now, of, agent)),
        (1, with_key(DeleteAgents(now, "demo", prefixes=(agent,)), key)),
        (1, DeleteBranch(now, target(of.agent, rng.choice("xyz")))),
        (1, rng.choice([TakeTeamCheckpoint(now, "demo", "t", b"f"), DeleteTeamCheckpoint(now, "demo", "t")])),
    ]
    (command,) = rng.choices([each for _, each in weighted], [weight for weight, _ in weighted])
    return command


def content(database, of):
    """What a copy has in common with its source."""
    reads, log = database.reads, database.reads.log(of)
    oldest, taken = reads.retention.oldest_seq(log), reads.checkpoints(of, 0, 1000).items
    pinned = reads.retention.pinned(taken)
    kept = [each for each in taken if each.seq >= oldest or each.position in pinned]
    seqs = sorted({*range(oldest, log.seq + 1), *[each.seq for each in kept]})
    steps = reads.steps.steps(of, "", 1000, with_ends=True).items
    return (
        [each[2:] for each in reads.mutations(of, 0, 1000).items],
        [(each[2:], each.position in pinned) for each in kept],
        [reads.read_state(of, at)._replace(checkpoint=None) for at in (*map(AtSeq, seqs), Head(), AtLastTurn())],
        [(each.record[:3], each.record.ended_seq, each.end and each.end[2:]) for each in steps],
        reads.steps.open_turn(log),
    )


def heads(database):
    return [(log, database.reads.read_state(log.target, Head())) for log in logs_of(database)]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(SEEDS))
def test_databases_agree_and_copies_equal_their_sources(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(snapshots, "_MIN_MUTATIONS", 4)
    rng, copies, paths = random.Random(seed), 0, (tmp_path / "warm.db", tmp_path / "cold.db")
    with closing(Database.open(paths[0], waiting_commands=16)) as warm:
        for first in range(0, COMMANDS, 5):
            with closing(Database.open(paths[1], state_cache_bytes=0)) as cold:  # which verifies it
                assert heads(cold) == heads(warm)
                for number in range(first, first + 5):
                    drawn = draw(rng, START_MS + number, cold)
                    is_step = isinstance(drawn, BeginStep | EndStep | BeginTurn | EndTurn)
                    (command,) = [drawn] if is_step else decode_commands(encode_command(drawn))
                    (applied,) = apply_each(cold, command)
                    assert apply_each(warm, command) == [applied]
                    if isinstance(applied.outcome, CopyResult):
                        assert content(cold, target(command.name)) == content(cold, command.target)
                        copies += 1
        verify(warm._sql)
    assert copies
    assert rows_digest(paths[0]) == rows_digest(paths[1])
