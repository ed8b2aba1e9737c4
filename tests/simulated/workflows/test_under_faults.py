"""Workflows keep their guarantees under faults, and the checks notice each protection that is removed."""

from __future__ import annotations

import pytest

from tests.mutants.workflows import GUARDS
from tests.programs.histories import run_workflow_seed
from tests.programs.program import BASIC_KINDS, KINDS
from tests.seeds.seed import Plan, SeedPassed, run_seed

pytestmark = pytest.mark.slow


@pytest.mark.long  # The fixed seeds of `.ci/run` have workflows too.
@pytest.mark.parametrize("seed", range(3))
def test_a_seed_keeps_the_guarantees(seed):
    outcome = run_seed(Plan(seed, seconds=12.0, basic=True, workflows=True))
    assert isinstance(outcome, SeedPassed), outcome
    assert outcome.runs > 10


@pytest.mark.long
def test_teams_keep_their_guarantees():
    outcome = run_seed(Plan(2, basic=True, workflows=True, contexts=True))
    assert isinstance(outcome, SeedPassed), outcome


@pytest.mark.long
def test_a_seed_with_workflows_replays():
    plan = Plan(1, nodes=1, seconds=4.0, kinds=(), basic=True, workflows=True)
    first = run_seed(plan)
    assert isinstance(first, SeedPassed), first
    assert run_seed(plan) == first


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("seed", [2, 3, 4, 7, 9])
def test_a_generated_workflow_takes_one_way(seed):
    failure = run_workflow_seed(seed)
    assert failure is None, str(failure)


@pytest.mark.long
@pytest.mark.parametrize("guard", GUARDS, ids=lambda guard: guard.name)
def test_a_seed_fails_without_each_protection(guard):
    """A known seed may pass once times have changed, and then another one will do."""
    with guard.removed():
        assert any(guard.is_found(guard.run(seed)) for seed in (*guard.seeds, *range(100)))


@pytest.mark.parametrize(
    ("seed", "kinds"), [(844193080, BASIC_KINDS), (621000016, KINDS | {"thread": 8})], ids=["plain", "after a timeout"]
)
def test_a_generated_workflow_may_end_as_done_if_the_error_of_its_cleanup_replaces_the_cancel(seed, kinds):
    failure = run_workflow_seed(seed, ["workflow_cancelled"], kinds)
    assert failure is None, str(failure)
