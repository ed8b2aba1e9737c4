"""A store in a folder, an outbox and a local context with a store key, as programs and commands use them."""

from __future__ import annotations

import base64
import json
from pathlib import Path

import pytest
from click.testing import CliRunner

import tallystick
from tallystick import ops
from tallystick._common.encryption.keys import new_key_text
from tallystick.errors import Denied, Reason
from tallystick.integrations._stores.connection import Connection
from tallystick_node.cli import main
from tallystick_node.storage.encryption.recovery_key import new_recovery_key
from tests.cluster.harness.folder import Store
from tests.cluster.harness.planted import contains, contents, files_with, new_secret

KEY, OTHER = new_key_text(), new_key_text()
SECRET = new_secret()

COUNT = """
import sys, tallystick.sync
with tallystick.sync.connect(sys.argv[1], timeout_s=60) as client:
    client.agent("a").append(tallystick.ops.increment("/n"))
"""
NODE_ON_A_FULL_DISK = """
import os, pathlib, shutil, sys, types
from tallystick._common.encryption.store_keys import store_keys_of
from tallystick_node.folder import process
folder = pathlib.Path(sys.argv[1])
shutil.disk_usage = lambda _: types.SimpleNamespace(free=0, total=2**40, used=2**40)
sign = process.SignOfLife(folder)
sign.claim()
process.run(folder, sign, process.LogFile(folder), store_keys_of())
"""


@pytest.fixture
def store(tmp_path):
    made = Store(tmp_path / "agents")
    yield made
    made.close()


def connect(folder, **options):
    return tallystick.sync.connect(folder, timeout_s=60, **options)


def read(folder, **options):
    with connect(folder, **options) as client:
        return client.agent("a").read().state


def refusal(folder, **options):
    with pytest.raises(Denied) as caught:
        read(folder, **options)
    assert caught.value.reason is Reason.WRONG_KEY
    return caught.value.message


def command(*words, code=0):
    done = CliRunner().invoke(main, list(map(str, words)))
    assert done.exit_code == code, done.output
    return done.output


@pytest.mark.long
def test_plain_stores_are_encrypted_get_another_key_and_become_plain(store, tmp_path, monkeypatch):
    with connect(store.folder, data_folder=tmp_path / "local") as client:
        client.agent("a").append(ops.set("/sent", SECRET))
        with client.context("board") as board:
            board.map("notes")["first"] = SECRET
            board.flush()
        with client.agent("a").outbox(tmp_path / "box") as box:
            box.go_offline()
            box.append(ops.set("/unsent", SECRET))
        assert "is plain, and programs use it" in refusal(store.folder, store_key=KEY)
    assert {path.relative_to(tmp_path).parts[0] for path in files_with(SECRET, tmp_path)} == {"agents", "box", "local"}

    monkeypatch.setenv("MY_KEY", KEY)
    with connect(store.folder, data_folder=tmp_path / "local", store_key=KEY) as client:
        with client.agent("a").outbox(tmp_path / "box") as box:
            assert box.reconcile().is_clean
        with client.context("board") as board:
            assert board.map("notes")["first"] == SECRET
            board.map("notes")["second"] = SECRET
            board.flush()
        assert "no key is given" in refusal(store.folder)
        assert "another key" in refusal(store.folder, store_key=OTHER)
        assert "in use with the old key" in refusal(store.folder, store_key=OTHER, store_old_key=KEY)
        for path in Path(f"/proc/{store.node_pid()}").glob("[ce][mn][dv]*"):  # cmdline and environ
            assert not contains(path.read_bytes(), base64.b64decode(KEY))
        store.kill_node()
        assert client.agent("a").read().state == {"sent": SECRET, "unsent": SECRET}
        client.agent("a").append(ops.delete("/sent"))
    assert files_with(SECRET, tmp_path) == files_with(base64.b64decode(KEY), tmp_path) == []

    before = contents(tmp_path)
    assert "no key is given" in refusal(store.folder)
    assert "another key" in refusal(store.folder, store_key=OTHER)
    assert contents(tmp_path) == before

    assert read(store.folder, store_key=OTHER, store_old_key=KEY) == {"unsent": SECRET}
    assert "another key" in refusal(store.folder, store_key=KEY)
    assert read(store.folder, store_key="plain", store_old_key=OTHER) == {"unsent": SECRET}
    assert json.loads(command("keys", "show", store.folder, "--json"))["state"] == "plain"


