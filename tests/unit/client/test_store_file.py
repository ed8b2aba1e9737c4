"""Encrypted outboxes and local contexts: conversion, crashes, wrong keys, and locks."""

from __future__ import annotations

import copy
import itertools
import os
import pickle
import shutil
import socket
import sqlite3
import subprocess
import sys
import traceback
from contextlib import closing, suppress
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

import tallystick
from tallystick import connect, ops
from tallystick._common.encryption import sqlcipher
from tallystick._common.encryption.keys import new_key_text
from tallystick._common.encryption.store_keys import NO_KEYS, StoreKeys, store_keys_of
from tallystick._common.system import lock_file
from tallystick._model.log import Mutation
from tallystick.contexts import sqlite_store
from tallystick.contexts.sqlite_store import SqliteStore
from tallystick.errors import Conflict, Corrupt, Denied, Invalid, Overloaded, Reason
from tallystick.outbox.storage import OutboxStorage
from tallystick_node.cli import main
from tallystick_node.config.settings import SETTINGS
from tests.cluster.harness.planted import contains, contents, files_with, new_secret

A, B = os.urandom(32), os.urandom(32)
SECRET = new_secret()
STEPS = ["checkpointed", "left WAL mode", "exported", "verified", "synced", "renamed"]

OPEN = """
import os, sys
from pathlib import Path
from tallystick._common.encryption import sqlcipher
from tallystick._common.encryption.store_keys import StoreKeys
from tallystick.outbox.storage import OutboxStorage
convert = sqlcipher.convert
sqlcipher.convert = lambda *given: convert(*given[:3], lambda step: os._exit(9) if step == sys.argv[2] else given[3](step))
box = OutboxStorage(Path(sys.argv[1]), "owner", StoreKeys.decode(sys.stdin.buffer.read()))
box.open(b"id")
"""  # noqa: E501


def opened(path, keys):
    box = OutboxStorage(path, "owner", keys)
    try:
        box.open(b"id")
    except BaseException:
        box.close()
        raise
    return closing(box)


def killed_outbox(folder, keys):
    """An outbox as its killed program leaves it: the entry is in the WAL only."""
    with opened(folder / "running" / "box", keys) as box:
        box.add((Mutation(operations=(ops.set("/text", SECRET),)),), "key", made_offline=True)
        entries = box.entries()
        shutil.copytree(folder / "running", folder / "killed")
    assert (folder / "killed" / "box-wal").stat().st_size
    return folder / "killed" / "box", entries


def is_locked(path):
    """Whether another process, which knows no lock file, is kept out."""
    program = "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'r+'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
    return subprocess.run([sys.executable, "-SE", "-c", program, path], capture_output=True, check=False).returncode


def test_entries_survive_encryption_a_new_key_and_the_way_back(tmp_path):
    path, entries = killed_outbox(tmp_path, NO_KEYS)
    assert files_with(SECRET, path.parent)
    for keys in (StoreKeys(A), StoreKeys(A), StoreKeys(B, A), StoreKeys(B, A), StoreKeys(B)):
        with opened(path, keys) as box:
            assert box.entries() == entries
            box.update(*entries)
        assert files_with(SECRET, path.parent) == files_with(keys.key, path.parent) == []
    assert path.stat().st_mode & 0o777 == 0o600
    for keys in (StoreKeys(None, B), NO_KEYS):
        with opened(path, keys) as box:
            assert box.entries() == entries


@pytest.mark.parametrize("keys", [NO_KEYS, StoreKeys(B), StoreKeys(None, B)], ids=["none", "other", "other old"])
def test_a_wrong_key_changes_nothing(tmp_path, keys):
    path, entries = killed_outbox(tmp_path, StoreKeys(A))
    path.with_name("box.lock").unlink()
    before = contents(path.parent)
    assert files_with(SECRET, path.parent) == []
    with pytest.raises(Denied, match="another key" if keys.opening else "no key") as caught:
        opened(path, keys)
    assert caught.value.reason is Reason.WRONG_KEY
    assert contents(path.parent) == before
    with opened(path, StoreKeys(A)) as box:
        assert box.entries() == entries


@pytest.mark.long(keep=2)
@pytest.mark.slow
@pytest.mark.parametrize(("step", "is_back"), [*((step, False) for step in STEPS), ("synced", True)])
def test_a_killed_conversion_keeps_the_entries(tmp_path, step, is_back):
    path, entries = killed_outbox(tmp_path, StoreKeys(A) if is_back else NO_KEYS)
    keys = StoreKeys(None, A) if is_back else StoreKeys(A)
    assert subprocess.run([sys.executable, "-c", OPEN, path, step], input=keys.encode(), check=False).returncode == 9
    with opened(path, StoreKeys(A)) as box:
        assert box.entries() == entries
    assert files_with(SECRET, path.parent) == []


