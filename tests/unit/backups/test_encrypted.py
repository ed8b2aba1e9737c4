"""Encrypted backups and folders through the command line: which key opens them, and which files stay encrypted."""

from __future__ import annotations

import errno
import hashlib
import io
import json
import os
import shutil
import tarfile
import tempfile
from contextlib import asynccontextmanager, closing
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from click.testing import CliRunner

from tallystick.errors import Corrupt
from tallystick_node.backups import file
from tallystick_node.backups import restore as restoring
from tallystick_node.backups.create import Backups, Sources
from tallystick_node.cli import backup as backup_command
from tallystick_node.cli import main
from tallystick_node.cli.dev import plan
from tallystick_node.cli.errors import CliError
from tallystick_node.cli.store_folder import restore_nodes
from tallystick_node.storage.encryption.conversion import is_converted
from tallystick_node.storage.encryption.data_keys import DataKey, DataKeys
from tallystick_node.storage.encryption.databases import convert_database, encrypted_databases
from tallystick_node.storage.encryption.encrypted_file import encrypt
from tallystick_node.storage.encryption.recovery_key import read_public_half
from tallystick_node.storage.errors import WrongDataFolderError
from tallystick_node.storage.files import RealFiles
from tallystick_node.storage.identity import open_identity
from tallystick_node.storage.sqlite import SqliteConnection
from tallystick_node.storage.state.database import Database
from tests.cluster.harness.encryption import make_keys
from tests.cluster.harness.planted import contents, files_with, new_secret
from tests.unit.contexts.documents.helpers import Asker
from tests.unit.storage.state.helpers import append, set_op

INFO = file.BackupInfo("prod", "b", 7, 1, 1_700_000_000_000, "0.1.0", ("a", "b"))
SECRET = new_secret()
NAMES = (file.DOCUMENTS_NAME, file.STATE_NAME)


def cli(*words, code=0, env=None):
    result = CliRunner().invoke(main, list(map(str, words)), catch_exceptions=False, env=env)
    assert result.exit_code == code, result.output
    return result.output


def restore(source, folder, *words, code=0):
    node = (f"--cluster-id=new-{folder.name}", "--node-id=x", f"--data-folder={folder}")
    return cli("restore", source, *node, *words, code=code)


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """A plain and an encrypted backup of the same data, the latter's keys, and other keys."""
    folder = tmp_path_factory.mktemp("backups")
    keys, other = make_keys(folder / "keys"), make_keys(folder / "other")
    with closing(Database.open(folder / "state.db")) as database:
        database.apply([(1, 5, [append([set_op("/note", json.dumps(SECRET))])], None)])
        database.checkpoint()
    Asker(folder).desk.close()
    files = {name: folder / name for name in NAMES}
    plain, encrypted = folder / "plain.tar", folder / "encrypted.tar"
    plain.write_bytes(b"".join(file.write_backup(INFO, files)))
    key = DataKey.new([keys.master, read_public_half(keys.public)], datetime.now(UTC))
    for path in files.values():
        convert_database(path, None, key.file_key("database"))
    encrypted.write_bytes(b"".join(file.write_backup(INFO, files, key)))
    assert files_with(SECRET, plain, encrypted) == [plain]
    return SimpleNamespace(plain=plain, encrypted=encrypted, keys=keys, other=other, key=key, files=files)


@pytest.fixture
def plain_files(tmp_path, monkeypatch):
    """Returns the files below `tmp_path` that have the secret, or had it when any file was removed or replaced."""
    found = set()

    def look():
        found.update(files_with(SECRET, tmp_path))
        return found

    def looking(call):
        return lambda *arguments, **options: (look(), call(*arguments, **options))[1]

    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    for name in ("unlink", "replace", "rename"):
        monkeypatch.setattr(os, name, looking(getattr(os, name)))
    return look


@pytest.mark.slow
def test_the_recovery_key_alone_restores_to_a_new_master_key_without_a_plain_file(made, tmp_path, plain_files):
    backup = shutil.copy(made.encrypted, tmp_path)
    cli("verify", "backup", backup, f"--recovery-key={made.keys.private}")
    restore(backup, tmp_path / "one", f"--backup-recovery-key={made.keys.private}", *made.other.flags)
    cli("verify", "folder", tmp_path / "one", f"--encryption-key={made.keys.setting}", code=1)
    cli("compact-files", "--data-folder", tmp_path / "one", f"--encryption-key={made.other.setting}")
    restore(tmp_path / "one", tmp_path / "two", f"--backup-key={made.other.setting}", *made.keys.flags)
    cli("verify", "folder", tmp_path / "two", f"--encryption-key={made.keys.setting}")
    assert not plain_files()
    restore(tmp_path / "two", tmp_path / "three", f"--backup-key={made.keys.setting}", "--decrypt")
    assert tmp_path / "three/state.db" in plain_files()
    cli("verify", "folder", tmp_path / "three")


