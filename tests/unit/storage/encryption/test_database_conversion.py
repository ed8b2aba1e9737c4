"""Databases are converted in place, in each direction, and a crash at any step loses nothing."""

from __future__ import annotations

import io
import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing
from subprocess import DEVNULL, PIPE
from types import SimpleNamespace

import pytest

from tallystick_node.storage.encryption.data_keys import DataKeys
from tallystick_node.storage.encryption.databases import convert_database, convert_databases, is_encrypted_database
from tallystick_node.storage.encryption.encrypted_file import MAGIC, decrypt
from tallystick_node.storage.encryption.errors import KeyringMissingError, KeyUnavailableError, WrongKeyError
from tallystick_node.storage.errors import DatabaseDamagedError, DataFolderInUseError, DiskFullError
from tallystick_node.storage.state.install import move_damaged_state
from tests.unit.storage.encryption.database_helpers import (
    BOTH,
    NEW,
    OLD,
    PLANTED,
    ROWS,
    content,
    crashed_database,
    files_with_plain_text,
    flip,
    read_rows,
    run,
)

STEPS = ("checkpointed", "left WAL mode", "exported", "verified", "synced", "renamed")
DIRECTIONS = {"encrypt": (None, NEW), "rotate": (OLD, NEW), "decrypt": (OLD, None)}
KILLED = """
import os, signal, sys
from pathlib import Path
from tallystick_node.storage.encryption.databases import convert_database
from tests.unit.storage.encryption.database_helpers import NEW, OLD

for path in Path(sys.argv[1]).glob("*/*/state.db"):
    direction, step = path.parts[-3:-1]
    source = None if direction == "encrypt" else OLD.file_key("database", path.read_bytes()[:16])
    target = None if direction == "decrypt" else NEW.file_key("database")
    if os.fork() == 0:
        convert_database(path, source, target, lambda done: done == step and os.kill(os.getpid(), signal.SIGKILL))
        os._exit(0)
    print(os.waitstatus_to_exitcode(os.wait()[1]))
"""


@pytest.fixture(scope="module")
def killed(tmp_path_factory):
    root = tmp_path_factory.mktemp("killed")
    for direction, (source, _) in DIRECTIONS.items():
        for step in STEPS:
            crashed_database(root / direction / step / "state.db", source)
    done = run(KILLED, root)
    assert done.stdout.split() == [str(-signal.SIGKILL)] * len(DIRECTIONS) * len(STEPS), done.stderr
    return root


@pytest.mark.slow(keep=2)
@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("direction", DIRECTIONS)
def test_a_killed_conversion_loses_nothing_and_continues(killed, tmp_path, direction, step):
    folder, target = killed / direction / step, DIRECTIONS[direction][1]
    assert read_rows(shutil.copytree(folder, tmp_path / "as left") / "state.db") == ROWS
    assert direction != "rotate" or files_with_plain_text(folder) == []
    convert_databases(folder, BOTH, target=target)
    assert list(content(folder)) == ["state.db"]
    assert content(folder)["state.db"].startswith(target.stored.key_id if target else b"SQLite format 3")
    assert read_rows(folder / "state.db") == ROWS


def decrypted(path):
    return decrypt(
        io.BytesIO(path.read_bytes()), lambda wrapped: {"old": OLD, "new": NEW}[wrapped.key_id[:3].decode()], path
    ).read()


def test_all_files_of_a_folder_there_and_back(tmp_path):
    folder = tmp_path / "it's 100%41 ?é"
    databases = [folder / name for name in ("state.db", "state.db.next", "contexts/contexts.db")]
    for path in (*databases, folder / "state.db.damaged", folder / "contexts/contexts.db.damaged"):
        crashed_database(path, None)
    (folder / "contexts/aside").mkdir()
    for name in ("contexts/aside/1.bin", "contexts/aside/1.json"):
        (folder / name).write_bytes(MAGIC + PLANTED.encode())
    kept = {name: data for name, data in content(folder).items() if "damaged" in name or "aside" in name}
    for name in ("state.db.export-1", "state.db.incoming-1", "contexts.db.export-1", "state.db.damaged.converting"):
        (folder / name).write_text(PLANTED)
    for target in (OLD, NEW):
        convert_databases(folder, BOTH, target=target)
        once = content(folder)
        convert_databases(folder, DataKeys((target,)), target=target)
        assert content(folder) == once and files_with_plain_text(folder) == []
        assert {name: decrypted(folder / name) for name in kept} == kept
    convert_databases(folder, DataKeys((NEW,)), target=None)
    assert content(folder).items() >= kept.items() and len(content(folder)) == len(kept) + len(databases)
    assert [(is_encrypted_database(path), read_rows(path)) for path in databases] == [(False, ROWS)] * 3


