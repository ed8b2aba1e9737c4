"""Owner-only permissions of new files, files of earlier versions, and folders."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

from tallystick._common.private_files import make_private, make_private_folder
from tallystick_node.storage.state.database import Database


def mode(path: Path) -> str:
    return oct(path.stat().st_mode & 0o777)


def test_new_databases_and_those_of_earlier_versions(tmp_path: Path) -> None:
    old = tmp_path / "old.db"
    with closing(sqlite3.connect(old)) as database:
        database.execute("PRAGMA journal_mode = WAL")
        database.execute("CREATE TABLE kept (n INTEGER)")
        for file in tmp_path.glob("old.db*"):
            file.chmod(0o644)
        make_private(old)
        assert {mode(file) for file in tmp_path.glob("old.db*")} == {"0o600"}
    with closing(sqlite3.connect(old)) as database:
        assert database.execute("SELECT count(*) FROM kept").fetchone() == (0,)
    with closing(Database.open(tmp_path / "state.db")):
        assert {mode(file) for file in tmp_path.glob("state.db*")} == {"0o600"}


def test_only_new_folders_are_made_private(tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    shared.mkdir()
    shared.chmod(0o755)
    make_private_folder(shared / "agents" / "one")
    assert [mode(each) for each in (shared, shared / "agents", shared / "agents" / "one")] == [
        "0o755",
        "0o700",
        "0o700",
    ]


def test_another_program_that_reads_an_open_database_does_not_remove_its_wal(tmp_path: Path) -> None:
    reader = "import sqlite3; c = sqlite3.connect('state.db'); c.execute('SELECT * FROM meta').fetchall(); c.close()"
    with closing(Database.open(tmp_path / "state.db")) as database:
        make_private(database.path)
        subprocess.run([sys.executable, "-c", reader], cwd=tmp_path, check=True)
        assert (tmp_path / "state.db-wal").exists()