@pytest.mark.slow
def test_nodes_with_their_own_master_keys_share_a_restore_id(made, tmp_path):
    common = ("restore", made.encrypted, "--cluster-id=new", "--node-id=x", "--json")
    first = json.loads(cli(*common, f"--data-folder={tmp_path / 'a'}", *made.keys.flags))["restore_id"]
    own = (f"--backup-key={made.keys.setting}", *made.other.flags)
    cli(*common, f"--data-folder={tmp_path / 'b'}", f"--restore-id={first}", *own)


@pytest.mark.slow
def test_a_plain_backup_and_a_plain_folder_become_encrypted_folders(made, tmp_path):
    restore(made.plain, tmp_path / "plain")
    for source, name in ((made.plain, "one"), (tmp_path / "plain", "two")):
        restore(source, tmp_path / name, *made.keys.flags)
        assert files_with(SECRET, tmp_path / name) == []
        assert is_converted(tmp_path / name)
        cli("verify", "folder", tmp_path / name, f"--recovery-key={made.keys.private}")


@pytest.mark.slow
def test_a_store_gets_the_key_of_the_environment(made, tmp_path):
    env = {"TALLYSTICK_STORE_KEY": (made.other.folder / "master.key").read_text()}
    words = ("restore", made.encrypted, "--store", tmp_path / "store", f"--backup-key={made.keys.setting}")
    assert "TALLYSTICK_STORE_KEY" in cli(*words, code=2)
    cli(*words, env=env)
    cli("verify", "folder", tmp_path / "store", env=env)
    cli("verify", "folder", tmp_path / "store", code=2)
    assert files_with(SECRET, tmp_path) == []


@pytest.mark.slow
def test_a_missing_or_wrong_key_is_no_damage_and_changes_nothing(made, tmp_path):
    restore(made.encrypted, tmp_path / "node", *made.keys.flags)
    (tmp_path / "export").write_bytes(encrypt(b"{}", made.key))
    before = contents(tmp_path)
    for key, code in (
        ((), 2),
        ((f"--encryption-key={made.other.setting}",), 1),
        ((f"--recovery-key={made.other.private}",), 1),
        ((f"--recovery-key={made.keys.public}",), 2),
    ):
        cli("verify", "backup", made.encrypted, *key, code=code)
        cli("verify", "folder", tmp_path / "node", *key, code=code)
        cli("verify", "export", tmp_path / "export", *key, code=code)
        cli("compact-files", "--data-folder", tmp_path / "node", *key, code=code)
        for source in (made.encrypted, tmp_path / "export"):
            cli("keys", "open", source, tmp_path / "opened", *key, code=code)
    for source in (made.encrypted, tmp_path / "node"):
        assert "--backup-key" in restore(source, tmp_path / "new", *made.other.flags, code=1)
        assert "--decrypt" in restore(source, tmp_path / "new", f"--backup-key={made.keys.setting}", code=2)
        restore(source, tmp_path / "new", "--decrypt", code=2)
        restore(source, tmp_path / "new", "--decrypt", *made.keys.flags, code=2)
    assert contents(tmp_path) == before


@pytest.mark.slow
def test_dev_refuses_an_encrypted_backup(made, tmp_path):
    with pytest.raises(CliError, match="would be plain") as refused:
        restore_nodes(made.encrypted, plan(1, tmp_path, 20000), "dev")
    assert "keys open" in refused.value.advice
    assert not contents(tmp_path)


def test_keys_open_makes_a_plain_backup_and_no_file_of_a_damaged_one(made, tmp_path):
    key = f"--encryption-key={made.keys.setting}"
    cli("keys", "open", made.encrypted, tmp_path / "opened.tar", key)
    assert file.read_info(tmp_path / "opened.tar") == INFO
    cli("verify", "backup", tmp_path / "opened.tar")
    cli("keys", "open", made.encrypted, tmp_path / "opened.tar", key, code=1)
    assert "not encrypted" in cli("keys", "open", made.plain, key, code=1)
    (tmp_path / "cut").write_bytes(encrypt(SECRET.encode() * 5000, made.key)[:-1])
    cli("keys", "open", tmp_path / "cut", tmp_path / "part", key, code=5)
    assert files_with(SECRET, tmp_path) == [tmp_path / "opened.tar"]


