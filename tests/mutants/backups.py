"""A backup has every write acknowledged before it began, and a restored cluster reuses no id."""

from __future__ import annotations

from tallystick_node.backups import create
from tallystick_node.backups import restore as restoring
from tallystick_node.services.replicated_log import Consistency, ReadOptions
from tests.mutants.guard import Guard, replaced, run_plan
from tests.seeds.seed import Plan


def _local(_consistency: Consistency, position: int, timeout_s: float) -> ReadOptions:
    return ReadOptions(Consistency.LOCAL, position, timeout_s)


GUARDS = (
    Guard(
        "backup-of-a-follower",
        replaced(create, "ReadOptions", _local),
        run_plan(lambda seed: Plan(seed, seconds=8.0, kinds=("partition",), restores=True)),
        promises=("restore",),
    ),
    Guard(
        "restored-writer-ids",
        replaced(restoring, "writers_between", lambda _group: 1),
        run_plan(lambda seed: Plan(seed, seconds=6.0, kinds=(), restores=True)),
        promises=("restore",),
    ),
)
