"""Values that are encrypted per subject, with keys in a folder and in Vault. No node is needed."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

import tallystick
from tallystick.errors import Reason, TallystickError
from tallystick.secrets import Env, FolderKeys, VaultKeys, subject_keys
from tallystick.secrets.subject_keys import hash_of
from tallystick.testing.ports import FreeAddresses
from tallystick_node.cli import main
from tests.support.key_services import vault  # noqa: F401 - a fixture

# ruff: noqa: F811 - fixtures

ANNA = "anna@example.com"


@pytest.fixture
async def secrets_with():
    """Return `client.secrets` of a new client with these entries."""
    addresses, clients = FreeAddresses(), []

    def make(*entries):
        clients.append(tallystick.connect(next(addresses), secrets=entries))
        return clients[-1].secrets

    yield make
    for client in clients:
        await client.close()


@pytest.fixture(params=["folder", pytest.param("vault", marks=pytest.mark.slow)])
def store(request, tmp_path):
    """Return a new object for the same store, as another program has it; with a name, for another store."""
    if request.param == "folder":
        return lambda name="keys", **options: FolderKeys(tmp_path / name, **options)
    server, path = request.getfixturevalue("vault"), os.urandom(4).hex()
    return lambda name="keys", **options: in_vault(server, path=f"{path}/{name}", **options)


def in_vault(server, **options):
    return VaultKeys(server.url, **{"mount": "secret", "token": server.token, **options})


async def reason_of(call):
    with pytest.raises(TallystickError) as caught:
        await call
    assert ANNA not in str(caught.value)
    return caught.value.reason


async def test_values_come_back_in_another_program(store, secrets_with):
    writer, reader = secrets_with(store()), secrets_with(store())
    values = [None, False, 0, 1.5, "", "Zoë 🙂", b"\xff\0", [1, {"scan": b"\x80"}], {"$erased": 1}]
    state = {"plain": 1, "all": [await writer.seal(value, subject=ANNA) for value in values]}
    assert await reader.unseal(json.loads(json.dumps(state))) == {"plain": 1, "all": values}
    assert await reader.unseal(state["all"][5], subject=ANNA) == values[5]
    assert ANNA not in str(state) and hash_of(ANNA) not in str(state)
    assert await reason_of(reader.unseal(state, subject="bob")) == Reason.INVALID_REQUEST


async def test_an_erasure_is_final_and_spares_others(store, secrets_with):
    secrets = secrets_with(store(cache_s=3600))
    state = {name: await secrets.seal(name, subject=name) for name in (ANNA, "bob")}
    await secrets.unseal(state)
    await secrets.erase_subject(ANNA)
    assert await reason_of(secrets.unseal(state)) == Reason.SUBJECT_ERASED
    assert await reason_of(secrets.erase_subject(ANNA)) == Reason.SUBJECT_KEY_NOT_FOUND
    state["again"] = await secrets.seal("new", subject=ANNA)
    for reader in (secrets, secrets_with(store())):
        assert await reader.unseal(state, mark_erased=True) == {ANNA: {"$erased": True}, "bob": "bob", "again": "new"}


async def test_another_program_reads_for_its_cache_time_and_writes_with_a_new_key(store, secrets_with, monkeypatch):
    monkeypatch.setattr(subject_keys, "time", clock := SimpleNamespace(monotonic=lambda: 0.0))
    secrets = secrets_with(store())
    old = await secrets.seal("old", subject=ANNA)
    await secrets.unseal(old)
    store().erase(ANNA)
    new = await secrets.seal("new", subject=ANNA)
    clock.monotonic = lambda: 9.9
    assert await secrets.unseal(old) == "old"
    clock.monotonic = lambda: 10.0
    assert await secrets.unseal([old, new], mark_erased=True) == [{"$erased": True}, "new"]


def test_programs_that_begin_at_once_get_one_key(store):
    barrier = threading.Barrier(4, timeout=60)

    def first_write(keys):
        create = keys._create
        keys._create = lambda *arguments: (barrier.wait(), create(*arguments))  # all have found no key
        return keys.key_for_writing(hash_of(ANNA), 60)

    with ThreadPoolExecutor(4) as threads:
        (key,) = set(threads.map(first_write, [store() for _ in range(4)]))
    assert store().key_for_reading(key.key_id, 60) == key


async def test_another_store_is_not_an_erasure(store, secrets_with):
    value = await secrets_with(store()).seal(1, subject=ANNA)
    other = secrets_with(store("other"))
    await other.seal(2, subject="bob")
    assert await reason_of(other.erase_subject(ANNA)) == Reason.SUBJECT_KEY_NOT_FOUND
    await other.seal(2, subject=ANNA)
    await other.erase_subject(ANNA)
    assert await reason_of(other.unseal(value, mark_erased=True)) == Reason.SUBJECT_KEY_NOT_FOUND


@pytest.mark.slow
async def test_a_store_that_fails_is_not_an_erasure(vault, secrets_with, tmp_path):
    value = await secrets_with(in_vault(vault)).seal(1, subject=ANNA)
    addresses = FreeAddresses()
    (tmp_path / "file").touch()
    for keys, reason in (
        (FolderKeys(tmp_path / "missing"), Reason.SUBJECT_KEYS_UNAVAILABLE),
        (FolderKeys(tmp_path), Reason.SUBJECT_KEYS_UNAVAILABLE),
        (FolderKeys(tmp_path / "file"), Reason.SUBJECT_KEYS_UNAVAILABLE),
        (VaultKeys(f"http://{next(addresses)}", mount="secret", token="token"), Reason.SUBJECT_KEYS_UNAVAILABLE),
        (in_vault(vault, mount="missing"), Reason.SUBJECT_KEYS_UNAVAILABLE),
        (in_vault(vault, token="expired"), Reason.SUBJECT_KEYS_REFUSED),
    ):
        secrets = secrets_with(keys)
        assert await reason_of(secrets.unseal(value, mark_erased=True)) == reason
        assert await reason_of(secrets.erase_subject(ANNA)) == reason


async def test_a_store_that_hangs_ends_with_the_time_limit(secrets_with):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        secrets = secrets_with(VaultKeys(f"http://127.0.0.1:{silent.getsockname()[1]}", mount="kv", token="token"))
        assert await reason_of(secrets.seal(1, subject=ANNA, timeout_s=0.1)) == Reason.SUBJECT_KEYS_UNAVAILABLE


async def test_no_part_of_a_value_looks_like_a_token(secrets_with, tmp_path):
    value = await secrets_with(FolderKeys(tmp_path)).seal(bytes(10_000), subject=ANNA)
    assert not set(value["$sealed"]) & set("_-")


def test_a_deletion_without_effect_is_not_an_erasure(tmp_path):
    keys = FolderKeys(tmp_path)
    keys.key_for_writing(hash_of(ANNA), 1)
    keys._delete = lambda *_: None
    with pytest.raises(tallystick.errors.Unavailable, match="still has the key"):
        keys.erase(ANNA)


def test_an_erasure_that_was_cut_short_holds_when_the_subject_gets_a_new_key(tmp_path):
    keys = FolderKeys(tmp_path)
    old, delete = keys.key_for_writing(hash_of(ANNA), 1), keys._delete
    keys._delete = lambda name, limit_s: name.startswith("ids/") or delete(name, limit_s)
    keys.erase(ANNA)
    assert keys.key_for_writing(hash_of(ANNA), 1) != old
    assert keys.key_for_reading(old.key_id, 1) is None


@pytest.mark.slow
async def test_engines_that_would_lose_or_keep_keys_are_refused(vault, secrets_with):
    expiring = vault.mount("kv-v2")
    vault.call("POST", f"{expiring}/config", {"delete_version_after": "24h"})
    for mount in (vault.mount("kv"), expiring):
        secrets = secrets_with(in_vault(vault, mount=mount))
        assert await reason_of(secrets.seal(1, subject=ANNA)) == Reason.SUBJECT_KEYS_UNAVAILABLE


@pytest.mark.slow
async def test_vault_keeps_no_version_and_needs_the_documented_rights(vault, secrets_with):
    rights = {"secret/data/rights/*": ["read", "create"]}
    writer = secrets_with(in_vault(vault, path="rights", token=vault.token_for(rights)))
    rights["secret/metadata/rights/*"] = ["delete"]
    eraser = secrets_with(in_vault(vault, path="rights", token=vault.token_for(rights)))
    values = await asyncio.gather(*(writer.seal(1, subject=ANNA) for _ in range(3)))
    assert await reason_of(writer.erase_subject(ANNA)) == Reason.SUBJECT_KEYS_REFUSED
    assert await eraser.unseal(values) == [1, 1, 1]
    await eraser.erase_subject(ANNA)
    assert await reason_of(writer.unseal(values)) == Reason.SUBJECT_ERASED
    assert vault.call("GET", f"secret/metadata/rights/subjects/{hash_of(ANNA)}", check=False) == 404

    value = await writer.seal(1, subject="bob")
    vault.call("DELETE", f"secret/data/rights/subjects/{hash_of('bob')}")  # it can be undone
    assert await reason_of(writer.unseal(value, mark_erased=True)) == Reason.SUBJECT_KEYS_UNAVAILABLE
    await eraser.erase_subject("bob")
    assert vault.call("GET", f"secret/metadata/rights/subjects/{hash_of('bob')}", check=False) == 404


async def test_a_folder_shows_no_name_and_keeps_nothing_of_an_erased_subject(secrets_with, tmp_path):
    folder = tmp_path / "keys"
    secrets = secrets_with(FolderKeys(folder))
    names = [ANNA, ANNA.upper(), "../x", "a/b", ".", "CON", "\0", "\ud83d", "Zoë", "x" * 1024]
    values = [await secrets.seal(1, subject=name) for name in names]
    assert len({value["$sealed"][:34] for value in values}) == len(names)
    assert list(tmp_path.iterdir()) == [folder]
    assert not any(path.stat().st_mode & 0o077 or "anna" in path.name.lower() for path in tmp_path.rglob("*"))
    (file,) = folder.rglob(hash_of(ANNA))
    shutil.copy(file, f"{file}.0123.new")  # as after a kill
    for name in names:
        await secrets.erase_subject(name.replace("ë", "e\u0308"))
    left = [path for path in folder.rglob("*") if path.is_file()]
    assert [list(json.loads(path.read_text())) for path in left] == [["erased"]] * len(names)


def test_a_key_is_synced_before_it_is_used_and_so_is_its_deletion(tmp_path, monkeypatch):
    steps, keys, name = [], FolderKeys(tmp_path), hash_of(ANNA)
    file = tmp_path / "subjects" / name[:2] / name
    monkeypatch.setattr(subject_keys, "sync_file", lambda _: steps.append(("file", file.exists())))
    monkeypatch.setattr(subject_keys, "sync_folder", lambda folder: steps.append((folder, file.exists())))
    keys.key_for_writing(name, 1)
    assert steps[2:4] == [("file", False), (file.parent, True)]
    steps.clear()
    FolderKeys(tmp_path).key_for_writing(name, 1)
    assert (file.parent, True) in steps
    keys.erase(ANNA)
    assert steps[-2] == (file.parent, False)


def test_a_key_that_is_read_during_its_erasure_is_not_cached(tmp_path):
    keys = FolderKeys(tmp_path)
    key, keep = keys.key_for_writing(hash_of(ANNA), 1), keys._keep
    keys._keep = lambda *arguments: (keys.erase(ANNA), keep(*arguments))
    assert keys.key_for_reading(key.key_id, 1) == key
    assert keys.cached_key(key.key_id) is None


async def test_invalid_and_changed_values_are_refused(secrets_with, tmp_path):
    secrets = secrets_with(FolderKeys(tmp_path))
    anna, bob = [(await secrets.seal("value", subject=name))["$sealed"] for name in (ANNA, "bob")]
    for text in (bob[:35] + anna[35:], anna[:-4], anna[:36], "2" + anna[1:], "1:../x:AAAA", 7):
        assert await reason_of(secrets.unseal({"$sealed": text}, mark_erased=True)) == Reason.INVALID_VALUE
    for subject in ("", " ", "x" * 1025, None, 812):
        assert await reason_of(secrets.seal(1, subject=subject)) == Reason.INVALID_REQUEST
    assert await reason_of(secrets.seal({1}, subject=ANNA)) == Reason.INVALID_JSON
    assert await reason_of(secrets.seal([tallystick.PayloadRef("0" * 64, 1)], subject=ANNA)) == Reason.INVALID_REQUEST
    assert await reason_of(secrets_with().seal(1, subject=ANNA)) == Reason.INVALID_REQUEST
    with pytest.raises(tallystick.errors.Invalid, match="only one"):
        secrets_with(FolderKeys(tmp_path), FolderKeys(tmp_path))


async def test_a_resolved_secret_is_redacted_before_it_is_encrypted(secrets_with, tmp_path, monkeypatch):
    monkeypatch.setenv("CRM_KEY", "the-key-of-the-crm")
    secrets = secrets_with(FolderKeys(tmp_path), Env("CRM_KEY"))
    key = await secrets.resolve({"$secret": "env:CRM_KEY"})
    assert await secrets.unseal(await secrets.seal(key.reveal(), subject=ANNA)) == "{{secret:env:CRM_KEY}}"


def test_the_command_erases_only_when_confirmed(vault, tmp_path):
    of_vault = ["--vault-mount=secret", "--vault-path=cli", f"--vault-address={vault.url}"]
    for keys, options in (
        (FolderKeys(tmp_path), [f"--keys-folder={tmp_path}"]),
        (in_vault(vault, path="cli"), of_vault),
    ):
        key = keys.key_for_writing(hash_of(ANNA), 60)
        results = [
            CliRunner().invoke(main, ["subject", "erase", ANNA, *words], env={"VAULT_TOKEN": vault.token})
            for words in (["--yes"], options, [*options, "--yes", "--json"], [*options, "--yes"])
        ]
        assert [result.exit_code for result in results] == [2, 2, 0, 1]
        assert json.loads(results[2].stdout) == {"subject": ANNA, "erased": True}
        assert keys.key_for_reading(key.key_id, 60) is None
