"""The simulation detects injected bugs and shrinks the fault script, and the shrunk script reproduces them."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from tallystick.testing.shrink import shrink
from tallystick_node.services.replicated_log import Consistency, ReadOptions, ReplicatedLog
from tallystick_node.sim.disk import SimFile
from tests.seeds.runs import fails_alike, replay_command
from tests.seeds.script import Step
from tests.seeds.seed import Plan, SeedFailed, SeedPassed, run_seed

SEEDS = 40
SHRINK_RUNS = 16


def first_failure(kinds: Sequence[str], seconds: float, known: int = 0) -> tuple[Plan, SeedFailed]:
    """The first seed that fails. The search begins with a known one, which may pass once times have changed."""
    for seed in dict.fromkeys([known, *range(SEEDS)]):
        plan = Plan(seed, seconds=seconds, kinds=kinds)
        outcome = run_seed(plan)
        if isinstance(outcome, SeedFailed):
            return plan, outcome
    raise AssertionError(f"not found within {SEEDS} seeds")


def shrunk(plan: Plan, failure: SeedFailed) -> list[Step]:
    """The shortest script that was found, which fails in the same way and byte for byte each time."""
    script = shrink(plan.script(), fails_alike(plan, failure), max_runs=SHRINK_RUNS)
    one, other = run_seed(plan, script), run_seed(plan, script)
    assert isinstance(one, SeedFailed)
    assert one == other
    assert one.kind == failure.kind
    assert len(script) < len(plan.script())
    return script


@pytest.mark.long
def test_reads_that_ask_no_majority_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    ready = ReplicatedLog.ready

    async def hasty(access: ReplicatedLog, read_from: ReadOptions) -> None:
        if read_from.consistency is not Consistency.LINEARIZABLE:
            await ready(access, read_from)

    with monkeypatch.context() as patched:
        patched.setattr(ReplicatedLog, "ready", hasty)
        plan, failure = first_failure(["drop", "pause"], 6.0, known=18)
        assert failure.kind in ("witness", "linearizability", "sessions", "documents", "contexts")  # all are read
        shrunk(plan, failure)
    assert isinstance(run_seed(plan), SeedPassed)  # the same seed, without the bug
    assert replay_command(plan).startswith(f"python -m tests.seeds {plan.seed} --nodes 3 --seconds 6 --kinds")


@pytest.mark.long
def test_a_disk_that_lies_about_syncs_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(SimFile, "fdatasync", lambda _file: None)
        plan, failure = first_failure(["blackout"], 6.0)
        shrunk(plan, failure)
    assert isinstance(run_seed(plan), SeedPassed)
