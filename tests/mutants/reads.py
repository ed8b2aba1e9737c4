"""Linearizable reads ask a majority whether the leader still leads."""

from __future__ import annotations

from tallystick_node.services.replicated_log import Consistency, ReadOptions, ReplicatedLog
from tests.mutants.guard import Guard, replaced, run_plan
from tests.seeds.seed import Plan

_ready = ReplicatedLog.ready


async def _ready_without_asking(access: ReplicatedLog, read_from: ReadOptions) -> None:
    if read_from.consistency is not Consistency.LINEARIZABLE:
        await _ready(access, read_from)


GUARDS = (
    Guard(
        "linearizable-reads",
        replaced(ReplicatedLog, "ready", _ready_without_asking),
        run_plan(lambda seed: Plan(seed, seconds=6.0, kinds=("drop", "pause"))),
        promises=("witness", "linearizability", "sessions", "documents", "contexts"),  # all are read
    ),
)
