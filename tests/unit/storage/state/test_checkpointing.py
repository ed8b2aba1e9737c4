"""SQLite checkpoints during commits: no commit restarts the write-ahead log, and its size stays bounded."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from tallystick_node.core.types import Applied
from tallystick_node.storage.state.database import Database, Entry
from tallystick_node.storage.state.queries import Head
from tests.unit.storage.state.helpers import append, apply_each, rows_digest, set_op, target

SALTS = slice(16, 24)
"""In the header of a write-ahead log: other ones each time that it begins anew."""


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Database]:
    opened = Database.open(tmp_path / "state.db")
    yield opened
    opened.close()


@pytest.fixture
def thread() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(1) as pool:
        yield pool


def salts(database: Database) -> bytes:
    return database.path.with_name("state.db-wal").read_bytes()[SALTS]


def write(database: Database, value: str = "1") -> None:
    apply_each(database, append([set_op("/n", value)]))


def test_no_commit_begins_the_write_ahead_log_anew(database: Database, thread: ThreadPoolExecutor) -> None:
    """Such a commit would sync on its thread, and SQLite before 3.51.3 can lose it."""
    before = salts(database)
    for commits in (1, 3, 0, 1, 1, 2):
        for _ in range(commits):
            write(database)
        thread.submit(database.checkpoint).result()
        assert database.durable_index == database.applied_index
        assert not database.needs_checkpoint
    write(database)
    assert salts(database) == before


@pytest.mark.slow
def test_checkpoints_get_on_beside_commits(database: Database, thread: ThreadPoolExecutor) -> None:
    before, durable = salts(database), set()
    for _ in range(40):
        moving = thread.submit(database.checkpoint)
        applied = 0
        while not moving.done() or not applied:
            write(database)
            applied += 1
        moving.result()
        durable.add(database.durable_index)
    assert len(durable) > 20, "under load they get on"
    assert salts(database) == before


def test_a_long_write_ahead_log_is_emptied_and_held_again(
    database: Database, thread: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tallystick_node.storage.limits.WAL_BYTES", 2_000_000)
    before = salts(database)
    while database.wal_bytes <= 2_000_000:
        write(database, f'"{"x" * 50_000}"')
    thread.submit(database.checkpoint).result()
    assert database.wal_bytes < 10_000 and database.durable_index == database.applied_index
    after = salts(database)
    assert after != before
    for _ in range(5):
        write(database)
        thread.submit(database.checkpoint).result()
    assert salts(database) == after


def test_the_log_is_emptied_only_while_no_commit_can_come_between(
    database: Database, thread: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tallystick_node.storage.limits.WAL_MIN_BYTES", 10_000)
    monkeypatch.setattr("tallystick_node.storage.limits.WAL_BYTES", 10_000)
    committing, inner, held = database._checkpointing.committing, database._apply_all, set[bool]()

    def apply_all(entries: Sequence[Entry]) -> tuple[list[list[Applied]], list[bytes]]:
        held.add(committing.locked())
        return inner(entries)

    monkeypatch.setattr(database, "_apply_all", apply_all)
    for _ in range(10):
        write(database)
    assert held == {True}
    with committing:
        emptying = thread.submit(database.checkpoint)
        with pytest.raises(TimeoutError):
            emptying.result(0.5)
        assert database.wal_bytes > 10_000
    emptying.result()
    assert database.wal_bytes < 10_000


def test_little_free_disk_space_keeps_the_write_ahead_log_short(
    database: Database, thread: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    while database.wal_bytes <= 1_100_000:
        write(database, f'"{"x" * 50_000}"')
    thread.submit(database.checkpoint).result()
    assert database.wal_bytes > 1_000_000 and not database.needs_checkpoint
    monkeypatch.setattr(database, "_free_bytes", lambda: 3_000_000)
    assert database.needs_checkpoint, "also where nothing can be applied any more"
    thread.submit(database.checkpoint).result()
    assert database.wal_bytes < 10_000


def test_a_reader_from_outside_delays_the_emptying_and_no_more(
    database: Database, thread: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As a tool for backups is."""
    monkeypatch.setattr("tallystick_node.storage.limits.WAL_MIN_BYTES", 10_000)
    monkeypatch.setattr("tallystick_node.storage.limits.WAL_BYTES", 10_000)
    write(database, '"old"')
    with closing(sqlite3.connect(database.path, isolation_level=None)) as outside:
        outside.execute("BEGIN")
        (read,) = outside.execute("SELECT applied_index FROM meta").fetchone()
        for _ in range(10):
            write(database)
        thread.submit(database.checkpoint).result()
        assert database.durable_index <= read and database.wal_bytes > 10_000
        write(database)
    thread.submit(database.checkpoint).result()
    assert database.durable_index == database.applied_index and database.wal_bytes < 10_000


def test_closing_waits_for_a_checkpoint(tmp_path: Path, thread: ThreadPoolExecutor) -> None:
    """The one that closes last moves the rest of the log, and removes it."""
    database = Database.open(tmp_path / "state.db")
    for _ in range(20):
        write(database)
        moving = thread.submit(database.checkpoint)
    database.close()
    moving.result()
    assert [path.name for path in tmp_path.iterdir()] == ["state.db"]
    again = Database.open(tmp_path / "state.db")
    assert again.reads.read_state(target(), Head()).seq == 20 and rows_digest(again.path)
    again.close()