@pytest.mark.parametrize("direction", DIRECTIONS)
def test_a_damaged_database_is_refused_or_kept_with_the_target_key(tmp_path, direction):
    source, target = DIRECTIONS[direction]
    path = crashed_database(tmp_path / "state.db", source)
    read_rows(path)
    flip(path, -4096)
    with pytest.raises(DatabaseDamagedError):
        convert_databases(tmp_path, BOTH, target=target)
    assert list(content(tmp_path)) == ["state.db"]
    convert_databases(tmp_path, BOTH, target=target, on_damage=lambda error: move_damaged_state(error.path.parent))
    kept = tmp_path / "state.db.damaged"
    assert list(tmp_path.iterdir()) == [kept]
    if target:
        kept.write_bytes(decrypted(kept))
    with closing(sqlite3.connect(kept)) as connection:
        assert connection.execute("SELECT * FROM kept LIMIT 5").fetchall() == ROWS[:5]


def test_a_renamed_database_keeps_its_wal(tmp_path):
    path = crashed_database(tmp_path / "state.db.damaged", OLD)
    before = content(tmp_path)
    convert_databases(tmp_path, BOTH, target=OLD)
    assert content(tmp_path) == before
    convert_databases(tmp_path, BOTH, target=None)
    assert not is_encrypted_database(path) and read_rows(path) == ROWS


def test_a_wrong_or_missing_key_changes_no_file(tmp_path):
    crashed_database(tmp_path / "state.db", None)
    path = crashed_database(tmp_path / "contexts/contexts.db", OLD)
    before = content(tmp_path)
    with pytest.raises(KeyringMissingError):
        convert_databases(tmp_path, DataKeys((NEW,)), target=NEW)
    with pytest.raises(KeyUnavailableError):
        convert_databases(tmp_path, None, target=NEW)
    for source in (None, OLD.file_key("database")):
        with pytest.raises(WrongKeyError):
            convert_database(path, source, NEW.file_key("database"))
    assert content(tmp_path) == before


def test_free_space_is_checked_first(tmp_path, monkeypatch):
    path, steps = crashed_database(tmp_path / "state.db", None), []
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=10_000))
    with pytest.raises(DiskFullError, match="no space for a copy"):
        convert_database(path, None, NEW.file_key("database"), steps.append)
    assert steps == [] and read_rows(path) == ROWS


@pytest.mark.parametrize("since", [None, "verified"])
def test_a_database_that_another_connection_has_open_is_refused(tmp_path, since):
    path = crashed_database(tmp_path / "state.db", None)
    program = "import sqlite3, sys; c = sqlite3.connect(sys.argv[1]); c.execute('PRAGMA journal_mode = WAL');"
    program += "c.execute('SELECT * FROM kept').fetchall(); print(flush=True); input()"
    with ExitStack() as running:

        def open_at(step):
            if step == since:
                other = subprocess.Popen([sys.executable, "-c", program, path], stdin=PIPE, stdout=PIPE, stderr=DEVNULL)
                assert running.enter_context(other).stdout.readline()

        open_at(None)
        with pytest.raises(DataFolderInUseError):
            convert_database(path, None, NEW.file_key("database"), open_at)
    assert read_rows(path) == ROWS and list(content(tmp_path)) == ["state.db"]


def test_a_link_stays_and_its_file_is_converted(tmp_path):
    real = crashed_database(tmp_path / "other disk" / "db", None)
    (tmp_path / "state.db").symlink_to(real)
    convert_databases(tmp_path, BOTH, target=NEW)
    assert files_with_plain_text(tmp_path) == [] and read_rows(real) == ROWS
