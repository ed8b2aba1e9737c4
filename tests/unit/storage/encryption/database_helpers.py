"""Small databases with a planted text, for the tests of encrypted databases."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

from tallystick_node.storage.encryption.data_keys import DataKey, DataKeys, WrappedKey
from tallystick_node.storage.encryption.databases import encrypted_databases
from tallystick_node.storage.sqlite import SqliteConnection

PLANTED = "planted-4711"
OLD, NEW = (
    DataKey(name * 4, WrappedKey(name, datetime(2026, 1, 1, tzinfo=UTC), b"", {}))
    for name in (b"old  key", b"new  key")
)
BOTH = DataKeys((OLD, NEW))
ROWS = [(number, f"{PLANTED} {number}") for number in range(3, 900, 3)]
ROOT = Path(__file__).parents[4]


def connect(path, **options):
    return closing(SqliteConnection(path, busy_timeout_s=0, **options))


def crashed_database(path, key, rows=ROWS):
    """Make the files that a killed process leaves: only the first row is in the database, the others are in the WAL."""
    path.parent.mkdir(parents=True, exist_ok=True)
    running = path.with_name("running")
    with encrypted_databases(path.parent, key and DataKeys((key,))), connect(running) as sql:
        sql.set_up(["PRAGMA user_version = 4", "PRAGMA synchronous = OFF"])
        sql.execute("CREATE TABLE kept (id INTEGER PRIMARY KEY, name TEXT) STRICT")
        sql.execute("INSERT INTO kept VALUES (?, ?)", rows[0])
        sql.rows("PRAGMA wal_checkpoint(TRUNCATE)")
        sql.execute("BEGIN")
        sql.execute_many("INSERT INTO kept VALUES (?, ?)", rows[1:])
        sql.execute("COMMIT")
        for suffix in ("", "-wal"):
            shutil.copy(f"{running}{suffix}", f"{path}{suffix}")
    running.unlink()
    return path


def read_rows(path):
    with encrypted_databases(path.parent, BOTH), connect(path) as sql:
        assert sql.format == 4
        return sql.rows("SELECT * FROM kept")


def content(folder):
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def files_with_plain_text(folder):
    return [name for name, data in content(folder).items() if PLANTED.encode() in data]


def flip(path, at):
    overwrite(path, bytes([path.read_bytes()[at] ^ 0xFF]), at)


def overwrite(path, data, at=0):
    with closing(os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT), "r+b")) as file:
        file.seek(at, os.SEEK_END if at < 0 else os.SEEK_SET)
        file.write(data)


def run(program, *arguments):
    return subprocess.run(
        [sys.executable, "-c", program, *map(str, arguments)],
        env={**os.environ, "PYTHONPATH": f"{ROOT}/client:{ROOT}/node:{ROOT}"},
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