def test_damage_is_found_without_a_key_and_never_looks_like_a_wrong_one(made, tmp_path):
    whole, damaged = made.encrypted.read_bytes(), tmp_path / "damaged.tar"
    cli("verify", "backup", made.encrypted, "--checksums-only")
    for at in (whole.index(b'"blob": "') + 12, len(whole) // 2):
        damaged.write_bytes(whole[:at] + (b"B" if whole[at : at + 1] == b"A" else b"A") + whole[at + 1 :])
        cli("verify", "backup", damaged, "--checksums-only", code=5)
        cli("verify", "backup", damaged, f"--encryption-key={made.keys.setting}", code=5)


@pytest.mark.parametrize("left_out", [file.DOCUMENTS_NAME, file.ENCRYPTED_SUMS_NAME])
def test_a_backup_that_was_packed_again_without_a_file_is_refused(made, tmp_path, left_out):
    with tarfile.open(made.encrypted) as old:
        kept = {each.name: old.extractfile(each).read() for each in old if each.name not in {left_out, file.SUMS_NAME}}
    kept[file.SUMS_NAME] = "".join(f"{hashlib.sha256(data).hexdigest()}  {n}\n" for n, data in kept.items()).encode()
    with tarfile.open(tmp_path / "packed.tar", "w") as new:
        for name, data in kept.items():
            member = tarfile.TarInfo(name)
            member.size = len(data)
            new.addfile(member, io.BytesIO(data))
    restore(tmp_path / "packed.tar", tmp_path / "node", *made.keys.flags, code=5)
    cli("verify", "backup", tmp_path / "packed.tar", f"--encryption-key={made.keys.setting}", code=5)


def test_a_restore_that_ended_before_the_identity_can_be_repeated(made, tmp_path):
    restore(made.encrypted, tmp_path / "node", *made.keys.flags)
    (tmp_path / "node/identity.json").unlink()
    (tmp_path / "node" / restoring.UNFINISHED_NAME).mkdir()
    restore(made.plain, tmp_path / "node")
    cli("verify", "folder", tmp_path / "node")


@pytest.mark.parametrize(
    ("source", "option", "code"), [("plain", "--require-encryption", 1), ("encrypted", "--check", 5)]
)
def test_backup_keeps_no_file_that_is_plain_against_its_option_or_cut_off(
    made, tmp_path, monkeypatch, source, option, code
):
    async def stream(*_, **__):
        yield getattr(made, source).read_bytes()[:-4096]

    monkeypatch.setattr(backup_command, "stream_backup", stream)
    cli("backup", tmp_path, option, "-e", "127.0.0.1:1", code=code)
    assert not contents(tmp_path)


async def test_an_encrypted_node_sends_no_damaged_rows(made, tmp_path):
    state = tmp_path / "state.db"
    shutil.copy(made.files[file.STATE_NAME], state)

    @asynccontextmanager
    async def copy(_):
        yield SimpleNamespace(path=state)

    config = SimpleNamespace(node_id="a", data_folder=tmp_path, disk_reserve_bytes=0)
    sources = Sources(SimpleNamespace(open=copy), None, None, None, int, made.key)
    backups = Backups(config, SimpleNamespace(files=RealFiles()), AsyncMock(), sources, int)
    with encrypted_databases(tmp_path, DataKeys((made.key,))):
        with closing(SqliteConnection(state, busy_timeout_s=0)) as sql:
            sql.execute("UPDATE meta SET sum = sum + 1")
        with pytest.raises(Corrupt, match="use another node"):
            async with backups.open(1, with_documents=False):
                pass


def test_a_backup_in_a_read_only_folder_is_verified(made, monkeypatch):
    def mkdir(path, *arguments, plain=os.mkdir, **options):  # permissions do not bind root
        if os.path.dirname(path) == str(made.plain.parent):  # noqa: PTH120
            raise OSError(errno.EROFS, "Read-only file system")
        plain(path, *arguments, **options)

    monkeypatch.setattr(os, "mkdir", mkdir)
    assert "at revision" in cli("verify", "backup", made.plain)


def test_a_node_is_told_to_repeat_an_interrupted_restore(tmp_path):
    (tmp_path / "restoring").mkdir()
    (tmp_path / "journal").mkdir()
    with pytest.raises(WrongDataFolderError, match="`tallystick restore` again"):
        open_identity(tmp_path, cluster_id="c", node_id="a")