@pytest.mark.parametrize(("first", "second"), list(itertools.product([NO_KEYS, StoreKeys(A)], repeat=2)))
def test_a_second_opening_leaves_the_first_its_lock(tmp_path, first, second):
    with opened(tmp_path / "box", first):
        with pytest.raises(Conflict):
            opened(tmp_path / "box", second)
        assert is_locked(tmp_path / "box")
    assert not is_locked(tmp_path / "box")


@pytest.mark.slow
def test_an_outbox_that_another_program_has_open_is_not_converted(tmp_path):
    with opened(tmp_path / "box", NO_KEYS):
        done = subprocess.run(
            [sys.executable, "-c", OPEN, tmp_path / "box", ""],
            input=StoreKeys(A).encode(),
            capture_output=True,
            check=False,
        )
    assert b"Conflict" in done.stderr
    assert sqlcipher.read_salt(tmp_path / "box") == sqlcipher.PLAIN_START


def test_the_copy_of_a_program_that_converts_the_file_is_left_alone(tmp_path):
    path, _ = killed_outbox(tmp_path, NO_KEYS)
    path.with_name("box.converting").write_bytes(b"half")
    with path.with_name("box.lock").open("wb") as lock:
        lock_file(lock.fileno())
        before = contents(path.parent)
        with pytest.raises(Conflict):
            opened(path, StoreKeys(A))
    assert contents(path.parent) == before


def test_other_programs_are_kept_out_until_the_copy_replaces_the_file(tmp_path, monkeypatch):
    path, _ = killed_outbox(tmp_path, NO_KEYS)
    replace, seen = sqlcipher.replace, []

    def look(*given):
        seen.append(is_locked(path))
        with pytest.raises(Conflict):
            opened(path, StoreKeys(A))
        replace(*given)

    monkeypatch.setattr(sqlcipher, "replace", look)
    with opened(path, StoreKeys(A)):
        assert seen == [1]


def test_without_space_for_the_copy_the_entries_stay(tmp_path, monkeypatch):
    path, entries = killed_outbox(tmp_path, NO_KEYS)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    with pytest.raises(Overloaded, match="no space"):
        opened(path, StoreKeys(A))
    with opened(path, NO_KEYS) as box:
        assert box.entries() == entries


@pytest.mark.parametrize("position", [0, 100, 4200, -100])
def test_damage_is_no_wrong_key(tmp_path, position):
    killed_outbox(tmp_path, StoreKeys(A))
    path = tmp_path / "running" / "box"
    damaged = bytearray(path.read_bytes())
    damaged[position] ^= 1
    path.write_bytes(damaged)
    with pytest.raises(Corrupt):
        opened(path, StoreKeys(A))
    assert path.read_bytes() == damaged


def test_plain_stores_and_sqlite3_work_beside_an_encrypted_store(tmp_path):
    with opened(tmp_path / "a", StoreKeys(A)), opened(tmp_path / "b", NO_KEYS):
        with closing(sqlite3.connect(tmp_path / "own")) as own:
            assert own.execute("PRAGMA cipher_version").fetchall() == []
        assert is_locked(tmp_path / "a")
    assert sqlcipher.read_salt(tmp_path / "b") == sqlcipher.PLAIN_START


async def test_a_converted_context_keeps_its_claims_but_a_copy_does_not(tmp_path, monkeypatch):
    store = SqliteStore(tmp_path / "plan", "owner")
    await store.open()
    await store.claims_holder("first")
    await store.close()
    shutil.copy(tmp_path / "plan", tmp_path / "copy")
    former = sqlite_store._file_identity(tmp_path / "plan")

    def is_new(path):
        return sqlcipher.read_salt(path) != sqlcipher.PLAIN_START

    for name, expected in (("plan", "first"), ("copy", "second")):
        if name == "copy":  # its converted file gets the former inode of the original
            monkeypatch.setattr(sqlite_store, "_file_identity", lambda path: former if is_new(path) else "copy")
        store = SqliteStore(tmp_path / name, "owner", StoreKeys(A))
        await store.open()
        assert await store.claims_holder("second") == expected
        await store.close()
    before = contents(tmp_path)
    for keys in (NO_KEYS, StoreKeys(B)):
        with pytest.raises(Denied):
            await SqliteStore(tmp_path / "plan", "owner", keys).open()
    assert contents(tmp_path) == before


