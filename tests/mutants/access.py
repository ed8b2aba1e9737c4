"""No write is committed, and no linearizable read answered, under access rules that were replaced."""

from __future__ import annotations

from tallystick_node.core import access
from tallystick_node.services import replicated_log
from tests.mutants.guard import Guard, replaced, run_plan
from tests.seeds.seed import Plan

_run = run_plan(lambda seed: Plan(seed, seconds=10.0, kinds=("partition", "pause", "stop"), basic=True, access=True))

GUARDS = (
    Guard(
        "writes-under-older-rules",
        replaced(access, "is_outdated", lambda _tables, _command: False),
        _run,
        promises=("access",),
    ),
    Guard(
        "reads-under-older-rules",
        replaced(replicated_log, "_recheck", lambda: None),
        _run,
        promises=("access",),
    ),
)
