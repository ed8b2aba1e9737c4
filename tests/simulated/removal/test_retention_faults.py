"""The simulation's checkers detect each bug injected into retention."""

from __future__ import annotations

import hashlib
from typing import Any

import pytest

from tallystick_node.core import retention as core
from tallystick_node.core.retention import KeptState
from tallystick_node.storage.state import retention as retention_reads
from tallystick_node.storage.state.retention import SqlRetentionTables
from tests.seeds.seed import Plan, SeedFailed, run_seed

pytestmark = pytest.mark.slow

SEEDS = range(1, 9)
SECONDS = 8.0


def first_failure(kind: str = "") -> SeedFailed:
    """The first of this kind: with some faults, no node takes another's copy of the state, and a seed ends as stuck."""
    for seed in SEEDS:
        outcome = run_seed(Plan(seed, seconds=SECONDS, kinds=("pause",)))
        if isinstance(outcome, SeedFailed) and outcome.kind.startswith(kind):
            return outcome
    raise AssertionError(f"not found within {len(SEEDS)} seeds")


def nothing(*_args: Any) -> list[Any]:
    return []


_state = SqlRetentionTables.state


def another_state(tables: SqlRetentionTables, *args: Any) -> KeptState:
    return _state(tables, *args)._replace(state=b"{}", digest=hashlib.sha256(b"{}").digest())


@pytest.mark.long
def test_a_pinned_state_that_goes_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SqlRetentionTables, "named", nothing)
    assert "is pinned, and its state is gone" in first_failure("retention").text


@pytest.mark.long
def test_another_state_at_the_anchor_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SqlRetentionTables, "state", another_state)
    assert "past-" in first_failure("retention").text


@pytest.mark.long
def test_what_is_held_and_goes_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(core, "find_holds", nothing)
    monkeypatch.setattr(retention_reads, "find_holds", nothing)
    first_failure()  # a node that finds a branch without its past stops; whoever asks it is told of that first
