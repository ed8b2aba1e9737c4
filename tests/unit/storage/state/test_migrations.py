"""Databases of older builds open in this one, and lose nothing."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from tallystick_node.core.logs import AppendResult, DeleteResult
from tallystick_node.core.state_machine import Command
from tallystick_node.core.workflows.runs import StartRun
from tallystick_node.snapshots.source import SnapshotCopies
from tallystick_node.storage.errors import DatabaseDamagedError, DiskFullError
from tallystick_node.storage.sqlite import SqliteConnection
from tallystick_node.storage.state.database import Database
from tallystick_node.storage.state.migrations import FORMAT, revert
from tallystick_node.storage.state.queries import AtSeq, Head
from tallystick_node.storage.state.sql_schema import open_read_only
from tallystick_node.storage.state.verify import verify
from tallystick_node.versions import Since
from tests.unit.storage.state.helpers import (
    START_MS,
    append,
    apply_each,
    checkpoint,
    delete_agent,
    rows_digest,
    set_op,
    target,
)

FORMATS = {
    4: [],
    5: [StartRun(START_MS, target("w"), "r", "flow", b"{}")],
    6: [StartRun(START_MS, target("w"), "r", "flow", b"{}", has_marks=True)],
}
"""The commands that gave a database each format in 0.4.0."""


def history() -> list[Command]:
    """Something of everything: agents, keys, checkpoints, snapshots, a deletion with a key and one without."""
    commands: list[Command] = []
    for number in range(140):
        commands.append(append([set_op(f"/k{number % 5}", f'"é {number}"')], agent=f"a{number % 2}", key=f"k{number}"))
        if number % 20 == 0:
            commands.append(checkpoint(f"c{number}", agent=f"a{number % 2}", key=f"c{number}"))
    for agent, key in (("gone", None), ("gone-too", "d")):
        commands += [append([set_op("/n", "1")], agent=agent), checkpoint("c", agent=agent)]
        commands.append(delete_agent(agent, key=key))
    commands += [append([set_op("/n", "1")], agent="a0") for _ in range(150)]
    return commands


def to_format(path: Path, number: int) -> None:
    with closing(SqliteConnection(path, busy_timeout_s=0)) as sql:
        revert(sql)
    with closing(open_read_only(path)) as sql:  # It compares the tables with those of the format.
        assert sql.format == number
        verify(sql)


def filled(path: Path, number: int = 4) -> None:
    database = Database.open(path)
    apply_each(database, *history(), *FORMATS[number])
    database.close()


@pytest.mark.slow
@pytest.mark.parametrize("number", FORMATS)
def test_an_older_format_becomes_what_this_build_would_have_written(tmp_path: Path, number: int) -> None:
    twin, path = tmp_path / "twin.db", tmp_path / "state.db"
    filled(twin, number)
    filled(path, number)
    to_format(path, number)
    database = Database.open(path)
    assert rows_digest(path) == rows_digest(twin)
    assert (database.members,) == (None,)
    assert database.applied_index == len(history()) + len(FORMATS[number])
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    other = Database.open(twin)
    assert database.reads.events(0, 10_000) == other.reads.events(0, 10_000)
    for agent in ("a0", "a1"):
        for at in (Head(), AtSeq(1), AtSeq(70)):
            assert database.reads.read_state(target(agent), at) == other.reads.read_state(target(agent), at)
        assert database.reads.checkpoints(target(agent), 0, 100) == other.reads.checkpoints(target(agent), 0, 100)
    known, deleted = apply_each(database, history()[3], delete_agent("gone-too", key="d"))
    assert isinstance(known.outcome, AppendResult)
    assert known.outcome.replayed
    assert isinstance(deleted.outcome, DeleteResult)
    assert deleted.outcome.replayed
    other.close()
    database.close()
    Database.open(path).close()


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("number", FORMATS)
async def test_a_copy_has_the_older_format_until_every_member_reads_the_new_one(tmp_path: Path, number: int) -> None:
    path = tmp_path / "state.db"
    filled(path, number)
    with closing(Database.open(path)) as database:
        for version, expected in ((Since.STATE_FORMAT_7 - 1, number), (Since.STATE_FORMAT_7, FORMAT)):
            async with SnapshotCopies(tmp_path, database, pytest.fail, partial(int, version)).open(0) as copy:
                assert copy.size_bytes == copy.path.stat().st_size
                assert not Path(f"{copy.path}-wal").exists()  # noqa: ASYNC240
                with closing(open_read_only(copy.path)) as sql:
                    assert sql.format == expected
                Database.open(copy.path).close()
                assert rows_digest(copy.path) == rows_digest(path)


@pytest.mark.slow
def test_no_room_to_migrate_leaves_the_old_database(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "state.db"
    filled(path)
    to_format(path, 4)
    with closing(SqliteConnection(path, busy_timeout_s=0)) as sql:
        sql.execute("VACUUM")
    before = rows_digest(path)
    with monkeypatch.context() as patched:
        patched.setattr("tallystick_node.storage.state.sql_schema._PRAGMAS", ("PRAGMA max_page_count = 30",))
        with pytest.raises(DiskFullError):
            Database.open(path)
    assert rows_digest(path) == before
    database = Database.open(path)
    assert database.applied_index == len(history())
    database.close()


@pytest.mark.slow
@pytest.mark.parametrize("claimed", [0, 4, 5, 6])
def test_a_wrong_format_is_damage(tmp_path: Path, claimed: int) -> None:
    path = tmp_path / "state.db"
    filled(path)
    before = rows_digest(path)
    with closing(sqlite3.connect(path)) as connection:
        connection.execute(f"PRAGMA user_version = {claimed}")
    with pytest.raises(DatabaseDamagedError):
        Database.open(path)
    assert rows_digest(path) == before


def test_members_are_those_of_the_last_entry_that_had_any(tmp_path: Path) -> None:
    path = tmp_path / "state.db"
    database = Database.open(path)
    assert (database.members,) == (None,)
    write = append([set_op("/n", "1")])
    database.apply([(1, 1, [write], b"three"), (2, 1, [write], None)])
    assert database.members == b"three"
    database.apply([(3, 1, [], None)])
    assert database.members == b"three"
    database.apply([(4, 1, [], b"four"), (5, 2, [], b"five"), (6, 2, [write], None)])
    assert database.members == b"five"
    with pytest.raises(ValueError, match="comes after"):
        database.apply([(7, 2, [], b"never"), (7, 2, [], None)])
    assert database.members == b"five"
    database.close()
    database = Database.open(path)
    assert (database.members, database.applied_index) == (b"five", 6)
    database.close()


def test_digests_are_kept_for_the_newest_entries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tallystick_node.storage.state.meta.DIGESTS_KEPT", 5)
    path = tmp_path / "state.db"
    database = Database.open(path)
    write = append([set_op("/n", "1")])
    digests = {0: database.digest}
    for index in range(1, 7):
        database.apply([(index, 1, [write] if index % 2 else [], None)])
        digests[index] = database.digest
    database.apply([(7, 1, [write], None), (8, 1, [], None), (9, 1, [write], None)])
    assert [database.digest_at(index) for index in (4, 5, 6)] == [None, digests[5], digests[6]]
    assert database.digest_at(7) == database.digest_at(8) != database.digest_at(9) == database.digest
    assert database.digest_at(10) is None
    database.close()
    database = Database.open(path)
    assert (database.digest_at(8), database.digest_at(9)) == (None, database.digest)
    database.close()
