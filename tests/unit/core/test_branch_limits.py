"""Limits on the number of an agent's branches and on their nesting depth."""

from __future__ import annotations

import itertools

import pytest

from tallystick.errors import Reason
from tallystick_node.core import limits
from tallystick_node.core.branches import Fork, ForkResult
from tallystick_node.core.logs import Append
from tallystick_node.core.state_machine import apply
from tallystick_node.core.types import MAIN, Mutation, Operation, OperationKind, Refusal, Target
from tests.unit.core.memory_tables import MemoryTables


@pytest.fixture
def tables() -> MemoryTables:
    tables = MemoryTables()
    append = Append(1000, Target("demo", "a", MAIN), (Mutation(b"", (Operation(OperationKind.SET, ("x",), b"1"),)),))
    apply(tables, append)
    return tables


def fork(tables: MemoryTables, source: str, branch: str) -> object:
    return apply(tables, Fork(1000, Target("demo", "a", source), branch)).outcome


def refused(outcome: object, limit: int) -> None:
    assert isinstance(outcome, Refusal)
    assert outcome.reason is Reason.BRANCH_QUOTA
    assert outcome.metadata == {"limit": str(limit)}


def test_branches_in_a_row(tables: MemoryTables) -> None:
    names = [MAIN, *(f"b{number}" for number in range(limits.BRANCH_DEPTH))]
    for source, branch in itertools.pairwise(names):
        assert isinstance(fork(tables, source, branch), ForkResult), branch
    refused(fork(tables, names[-1], "one-more"), limits.BRANCH_DEPTH)
    assert isinstance(fork(tables, names[-2], "beside"), ForkResult)


@pytest.mark.slow
def test_branches_of_one_agent(tables: MemoryTables) -> None:
    for number in range(limits.AGENT_BRANCHES - 1):  # `main` counts
        assert isinstance(fork(tables, MAIN, f"b{number}"), ForkResult)
    refused(fork(tables, MAIN, "one-more"), limits.AGENT_BRANCHES)
