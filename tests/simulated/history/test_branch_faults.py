"""The simulation's checkers detect each bug injected into branches."""

from __future__ import annotations

import pytest

from tallystick_node.core.types import LogRecord
from tallystick_node.storage.sqlite import MAX_INTEGER, SqliteConnection
from tallystick_node.storage.state import ancestry, queries, tables
from tallystick_node.storage.state import branches as branch_tables
from tallystick_node.storage.state.ancestry import AncestrySegment
from tallystick_node.storage.state.tables import SqlTables
from tests.seeds.seed import Plan, SeedFailed, SeedPassed, run_seed

pytestmark = pytest.mark.slow

SEEDS = range(1, 13)
SECONDS = 10.0
sound = ancestry.ancestry


def first_failure() -> SeedFailed:
    for seed in SEEDS:
        outcome = run_seed(Plan(seed, seconds=SECONDS, kinds=("kill",)))
        if isinstance(outcome, SeedFailed):
            return outcome
    raise AssertionError(f"not found within {len(SEEDS)} seeds")


def with_lineage(monkeypatch: pytest.MonkeyPatch, wrong: object) -> None:
    for module in (branch_tables, queries, tables):
        monkeypatch.setattr(module, "ancestry", wrong)


@pytest.mark.long
def test_nothing_is_found_where_nothing_is_wrong() -> None:
    assert isinstance(run_seed(Plan(SEEDS[0], seconds=SECONDS, kinds=("kill",))), SeedPassed)


@pytest.mark.long
def test_later_checkpoints_of_a_parent_that_show_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def all_of_them(sql: SqliteConnection, log: LogRecord) -> list[AncestrySegment]:
        return [stretch._replace(before=MAX_INTEGER) for stretch in sound(sql, log)]

    with_lineage(monkeypatch, all_of_them)
    failure = first_failure()
    assert (failure.kind, "checkpoints" in failure.text) == ("branches", True)


@pytest.mark.long
def test_a_state_rebuilt_from_another_past_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """A branch that was never written to shows its parent as it is now."""

    def document_of_the_parent(self: SqlTables, log: LogRecord) -> object:
        if log.parent and log.seq == log.fork_seq:
            (parent,) = [each for each in self.branches.of_agent(*log.target[:2]) if each.number == log.parent]
            return document(self, parent)
        return document(self, log)

    document = SqlTables.document
    monkeypatch.setattr(SqlTables, "document", document_of_the_parent)
    failure = first_failure()
    assert failure.kind in {"branches", "node", "digests", "stuck"}
