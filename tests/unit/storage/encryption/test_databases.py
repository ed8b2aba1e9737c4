"""Encrypted databases in use: no plain text on the disk, and damage, wrong keys and failing disks are told apart."""

from __future__ import annotations

import errno
import sys
import traceback
from contextlib import closing

import pytest

from tallystick._common.encryption import sqlcipher
from tallystick_node.storage.disk_failures import diagnose
from tallystick_node.storage.encryption.data_keys import DataKeys
from tallystick_node.storage.encryption.databases import (
    convert_databases,
    database_key,
    encrypted_databases,
    is_encrypted_database,
)
from tallystick_node.storage.encryption.errors import KeyringMissingError
from tallystick_node.storage.errors import DatabaseDamagedError, DiskFailedError, UnsuitableLibraryError
from tallystick_node.storage.state.database import Database
from tallystick_node.storage.vacuum import vacuum
from tests.plugins.encrypted_databases import KEYS
from tests.support.failing_disk import FailingDisk
from tests.unit.storage.encryption.database_helpers import (
    BOTH,
    NEW,
    OLD,
    PLANTED,
    ROWS,
    connect,
    content,
    crashed_database,
    files_with_plain_text,
    flip,
    overwrite,
    read_rows,
    run,
)
from tests.unit.storage.state.helpers import append, apply_each, set_op
from tests.unit.storage.state.test_disk_refusals import found


def test_a_state_its_wal_and_its_copies_have_no_plain_text_and_a_key_each(tmp_path):
    path = tmp_path / "state.db"
    with encrypted_databases(tmp_path, BOTH):
        with closing(Database.open(path)) as database:
            apply_each(database, append([set_op("/k", f'"{PLANTED}"')]))
            database.export(tmp_path / "copy")
            keys = [database_key(path), database_key(tmp_path / "copy")]
            digest = database.digest
        vacuum(path, tmp_path / "vacuum", lambda: False)
        keys.append(database_key(path))
        for each in (path, tmp_path / "copy"):
            with closing(Database.open(each)) as database:
                assert database.digest == digest
    crashed_database(tmp_path / "crashed", NEW)
    assert files_with_plain_text(tmp_path) == []
    assert len({key.key for key in keys}) == 3 and {key.salt[:8] for key in keys} == {NEW.stored.key_id}


@pytest.mark.parametrize("key", [None, OLD], ids=["plain", "old key"])
def test_the_copy_of_any_database_has_the_newest_key(tmp_path, key):
    path, copy = crashed_database(tmp_path / "db", key), tmp_path / "copies" / "copy"
    copy.parent.mkdir()
    with encrypted_databases(tmp_path, BOTH), connect(path) as sql:
        sql.copy_to(copy, 1, lambda: None)
        assert is_encrypted_database(path) == (key is not None)
        assert database_key(copy).salt.startswith(NEW.stored.key_id)
    assert list(content(copy.parent)) == ["copy"] and read_rows(copy) == ROWS


def test_links_lead_neither_into_nor_out_of_the_encryption(tmp_path):
    for name in ("data", "other disk", "data-2"):
        (tmp_path / name).mkdir()
    (tmp_path / "data/contexts").symlink_to(tmp_path / "other disk")
    (tmp_path / "link").symlink_to(tmp_path / "data")
    names = {"data/contexts/a": True, "link/b": True, "data-2/c": False}
    with encrypted_databases(tmp_path / "data", BOTH):
        for name in names:
            with connect(tmp_path / name) as sql:
                sql.set_up(())
    assert {name: is_encrypted_database(tmp_path / name) for name in names} == names


@pytest.mark.parametrize("key", [None, OLD], ids=["plain", "encrypted"])
def test_deleted_rows_are_overwritten_and_temporary_data_stays_in_memory(tmp_path, key):
    path = crashed_database(tmp_path / "db", key)
    assert bool(files_with_plain_text(tmp_path)) == (key is None)
    with encrypted_databases(tmp_path, BOTH), connect(path) as sql:
        sql.execute("DELETE FROM kept")
        settings = [sql.row(f"PRAGMA {name}") for name in ("secure_delete", "temp_store")]
    assert (files_with_plain_text(tmp_path), settings) == ([], [(1,), (2,)])


def test_looking_for_the_key_keeps_the_locks_of_open_connections(tmp_path):
    path = crashed_database(tmp_path / "db", OLD)
    program = "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'rb+'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
    with encrypted_databases(tmp_path, BOTH), connect(path) as sql:
        assert sql.format == 4
        assert database_key(path) and is_encrypted_database(path)
        with connect(path) as second:
            assert second.format == 4
        assert "BlockingIOError" in run(program, path).stderr


def test_another_keyring_is_no_damage_and_changes_nothing(tmp_path):
    path = crashed_database(tmp_path / "state.db", OLD)
    before = content(tmp_path)
    with encrypted_databases(tmp_path, DataKeys((NEW,))), pytest.raises(KeyringMissingError):
        Database.open(path)
    assert content(tmp_path) == before


