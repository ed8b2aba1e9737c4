"""A database is rewritten whole, or left as it is."""

from __future__ import annotations

import os
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from tallystick_node.storage.errors import DatabaseDamagedError, DiskFullError
from tallystick_node.storage.files import RealFiles
from tallystick_node.storage.vacuum import stored_bytes, vacuum
from tests.plugins.encrypted_databases import plain_only

ROWS = 20_000


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """A database as a killed process leaves it: all of its rows are in the WAL."""
    folder = tmp_path / "it's 100%41 ?é"
    folder.mkdir()
    with closing(sqlite3.connect(tmp_path / "db", isolation_level=None)) as sql:
        sql.executescript(f"""
            PRAGMA journal_mode = WAL; PRAGMA wal_autocheckpoint = 0; PRAGMA user_version = 4;
            CREATE TABLE kept (name TEXT UNIQUE);
            WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {ROWS})
            INSERT INTO kept SELECT 'row' || i FROM n;
            CREATE TABLE gone AS SELECT randomblob(3000000); DROP TABLE gone;
        """)  # noqa: S608
        for name in ("db", "db-wal"):
            shutil.copy(tmp_path / name, folder)
    return folder / "db"


def check_whole(path: Path) -> None:
    assert list(path.parent.iterdir()) == [path]
    with closing(sqlite3.connect(path)) as sql:
        asked = ("SELECT count(*) FROM kept", "PRAGMA user_version", "PRAGMA journal_mode")
        assert [sql.execute(each).fetchone()[0] for each in asked] == [ROWS, 4, "wal"]


def test_rows_format_and_mode_stay_and_a_copy_left_by_a_crash_is_replaced(path: Path) -> None:
    path.with_name("copy").write_text("half a copy")
    vacuum(path, path.with_name("copy"), lambda: False)
    assert stored_bytes(path) < 1_000_000
    assert path.stat().st_mode & 0o777 == 0o600
    check_whole(path)


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="only root writes files of other users")
def test_root_leaves_the_file_to_its_owner(path: Path) -> None:
    os.chown(path, 4321, 4322)
    vacuum(path, path.with_name("copy"), lambda: False)
    assert (path.stat().st_uid, path.stat().st_gid) == (4321, 4322)


def test_it_can_be_stopped(path: Path) -> None:
    with pytest.raises(InterruptedError):
        vacuum(path, path.with_name("copy"), lambda: True)
    check_whole(path)


def test_it_needs_space_for_the_remaining_data_only(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RealFiles, "free_bytes", lambda *_: 100_000)
    with pytest.raises(DiskFullError, match="no space for a copy"):
        vacuum(path, path.with_name("copy"), lambda: False)
    check_whole(path)
    monkeypatch.setattr(RealFiles, "free_bytes", lambda *_: 1_000_000)
    vacuum(path, path.with_name("copy"), lambda: False)
    check_whole(path)


@plain_only
def test_a_damaged_file_is_left_as_it_is(path: Path) -> None:
    vacuum(path, path.with_name("copy"), lambda: False)
    damaged = path.read_bytes().replace(b"row12345", b"rot12345", 1)
    path.write_bytes(damaged)
    with pytest.raises(DatabaseDamagedError):
        vacuum(path, path.with_name("copy"), lambda: False)
    assert path.read_bytes() == damaged