@pytest.mark.long
def test_a_partly_encrypted_store_is_not_served_and_two_programs_finish_it(store):
    with connect(store.folder) as client:
        client.agent("a").append(ops.set("/text", SECRET))
    variables = {"TALLYSTICK_STORE_KEY": KEY}
    assert "no space to encrypt" in store.start(NODE_ON_A_FULL_DISK, environment=variables).communicate(timeout=60)[1]
    assert files_with(SECRET, store.folder)
    programs = [store.start(COUNT, environment=variables) for _ in range(2)]
    with connect(store.folder, store_key=KEY) as client:
        client.status()
        assert [program.communicate(timeout=90)[1] for program in programs] == ["", ""]
        assert client.agent("a").read().state == {"text": SECRET, "n": 2}
    assert files_with(SECRET, store.folder) == []


@pytest.mark.long
async def test_a_refused_program_keeps_its_entries_and_lets_the_node_end(store, tmp_path):
    async with tallystick.connect(store.folder, timeout_s=60, store_key=KEY) as keyed:
        async with tallystick.connect(store.folder, timeout_s=60) as plain:
            async with plain.agent("a").outbox(tmp_path / "box") as box:
                await box.go_offline()
                await box.append(ops.set("/unsent", SECRET))
            with pytest.raises(Denied):
                async with keyed.agent("a").outbox(tmp_path / "box") as box:
                    await box.reconcile()
        store.wait_ended()
        async with keyed.agent("a").outbox(tmp_path / "box") as box:
            assert (await box.reconcile()).is_clean
        assert (await keyed.agent("a").read()).state == {"unsent": SECRET}
        assert files_with(SECRET, tmp_path) == []


@pytest.mark.long
def test_commands_and_integrations_take_the_variables_and_a_lost_key_is_replaced(store, tmp_path, monkeypatch):
    private, public, backup = tmp_path / "recovery.key", tmp_path / "recovery.pub", tmp_path / "agents.tar"
    for path, content in zip((private, public), new_recovery_key(), strict=True):
        path.write_bytes(content)
    monkeypatch.setenv("TALLYSTICK_STORE_KEY", KEY)
    monkeypatch.setenv("TALLYSTICK_STORE_RECOVERY_KEY", str(public))
    connection = Connection(store.folder)
    try:
        connection.run(lambda client: client.agent("a").append(ops.set("/text", SECRET), timeout_s=60))
        assert SECRET in command("agent", "show", "a", "-e", store.folder)
        command("backup", backup, "-e", store.folder)
        command("keys", "plain", store.folder, code=3)
    finally:
        connection.close()
    store.wait_ended()
    command("keys", "rotate", store.folder)
    command("verify", "folder", store.folder)
    shown = json.loads(command("keys", "show", store.folder, "--json"))
    assert (shown["state"], shown["plain"], len(shown["data_keys"][0]["wrapped_by"])) == ("encrypted", [], 2)
    command("restore", backup, "--store", tmp_path / "restored")
    assert files_with(SECRET, tmp_path) == []
    assert read(tmp_path / "restored") == {"text": SECRET}

    monkeypatch.setenv("TALLYSTICK_STORE_KEY", OTHER)
    command("keys", "plain", store.folder, code=1)
    command("keys", "recover", store.folder, "--recovery-key", private)
    command("keys", "plain", store.folder)
    assert read(store.folder, store_key="plain") == {"text": SECRET}