def test_damage_is_confirmed_and_reported_without_a_key(tmp_path, capfd):
    path = crashed_database(tmp_path / "db", OLD)
    read_rows(path)
    with encrypted_databases(tmp_path, BOTH):
        key = database_key(path).key
        assert isinstance(diagnose(DatabaseDamagedError(path, "one bad read", is_certain=False)), DiskFailedError)
        flip(path, 5000)
        with pytest.raises(DatabaseDamagedError) as caught:
            vacuum(path, tmp_path / "copy", lambda: False)
        assert diagnose(caught.value) is caught.value
    told = "".join(traceback.format_exception(caught.value))
    assert key.hex() not in told and repr(key) not in told and capfd.readouterr().err == ""


def test_a_first_page_of_zeros_is_damage(tmp_path):
    (tmp_path / "state.db").write_bytes(bytes(8192))
    with encrypted_databases(tmp_path, BOTH), pytest.raises(DatabaseDamagedError):
        Database.open(tmp_path / "state.db")


@pytest.mark.long
def test_a_failing_disk_is_neither_damage_nor_another_key(tmp_path):
    disk, folder = FailingDisk(tmp_path), tmp_path / "data"
    folder.mkdir()
    with encrypted_databases(folder, KEYS):
        Database.open(folder / "state.db").close()
    quota = [("write", errno.EDQUOT, "/state.db-wal"), ("write", errno.EDQUOT, f"{folder}/#")]
    assert found(disk, folder, "write", *quota) == "DiskFullError"
    assert found(disk, folder, "checkpoint", ("sync", errno.EDQUOT, "/data/")) == "DiskFailedError"
    unreadable = [("read", errno.EIO, "/data/"), ("write", errno.EIO, "/data/")]
    assert found(disk, folder, "open", *unreadable) == "DiskFailedError"


def test_an_unreadable_salt_is_a_failing_disk_and_no_unknown_key(tmp_path, monkeypatch):
    """The file is empty for one read after it was opened, for which SQLCipher makes up a salt."""
    path, opened = crashed_database(tmp_path / "db", OLD), sqlcipher.connect
    stored = path.read_bytes()

    def again(*arguments, **options):
        path.write_bytes(stored)
        return opened(*arguments, **options)

    def first(*arguments, **options):
        connection = opened(*arguments, **options)
        path.write_bytes(b"")
        monkeypatch.setattr(sqlcipher, "connect", again)
        return connection

    monkeypatch.setattr(sqlcipher, "connect", first)
    with pytest.raises(DiskFailedError, match="its first bytes cannot be read"):
        read_rows(path)
    assert read_rows(path) == ROWS


def test_plain_databases_need_no_sqlcipher(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "sqlcipher3", None)
    with encrypted_databases(tmp_path, None):
        Database.open(tmp_path / "state.db").close()
        vacuum(tmp_path / "state.db", tmp_path / "copy", lambda: False)
        assert database_key(tmp_path / "state.db") is None
    with pytest.raises(UnsuitableLibraryError, match=r"\[encryption\]"), encrypted_databases(tmp_path, BOTH):
        pass


@pytest.mark.parametrize("is_converted", [False, True])
def test_a_changed_byte_in_any_page_of_a_long_value_is_damage(tmp_path, is_converted):
    """SQLCipher reads such a page as zeros. If it is the last of a value, only the row's checksum shows that."""
    path = tmp_path / "state.db"
    with encrypted_databases(tmp_path, DataKeys((OLD,))):
        Database.open(path).close()
        empty_bytes = path.stat().st_size
        with closing(Database.open(path)) as database:
            apply_each(database, append([set_op("/k", f'"{"x" * 15_000}"')]))
    sound = path.read_bytes()
    assert len(sound) - empty_bytes >= 3 * 4096
    for at in range(empty_bytes + 100, len(sound), 4096):
        overwrite(path, sound)
        flip(path, at)
        with encrypted_databases(tmp_path, BOTH), pytest.raises(DatabaseDamagedError):  # noqa: PT012 - either finds it
            convert_databases(tmp_path, BOTH, target=NEW if is_converted else OLD)
            Database.open(path).close()


@pytest.mark.slow
@pytest.mark.parametrize("step", [61, pytest.param(1, marks=pytest.mark.long)])
@pytest.mark.parametrize("name", ["db", "db-wal"])
def test_a_changed_byte_never_gives_other_content(tmp_path, name, step):
    rows = ROWS[:2]
    path = crashed_database(tmp_path / "db", OLD, rows)
    if name == "db":
        read_rows(path)  # moves the WAL into the file
    sound = content(tmp_path)
    outcomes = set()
    with encrypted_databases(tmp_path, BOTH):
        for at in sorted({*range(56), *range(0, len(sound[name]), step)}):
            for each, data in sound.items():
                overwrite(tmp_path / each, data)
            flip(tmp_path / name, at)
            try:
                with connect(path, is_frozen=name == "db") as sql:
                    sql.execute("PRAGMA synchronous = OFF")
                    outcomes.add(tuple(sql.rows("SELECT * FROM kept")))
            except (DatabaseDamagedError, KeyringMissingError) as error:
                outcomes.add(type(error))
    # SQLite takes a damaged WAL for one that a crash has cut off. A node's journal still has those entries.
    assert outcomes == ({DatabaseDamagedError, KeyringMissingError} if name == "db" else {(rows[0],)})
