"""Merges begin at the newest common points, and an undone merge can be made again."""

from __future__ import annotations

from tallystick.history.branch_point import BranchPoint, MergeBases
from tallystick.history.branches import Branches
from tallystick_node.core import merges
from tests.mutants.guard import Guard, replaced, run_plan
from tests.seeds.seed import Plan

_merge_bases = Branches.merge_bases


async def _branch_point(branches: Branches, *points: object) -> MergeBases:
    found = await _merge_bases(branches, *points)  # type: ignore[arg-type]
    point = BranchPoint("main", found.branch_point.seq)
    return MergeBases((point,), point, point.seq, point.seq, point.seq)


_run = run_plan(lambda seed: Plan(seed, kinds=()))

GUARDS = (
    Guard("merged-points", replaced(Branches, "merge_bases", _branch_point), _run, promises=("merges",)),
    Guard("taken-back-merges", replaced(merges, "_taken_back", lambda *_: ()), _run, promises=("merges",)),
)