async def test_a_damaged_page_of_a_context_is_never_read_as_content(tmp_path):
    path, base = tmp_path / "plan", b"x" * 20_000
    store = SqliteStore(path, "owner", StoreKeys(A))
    await store.open()
    store.squash(base)
    await store.close()
    sound = path.read_bytes()
    for at in range(200, len(sound), 4096):
        path.write_bytes(sound[:at] + bytes([sound[at] ^ 1]) + sound[at + 1 :])
        store = SqliteStore(path, "owner", StoreKeys(A))
        with suppress(Corrupt):
            assert (await store.open()).base == base
            await store.close()


def test_arguments_come_before_variables(monkeypatch):
    monkeypatch.setenv("TALLYSTICK_STORE_KEY", A.hex())
    assert [store_keys_of(given).key for given in (None, B, "plain")] == [A, B, None]
    monkeypatch.setenv("TALLYSTICK_STORE_KEY", "")
    with pytest.raises(Invalid, match="TALLYSTICK_STORE_KEY is empty"):
        store_keys_of()
    monkeypatch.delenv("TALLYSTICK_STORE_KEY")
    with pytest.raises(Invalid, match="needs store_key"):
        store_keys_of(None, A)


@pytest.mark.parametrize(
    "name", ["STOREKEY", "STORE_KEYS", "STORE_KYE", "STORAGE_KEY", "STORE_KEY_FILE", "store_key", "KEY"]
)
def test_a_misspelt_variable_is_refused_before_a_folder_is_made(name, monkeypatch, tmp_path):
    monkeypatch.setenv(f"TALLYSTICK_{name}", A.hex())
    with pytest.raises(Invalid, match=f"TALLYSTICK_{name} ") as refused:
        connect(tmp_path / "agents")
    assert A.hex() not in str(refused.value) and not (tmp_path / "agents").exists()
    assert [store_keys_of(given).key for given in (B, "plain")] == [B, None]


@pytest.mark.parametrize("name", ["ENCRYPTION_KEY", "STORE_ENCRYPTION_KEY", "MASTER_KEY"])
async def test_a_variable_for_encryption_refuses_only_a_folder_without_a_key(name, monkeypatch, tmp_path):
    monkeypatch.setenv("TALLYSTICK_ENCRYPTED_SERVICE_HOST", "10.0.0.1")
    await connect(tmp_path / "other").close()
    monkeypatch.setenv(f"TALLYSTICK_{name}", A.hex())
    monkeypatch.setenv("TALLYSTICK_STORE_OLD_KEY", "")
    with pytest.raises(Invalid, match=f"TALLYSTICK_{name} ") as refused:
        connect(tmp_path / "agents")
    assert A.hex() not in str(refused.value)
    (tmp_path / "backup.tar").touch()
    restore = CliRunner().invoke(main, ["restore", str(tmp_path / "backup.tar"), "--store", str(tmp_path / "agents")])
    assert restore.exit_code and f"TALLYSTICK_{name} " in restore.stderr and not (tmp_path / "agents").exists()
    for key in (B, "plain"):
        await connect(tmp_path / "agents", store_key=key).close()
    with socket.create_server(("127.0.0.1", 0)) as node:
        await connect(f"127.0.0.1:{node.getsockname()[1]}").close()


def test_other_variables_are_no_misspelt_key(monkeypatch):
    others = ("STORE", "STORE_DIR", "STORE_PORT", "STORE_SERVICE_HOST", "STORE_RECOVERY_KEY", "API_KEY")
    for name in (*(f"TALLYSTICK_{each}" for each in others), *(each.variable for each in SETTINGS)):
        monkeypatch.setenv(name, "x")
    assert store_keys_of() is NO_KEYS


def test_the_key_is_in_no_text_and_no_pickle(tmp_path):
    key = new_key_text()
    with pytest.raises(Invalid) as caught:
        tallystick.connect(tmp_path, store_key=key[:-4])
    assert key[:-4] not in "".join(traceback.format_exception(caught.value))
    client = tallystick.connect(tmp_path, store_key=A)
    keys = client._calls.store_keys
    for text in (repr(client), repr(vars(client._calls)), repr(keys)):
        assert not contains(text, A)
        assert repr(A) not in text
    for duplicate in (pickle.dumps, copy.deepcopy):
        with pytest.raises(TypeError, match="cannot be pickled"):
            duplicate(keys)
