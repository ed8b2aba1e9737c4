"""The folder of one node: wrong keys, killed conversions, changes of keys, and the commands of `tallystick keys`."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
import sys
from contextlib import closing
from copy import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tallystick import ops
from tallystick_node.config.values import ConfigError
from tallystick_node.consensus.members import Member, Members
from tallystick_node.runtime.data_folder import open_data, prepare_encryption
from tallystick_node.runtime.real_host import RealHost
from tallystick_node.storage.encryption import conversion
from tallystick_node.storage.encryption.errors import KeyringMissingError, NoKeyError, WrongKeyError
from tallystick_node.storage.encryption.node_keys import NodeKeys
from tallystick_node.storage.errors import DatabaseDamagedError, DataFolderInUseError, WrongDataFolderError
from tallystick_node.storage.replaced_folder import mark_replaced
from tallystick_node.storage.sqlite import SqliteConnection
from tallystick_node.storage.state.meta import save_members
from tests.cluster.harness.cluster import Cluster
from tests.cluster.harness.encryption import make_keys
from tests.cluster.harness.key_folders import command, config_of, convert, data_in, masters_of, started
from tests.cluster.harness.planted import contents, files_with, new_secret

SECRET = new_secret()


@pytest.fixture(scope="module")
def left_by_crash(tmp_path_factory):
    """The plain folder of a node that was killed: its databases have WALs."""
    folder = tmp_path_factory.mktemp("crashed")

    async def fill():
        async with Cluster(folder, node_ids=["a"]) as cluster, cluster.connect() as client:
            await client.agent("x").append(ops.set("/secret", SECRET))
            async with client.context("plan") as plan:
                plan.map("m")["secret"] = SECRET
                await plan.flush()

    asyncio.run(fill())
    return folder / "a"


@pytest.fixture(scope="module")
def expected(left_by_crash):
    return data_in(Path(shutil.copytree(left_by_crash, left_by_crash.with_name("read"))))


@pytest.fixture(scope="module")
def other_keys(tmp_path_factory):
    return make_keys(tmp_path_factory.mktemp("other-keys"))


@pytest.fixture
def plain(left_by_crash, tmp_path):
    return Path(shutil.copytree(left_by_crash, tmp_path / "a"))


@pytest.fixture
def encrypted(plain, keys):
    convert(plain, keys, "start")
    return plain


def shown(folder):
    return json.loads(command("show", folder, "--json").stdout)


def test_a_start_encrypts_every_file_and_the_way_back_leaves_a_plain_folder(plain, keys, expected):
    (plain / "state.db.damaged").write_text(SECRET)
    identity = json.loads((plain / "identity.json").read_text())
    assert {path.parent.name for path in files_with(SECRET, plain)} == {"a", "journal", "contexts"}
    assert shown(plain)["state"] == "plain"
    assert {"state.db", "state.db.damaged", "contexts/contexts.db"} < set(shown(plain)["plain"])

    assert data_in(plain, masters_of(keys)) == expected
    assert files_with(SECRET, plain) == []
    assert json.loads((plain / "identity.json").read_text())["format"] == 2
    assert (plain / "keyring.json").stat().st_mode & 0o777 == 0o600
    now = shown(plain)
    assert (now["state"], now["plain"], now["data_keys"][0]["files"]) == ("encrypted", [], 3)
    assert f"opened by {keys.master.name}" in command("show", plain).stdout

    assert command("plain", plain, "--recovery-key", keys.private).exit_code == 0
    assert not list(plain.glob("keyring*"))
    assert json.loads((plain / "identity.json").read_text()) | {"incarnation": 1} == identity
    assert data_in(plain) == expected
    assert (plain / "state.db.damaged").read_text() == SECRET
    assert "is not encrypted" in command("plain", plain).stdout


@pytest.mark.long(keep=3)
@pytest.mark.parametrize(
    "mistake", ["no key", "wrong key", "no keyring", "half a keyring", "other keyring", "older keyring", "no identity"]
)
def test_a_wrong_key_or_keyring_changes_no_byte(encrypted, keys, other_keys, tmp_path, mistake):
    keyring, masters, error, flags = encrypted / "keyring.json", masters_of(keys), KeyringMissingError, keys.flags
    match mistake:
        case "no key":
            masters, error, flags = None, NoKeyError, ()
        case "wrong key":
            masters, error, flags = masters_of(other_keys), WrongKeyError, other_keys.flags
        case "no keyring":
            keyring.unlink()
        case "half a keyring":
            keyring.write_bytes(keyring.read_bytes()[:300])
        case "other keyring":
            convert(tmp_path / "other", keys, "start")
            shutil.copy(tmp_path / "other" / "keyring.json", keyring)
        case "older keyring":
            older = keyring.read_bytes()
            convert(encrypted, keys, "rotate")
            keyring.write_bytes(older)
        case "no identity":
            keyring.unlink()
            (encrypted / "identity.json").unlink()
    before = contents(encrypted)
    with pytest.raises(error):
        data_in(encrypted, masters, node_ids="abc")  # with peers, a state that looks damaged is renamed
    for name in ("plain", "rotate"):
        assert command(name, encrypted, *flags).exit_code == (2 if mistake == "no key" else 1)
    assert command("recover", encrypted, flags[0] if flags else "-e", f"--recovery-key={other_keys.private}").exit_code
    assert contents(encrypted) == before


def test_the_folder_of_another_node_is_not_encrypted(plain, keys):
    node_keys = NodeKeys(plain, masters_of(keys), datetime.now(UTC))
    with pytest.raises(WrongDataFolderError):
        prepare_encryption(replace(config_of(plain), node_id="b"), RealHost(), node_keys)
    assert shown(plain)["state"] == "plain"


@pytest.mark.parametrize(
    "operation",
    ["start", pytest.param("plain", marks=pytest.mark.long), pytest.param("rotate", marks=pytest.mark.long)],
)
def test_a_conversion_continues_after_kill_9_at_each_step(plain, keys, expected, operation):
    if operation != "start":
        convert(plain, keys, "start")
    former = {key["id"] for key in shown(plain)["data_keys"]}
    program = [sys.executable, "-m", "tests.cluster.harness.key_folders", plain, keys.folder, operation]
    subprocess.run(program, check=True, timeout=300, cwd=Path(__file__).parents[3])
    killed = list(plain.parent.glob("a-*"))
    assert len(killed) >= 10
    assert "partly encrypted" in {shown(folder)["state"] for folder in killed}
    for folder in killed:
        if operation != "start":  # a node starts on it, too
            copy = Path(shutil.copytree(folder, f"{folder}.started"))
            assert data_in(copy, masters_of(keys)) == expected
            assert files_with(SECRET, copy) == []
            convert(folder, keys, operation)
        if operation == "plain":
            assert data_in(folder) == expected
            assert not list(folder.glob("keyring*"))
            continue
        assert data_in(folder, masters_of(keys)) == expected
        assert files_with(SECRET, folder) == []
        (key,) = shown(folder)["data_keys"]
        assert key["id"] not in former


def test_a_new_master_key_leaves_nothing_that_the_old_one_opens(encrypted, keys, other_keys, expected):
    for _ in range(2):
        assert data_in(encrypted, masters_of(other_keys, old=keys)) == expected
    assert files_with(keys.master.name, encrypted) == files_with(masters_of(keys).recovery.name, encrypted) == []
    assert data_in(encrypted, masters_of(other_keys)) == expected
    with pytest.raises(WrongKeyError):
        data_in(encrypted, masters_of(keys))


def test_an_old_data_key_gets_a_successor_and_a_rotation_leaves_one_key(encrypted, keys, expected, monkeypatch):
    for days, count in ((89, 1), (91, 2), (92, 2), (182, 3)):
        assert data_in(encrypted, masters_of(keys), now=datetime.now(UTC) + timedelta(days)) == expected
        assert len(shown(encrypted)["data_keys"]) == count
    former = [key["id"] for key in shown(encrypted)["data_keys"]]
    assert command("rotate", encrypted, keys.flags[0]).exit_code == 2  # it would lose the recovery key
    monkeypatch.setattr(conversion, "DATA_KEYS", 3)
    monkeypatch.setattr("tallystick_node.storage.encryption.keyring.DATA_KEYS", 3)
    convert(encrypted, keys, "rotate")
    assert [files_with(bytes.fromhex(key_id), encrypted) for key_id in former] == [[], [], []]
    assert len(shown(encrypted)["data_keys"][0]["wrapped_by"]) == 2
    assert data_in(encrypted, masters_of(keys)) == expected


@pytest.mark.parametrize("name", ["", "keyring.json"])
def test_the_recovery_key_gives_a_folder_a_new_master_key(encrypted, keys, other_keys, expected, name):
    assert command("recover", encrypted / name, other_keys.flags[0], f"--recovery-key={keys.public}").exit_code
    done = command("recover", encrypted / name, other_keys.flags[0], f"--recovery-key={keys.private}")
    assert done.exit_code == 0, done.output
    assert files_with(keys.master.name, encrypted) == []
    assert data_in(encrypted, masters_of(other_keys)) == expected


def test_commands_refuse_a_running_node_and_a_node_notices_a_command_during_its_start(encrypted, keys):
    with started(encrypted, masters_of(keys)):
        pass
    node_keys = NodeKeys(encrypted, masters_of(keys), datetime.now(UTC))
    with RealHost().open_identity(encrypted, cluster_id="test", node_id="a"):
        assert [command(name, encrypted, *keys.flags).exit_code for name in ("plain", "rotate")] == [3, 3]
    encryption = prepare_encryption(config_of(encrypted), RealHost(), node_keys)
    convert(encrypted, keys, "rotate")
    with pytest.raises(DataFolderInUseError, match="changed the keyring"):
        prepare_encryption(config_of(encrypted), RealHost(), node_keys)
    with pytest.raises(DataFolderInUseError), open_data(config_of(encrypted), RealHost(), encryption):
        pass


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another user")
def test_files_keep_their_owner_when_root_runs_a_command(encrypted, keys):
    for path in (encrypted, *encrypted.rglob("*")):
        os.chown(path, 4711, 4712)
    for operation in ("rotate", "plain"):
        convert(encrypted, keys, operation)
        assert {(path.stat().st_uid, path.stat().st_gid) for path in encrypted.rglob("*")} == {(4711, 4712)}


def test_a_damaged_database_is_put_aside_and_encrypted_only_if_peers_have_the_data(plain, keys):
    data_in(plain)  # moves the WAL into the file
    with (plain / "contexts" / "contexts.db").open("r+b") as file:
        file.seek(4096)
        file.write(b"\xff" * 4096)
    with pytest.raises(DatabaseDamagedError), started(plain, masters_of(keys)):
        pass
    with started(plain, masters_of(keys), node_ids="abc") as data:
        assert data.encryption == "on"
    assert (plain / "contexts" / "contexts.db.damaged").exists()
    assert files_with(SECRET, plain) == []


def set_members(folder, version):
    with closing(SqliteConnection(folder / "state.db", busy_timeout_s=0)) as sql:
        save_members(sql, Members.of(map(Member, "abc"), version).encode())


def test_a_folder_of_the_first_release_is_encrypted_at_once_if_its_members_have_tls(plain, keys):
    set_members(plain, 1)  # the members in the log count, not those of the settings
    node_keys = NodeKeys(plain, masters_of(keys), datetime.now(UTC))
    with pytest.raises(ConfigError, match="needs TLS"):
        prepare_encryption(replace(config_of(plain), tls=None), RealHost(), node_keys)
    with started(plain, masters_of(keys)) as data:
        assert data.encryption == "on"
    assert files_with(SECRET, plain) == []


def test_a_node_without_space_for_a_copy_serves_and_finishes_later(plain, keys, expected, monkeypatch):
    with monkeypatch.context() as patch:
        usage = shutil.disk_usage(plain)._replace(free=0)
        patch.setattr(shutil, "disk_usage", lambda _: usage)
        with started(plain, masters_of(keys)) as data:
            assert (data.encryption, data.database.digest) == ("waits_for_disk_space", expected[0])
    assert shown(plain)["state"] == "partly encrypted"
    assert data_in(plain, masters_of(keys)) == expected
    assert files_with(SECRET, plain) == []


@pytest.mark.parametrize("was", ["plain", "encrypted", "half moved"])
def test_a_replaced_node_begins_with_a_new_keyring_and_names_plain_leftovers(plain, keys, caplog, was):
    if was != "plain":
        convert(plain, keys, "start")
    data_id = json.loads((plain / "identity.json").read_text())["data_id"]
    kept = plain / f"replaced-{data_id}"
    mark_replaced(RealHost().files, plain, data_id)
    if was == "half moved":
        kept.mkdir()
        (plain / "keyring.json").rename(kept / "keyring.json")
    with started(plain, masters_of(keys), node_ids="abc") as data:
        assert (data.encryption, data.database.applied_index) == ("on", 0)
    warned = [record.path for record in caplog.records if record.event == "plain_data_left"]
    assert (warned, shown(plain)["plain"]) == (([str(kept)], [kept.name]) if was == "plain" else ([], []))
    if was != "plain":
        assert shown(kept)["data_keys"][0]["id"] != shown(plain)["data_keys"][0]["id"]
        convert(kept, keys, "plain")
    assert {path.relative_to(plain).parts[0] for path in files_with(SECRET, plain)} == {kept.name}
