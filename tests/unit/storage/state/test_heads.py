"""Heads of logs in use are read without SQL, and are those that the database would give."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tallystick_node.core.branches import Fork
from tallystick_node.core.retention import CompactLog
from tallystick_node.storage.sqlite import SqliteConnection
from tallystick_node.storage.state.database import Database
from tallystick_node.storage.state.queries import AtSeq, Head, StateRead
from tests.unit.storage.state.helpers import START_MS, append, apply_each, checkpoint, set_op, target


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Database]:
    database = Database.open(tmp_path / "state.db")
    yield database
    database.close()


def written(database: Database, value: int, branch: str = "main") -> None:
    apply_each(database, append([set_op("/n", str(value))], branch=branch, key=f"{branch}{value}"))


def read_without_sql(database: Database, branch: str = "main") -> StateRead:
    def refuse(*_: object) -> None:
        raise AssertionError("it asked the database")

    with pytest.MonkeyPatch.context() as patched:
        for name in ("rows", "each", "execute"):
            patched.setattr(SqliteConnection, name, refuse)
        return database.reads.read_state(target(branch=branch), Head())


def checked(database: Database, branch: str = "main") -> StateRead:
    """The head by way of the database."""
    place = target(branch=branch)
    return database.reads.read_state(place, AtSeq(database.reads.log(place).seq))


def test_head_is_read_from_memory_after_each_write(database: Database) -> None:
    written(database, 1)
    database.reads.read_state(target(), Head())
    for value in (2, 3):
        written(database, value)
        assert read_without_sql(database) == checked(database)


def test_checkpoint_and_branch_are_told_with_the_head(database: Database) -> None:
    written(database, 1)
    apply_each(database, checkpoint("c1"), Fork(START_MS, target(), "b"))
    for branch in ("main", "b"):
        assert database.reads.read_state(target(branch=branch), Head()) == checked(database, branch)
        written(database, 2, branch)
        found = read_without_sql(database, branch)
        assert found == checked(database, branch)
        assert found.checkpoint is not None
    apply_each(database, checkpoint("c2"))
    written(database, 3)
    assert database.reads.read_state(target(), Head()) == checked(database)


def test_compaction_is_told_with_the_head(database: Database) -> None:
    for value in range(1, 6):
        written(database, value)
    assert database.reads.read_state(target(), Head()).oldest_seq == 0
    at_seq = database.reads.read_state(target(), AtSeq(3))
    apply_each(database, CompactLog(START_MS, target(), 4, at_seq.hash))
    assert database.reads.read_state(target(), Head()).oldest_seq == 3
