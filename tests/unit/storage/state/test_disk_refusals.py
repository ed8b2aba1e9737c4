"""Transient disk and system errors do not count as damage; unreadable content does."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tallystick_node.storage.errors import DatabaseDamagedError, DiskFailedError
from tallystick_node.storage.state.database import Database
from tests.support.failing_disk import FailingDisk
from tests.unit.storage.state.helpers import append, apply_each, set_op

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[4]

PROGRAM = """
import errno, sys
from pathlib import Path
from tallystick_node.storage.state.database import Database
from tallystick_node.storage.disk_failures import diagnose
from tallystick_node.storage.errors import StorageError
from tests.unit.storage.state.helpers import append, apply_each, set_op

folder, rules, when, rule = Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3], sys.argv[4].replace(";", chr(10))
if not (folder / "state.db").read_bytes().startswith(b"SQLite"):
    from tests.plugins.encrypted_databases import KEYS, encrypted_databases
    keys = encrypted_databases(folder, KEYS)
    keys.__enter__()
found = "nothing"
database = None
try:
    if when == "open":
        rules.write_text(rule)
    database = Database.open(folder / "state.db", checked_bytes=0)
    rules.write_text(rule)
    if when in ("read", "read once"):
        database.reads.events(0, 1000)
    else:
        apply_each(database, append([set_op("/n", "2")]))
        if when == "checkpoint":
            database.checkpoint()
except Exception as error:
    if database is not None:
        database.close()
    if when == "read once":
        rules.write_text("")
    if isinstance(error, StorageError):
        error = diagnose(error)
    found = type(error).__name__
    print(error, file=sys.stderr)
print(found)
"""


def found(disk: FailingDisk, folder: Path, when: str, *rules: tuple[str, int, str]) -> str:
    """What comes of opening, writing, reading or a checkpoint while the disk refuses these things."""
    lines = ";".join(f"{call} {number} {part}" for call, number, part in rules) + ";"
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, str(folder), disk.environment["FAILING_DISK"], when, lines],
        env={**os.environ, **disk.environment, "PYTHONPATH": f"{ROOT}/client:{ROOT}/node:{ROOT}"},
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    disk.mend()
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.fixture(scope="module")
def disk(tmp_path_factory: pytest.TempPathFactory) -> FailingDisk:
    return FailingDisk(tmp_path_factory.mktemp("disk"))


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A data folder with a state in it, more of it than one page cache holds."""
    data = tmp_path / "data"
    data.mkdir()
    database = Database.open(data / "state.db")
    for number in range(30):
        apply_each(database, append([set_op(f"/k{number}", f'"{"x" * 5000}"')]))
    database.close()
    return data


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("call", ["write", "open"])
@pytest.mark.parametrize("number", [errno.EDQUOT, errno.ENOSPC])
def test_a_full_quota_is_a_full_disk(disk: FailingDisk, folder: Path, call: str, number: int) -> None:
    rules = [("write", number, "/state.db-wal"), (call, number, f"{folder}/#" if call == "write" else str(folder))]
    assert found(disk, folder, "write", *rules) == "DiskFullError"


@pytest.mark.long(keep=2)
@pytest.mark.parametrize(
    ("when", "rules"),
    [
        ("write", [("write", errno.EIO, "state.db-wal")]),
        ("write", [("write", errno.EFBIG, "state.db-wal")]),
        ("open", [("open", errno.EMFILE, "state.db")]),
        ("open", [("open", errno.EACCES, "state.db")]),
        ("open", [("open", errno.ESTALE, "/data")]),
        ("checkpoint", [("open", errno.EMFILE, "state.db")]),
        ("checkpoint", [("sync", errno.EIO, "state.db")]),
        ("checkpoint", [("sync", errno.EDQUOT, "/data/")]),
        ("read", [("read", errno.EIO, "/data/"), ("write", errno.EIO, "/data/")]),
        ("read once", [("read", errno.EIO, "/state.db")]),
    ],
)
def test_what_is_refused_for_a_time_is_no_damage(
    disk: FailingDisk, folder: Path, when: str, rules: list[tuple[str, int, str]]
) -> None:
    before = (folder / "state.db").read_bytes()
    assert found(disk, folder, when, *rules) == "DiskFailedError"
    again = Database.open(folder / "state.db")
    assert again.applied_index >= 30 and len((folder / "state.db").read_bytes()) >= len(before)
    again.close()


def test_content_that_cannot_be_read_is_damage(disk: FailingDisk, folder: Path) -> None:
    broken = [("read", errno.EIO, "/state.db")]
    assert found(disk, folder, "read", *broken) == "DatabaseDamagedError"


def test_a_folder_that_is_gone_is_no_damage(tmp_path: Path) -> None:
    with pytest.raises(DiskFailedError, match="No such file or directory"):
        Database.open(tmp_path / "gone" / "state.db")


def test_a_file_that_is_cut_short_is_damage(folder: Path) -> None:
    with (folder / "state.db").open("r+b") as file:
        file.truncate(40_000)
    with pytest.raises(DatabaseDamagedError):
        Database.open(folder / "state.db")
