"""Whole clusters under faults, with clients that only read and write: no promise of consensus is broken."""

from __future__ import annotations

import pytest

from tests.seeds.seed import Plan, SeedPassed, run_seed

pytestmark = pytest.mark.slow


def _run(plan: Plan) -> SeedPassed:
    outcome = run_seed(plan)
    assert isinstance(outcome, SeedPassed), f"{plan}: {outcome}"
    return outcome


@pytest.mark.long
@pytest.mark.parametrize(
    ("nodes", "seeds"),
    [
        (3, range(6)),
        (5, range(6, 8)),
        (2, range(8, 10)),
        *(pytest.param(3, range(first, first + 10), marks=pytest.mark.long) for first in range(10, 70, 10)),
        *(pytest.param(5, range(first, first + 5), marks=pytest.mark.long) for first in range(70, 90, 5)),
    ],
)
def test_seeds_keep_every_promise(nodes: int, seeds: range) -> None:
    passed = [_run(Plan(seed, nodes, seconds=8.0, basic=True)) for seed in seeds]
    assert sum(outcome.established_leaders for outcome in passed) > 0


@pytest.mark.long
@pytest.mark.parametrize("seeds", [range(100, 106), *(range(first, first + 10) for first in range(110, 160, 10))])
def test_members_change_and_promises_are_kept(seeds: range) -> None:
    passed = [_run(Plan(seed, seconds=10.0, basic=True, members=True)) for seed in seeds]
    assert sum(outcome.member_changes for outcome in passed) > 10


@pytest.mark.long
def test_a_member_alone_and_what_is_added() -> None:
    """The first one is not replaced: its settings name no other node, from which it could get the log."""
    kinds = ("add", "transfer", "kill", "power_cut", "partition")
    for seed in range(3):
        _run(Plan(seed, nodes=1, seconds=6.0, kinds=kinds, basic=True, members=True))


@pytest.mark.long
def test_a_seed_replays_while_members_change() -> None:
    plan = Plan(7, seconds=5.0, basic=True, members=True)
    assert _run(plan) == _run(plan)
