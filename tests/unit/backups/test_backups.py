"""Backup files and restores: truncated or altered files are refused, and an interrupted restore can be rerun."""

from __future__ import annotations

import fcntl
import gzip
import json
import os
import random
import shutil
import tarfile
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from tallystick_node.backups import file
from tallystick_node.backups import restore as restoring
from tallystick_node.backups.file import BackupInfo, read_info, unpack, write_backup
from tallystick_node.backups.restore import RestoreId, restore
from tallystick_node.cli import main
from tallystick_node.cli.backup import _partial as open_partial
from tallystick_node.cli.errors import CliError
from tallystick_node.consensus.members import Member, Members, decode_members
from tallystick_node.core.contexts import AllocateWriters, CreateContext, SealContext, WriterIdsResult
from tallystick_node.core.limits import FIRST_WRITER
from tallystick_node.core.state_machine import Command, Outcome
from tallystick_node.storage.errors import (
    BackupDamagedError,
    DatabaseDamagedError,
    DataFolderInUseError,
    StorageError,
    UnknownFormatError,
    WrongDataFolderError,
)
from tallystick_node.storage.files import RealFiles
from tallystick_node.storage.identity import lock_folder, open_identity
from tallystick_node.storage.journal.journal import Journal
from tallystick_node.storage.state.database import Database
from tests.unit.contexts.documents.helpers import Asker
from tests.unit.storage.state.helpers import append, set_op

INFO = BackupInfo("prod", "b", 7, 3, 1_700_000_000_000, "0.1.0", ("a", "b", "c"))
MEMBERS = Members.of([Member("x", "x:1", "x:2"), Member("y", "y:1", "y:2")])
NEW = RestoreId(99)


@pytest.fixture(scope="module")
def backup(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A backup of a few agents and an empty database of documents."""
    folder = tmp_path_factory.mktemp("backup")
    database = Database.open(folder / "state.db")
    old = Members.of([Member("a"), Member("b")], version=2, group=7, effects_id=b"drawn once")
    for index in range(1, 4):
        command = append([set_op("/n", str(index))], agent=f"agent-{index}")
        database.apply([(index, 5, [command], old.encode() if index == 1 else None)])
    database.checkpoint()
    database.close()
    Asker(folder).desk.close()
    path = folder / "prod.tar"
    files = {file.DOCUMENTS_NAME: folder / "contexts.db", file.STATE_NAME: folder / "state.db"}
    path.write_bytes(b"".join(write_backup(INFO, files)))
    return path


def restored(source: Path, folder: Path, restore_id: RestoreId = NEW, *, node_id: str = "x") -> restoring.Restored:
    return restore(source, folder, restore_id, cluster_id="new", node_id=node_id, members=MEMBERS)


def test_a_backup_holds_what_was_written(backup: Path, tmp_path: Path) -> None:
    assert unpack(backup, tmp_path) == read_info(backup) == INFO
    assert (tmp_path / "state.db").read_bytes() == (backup.parent / "state.db").read_bytes()
    with tarfile.open(backup) as archive:
        assert archive.getnames() == ["backup.json", "contexts.db", "state.db", "SHA256SUMS"]


def test_a_compressed_backup_is_read(backup: Path, tmp_path: Path) -> None:
    (tmp_path / "prod.tar.gz").write_bytes(gzip.compress(backup.read_bytes()))
    assert restored(tmp_path / "prod.tar.gz", tmp_path / "x").agents == 3


def test_a_backup_cut_anywhere_is_refused(backup: Path, tmp_path: Path) -> None:
    whole = backup.read_bytes()
    end = whole.rstrip(b"\0")
    cut = tmp_path / "cut.tar"
    for size in [0, 1, 511, 512, 600, 1024, *random.Random(1).sample(range(1024, len(end)), 40), len(end) - 1]:
        cut.write_bytes(whole[:size])
        with pytest.raises(BackupDamagedError):
            restored(cut, tmp_path / "x")
        assert {path.name for path in (tmp_path / "x").iterdir()} <= {"LOCK"} if (tmp_path / "x").exists() else True


def test_a_changed_byte_is_refused(backup: Path, tmp_path: Path) -> None:
    whole = backup.read_bytes()
    with tarfile.open(backup) as archive:
        spans = [(member.offset_data, member.offset_data + member.size) for member in archive]
    for place in [random.Random(seed).randrange(*span) for span in spans for seed in range(10)]:
        changed = bytearray(whole)
        changed[place] ^= 0x20
        (tmp_path / "changed.tar").write_bytes(changed)
        with pytest.raises((BackupDamagedError, UnknownFormatError)):
            unpack(tmp_path / "changed.tar", tmp_path)


def test_files_that_are_no_backup_are_refused(backup: Path, tmp_path: Path) -> None:
    other = tmp_path / "other.tar"
    with tarfile.open(other, "w") as archive:
        archive.add(backup.parent / "state.db", "state.db")
    for source in (backup.parent / "state.db", other):
        with pytest.raises(BackupDamagedError):
            restored(source, tmp_path / "x")
    with pytest.raises(StorageError, match="neither"):
        restored(backup.parent, tmp_path / "x")


def test_a_newer_format_is_refused(backup: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file, "FORMAT", 3)
    newer = b"".join(write_backup(INFO, {file.STATE_NAME: backup.parent / "state.db"}))
    monkeypatch.undo()
    (tmp_path / "newer.tar").write_bytes(newer)
    with pytest.raises(UnknownFormatError, match="format 3"):
        restored(tmp_path / "newer.tar", tmp_path / "x")


def test_rows_that_were_damaged_before_the_backup_are_found(backup: Path, tmp_path: Path) -> None:
    for name in (file.STATE_NAME, file.DOCUMENTS_NAME):
        files = {each: backup.parent / each for each in (file.DOCUMENTS_NAME, file.STATE_NAME)}
        data = bytearray(files[name].read_bytes())
        data[4096 + 8 : 4096 + 24] = os.urandom(16)
        (tmp_path / name).write_bytes(data)
        (tmp_path / "rotten.tar").write_bytes(b"".join(write_backup(INFO, {**files, name: tmp_path / name})))
        with pytest.raises(DatabaseDamagedError):
            restored(tmp_path / "rotten.tar", tmp_path / "x")


def test_nodes_of_one_restore_agree(backup: Path, tmp_path: Path) -> None:
    first = restored(backup, tmp_path / "x")
    second = restored(backup, tmp_path / "y", RestoreId.parse(str(first.id)), node_id="y")
    assert (first, first.id.group, first.old_cluster_id) == (second, 99, "prod")
    found = []
    for name in "xy":
        database = Database.open(tmp_path / name / "state.db")
        journal = Journal.open(RealFiles(), tmp_path / name / "journal")
        assert (journal.base_index, journal.base_term) == (database.applied_index, database.applied_term) == (4, 5)
        found.append((database.digest, database.members, journal.hard_state))
        given = apply_one(database, AllocateWriters(0, "demo", 1, "ann"))
        assert isinstance(given, WriterIdsResult)
        assert given.first > FIRST_WRITER + 2**40  # the old cluster may have handed out those before
        database.close()
        journal.close()
    assert found[0] == found[1]
    members = decode_members(found[0][1] or b"")
    assert (members.all, members.version, members.group) == (MEMBERS.all, 2, 99)
    assert members.effects_id == b"drawn once"
    assert [path.name for path in (tmp_path / "x" / "contexts").iterdir()] == ["contexts.db"]  # its logs get new names
    identities = [json.loads((tmp_path / name / "identity.json").read_text()) for name in "xy"]
    assert identities[0]["data_id"] != identities[1]["data_id"]


def test_a_document_that_was_being_compacted_is_writable_after_a_restore(tmp_path: Path) -> None:
    guid = bytes(16)
    (tmp_path / "old").mkdir()
    with closing(Database.open(tmp_path / "old" / "state.db")) as database:
        commands = [CreateContext(1, "demo", "plan", guid), SealContext(2, guid, 1)]
        database.apply([(1, 1, commands, Members.of([Member("a")]).encode())])
        sealed = database.reads.contexts.context(guid)
        assert sealed is not None and sealed.is_sealed
        database.checkpoint()
    path = tmp_path / "prod.tar"
    path.write_bytes(b"".join(write_backup(INFO, {file.STATE_NAME: tmp_path / "old" / "state.db"})))
    first = restored(path, tmp_path / "x")
    restored(path, tmp_path / "y", first.id, node_id="y")
    digests = []
    for name in ("x", "y"):
        with closing(Database.open(tmp_path / name / "state.db")) as database:
            record = database.reads.contexts.context(guid)
            assert record is not None and not record.is_sealed and record.epoch == sealed.epoch
            digests.append(database.digest)
    assert digests[0] == digests[1]


def test_another_backup_does_not_join_a_restored_cluster(backup: Path, tmp_path: Path) -> None:
    first = restored(backup, tmp_path / "x")
    again = tmp_path / "again.tar"
    again.write_bytes(b"".join(write_backup(INFO, {file.STATE_NAME: tmp_path / "x" / "state.db"})))
    with pytest.raises(WrongDataFolderError, match="another backup"):
        restored(again, tmp_path / "y", RestoreId(98, first.id.digest))
    with pytest.raises(WrongDataFolderError, match="group 99"):
        restored(again, tmp_path / "y")
    alone = Members.of(MEMBERS.all[1:])
    for cluster_id, members in (("other", MEMBERS), ("new", alone)):
        with pytest.raises(WrongDataFolderError, match="the same members and addresses on all nodes"):
            restore(backup, tmp_path / "y", first.id, cluster_id=cluster_id, node_id="y", members=members)
    assert restored(again, tmp_path / "y", RestoreId(100)).position == first.position + 1


@pytest.mark.parametrize("text", ["", "7", "1-00112233", "4294967296-00112233", "7-0011", "7-xyz", "-00112233"])
def test_what_is_no_restore_id_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"restore id|hexadecimal"):
        RestoreId.parse(text)


def test_the_old_cluster_id_is_refused(backup: Path, tmp_path: Path) -> None:
    with pytest.raises(WrongDataFolderError, match="needs another id"):
        restore(backup, tmp_path / "x", NEW, cluster_id="prod", node_id="x", members=MEMBERS)
    assert not (tmp_path / "x").exists()


def test_a_folder_with_data_is_refused_and_left_as_it_is(backup: Path, tmp_path: Path) -> None:
    restored(backup, tmp_path / "x")
    (tmp_path / "y").mkdir()
    (tmp_path / "y" / "notes.txt").write_text("mine")
    for name in "xy":
        before = {path: path.read_bytes() for path in (tmp_path / name).rglob("*") if path.is_file()}
        with pytest.raises(WrongDataFolderError, match="not empty"):
            restored(backup, tmp_path / name)
        after = {path: path.read_bytes() for path in (tmp_path / name).rglob("*") if path.is_file()}
        after.pop(tmp_path / name / "LOCK")
        before.pop(tmp_path / name / "LOCK", None)
        assert after == before


def test_a_folder_in_use_is_refused(backup: Path, tmp_path: Path) -> None:
    with lock_folder(tmp_path / "x"), pytest.raises(DataFolderInUseError):
        restored(backup, tmp_path / "x")


def apply_one(database: Database, command: Command) -> Outcome:
    ((applied,),) = database.apply([(database.applied_index + 1, database.applied_term, [command], None)])
    return applied.outcome


def test_a_file_that_exists_or_is_being_written_is_left_alone(tmp_path: Path) -> None:
    path, partial = tmp_path / "prod.tar", tmp_path / "prod.tar.partial"
    path.write_text("older")
    refused = CliRunner().invoke(main, ["backup", str(path)])
    assert (refused.exit_code, path.read_text()) == (1, "older")
    with partial.open("ab") as other:
        fcntl.flock(other, fcntl.LOCK_EX)
        other.write(b"half")
        other.flush()
        refused = CliRunner().invoke(main, ["backup", str(path), "--overwrite"])
        assert (refused.exit_code, partial.read_bytes()) == (3, b"half")


class Killed(BaseException):
    """The process ends here."""


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("step", ["_prepare", "_begin_journal", "_move", "bind_folder"])
@pytest.mark.parametrize("when", ["before", "after"])
def test_a_restore_killed_at_any_step_is_run_again(
    backup: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str, when: str
) -> None:
    real: Callable[..., object] = getattr(restoring, step)

    def die(*args: object, **named: object) -> None:
        if when == "after":
            real(*args, **named)
        raise Killed

    monkeypatch.setattr(restoring, step, die)
    monkeypatch.setattr(restoring, "_remove_restored", lambda _folder: None)  # a killed process cleans nothing up
    folder = tmp_path / "x"
    with pytest.raises(Killed):
        restored(backup, folder)
    monkeypatch.undo()
    if (step, when) != ("bind_folder", "after"):
        with pytest.raises(WrongDataFolderError, match="restore"):
            open_identity(folder, cluster_id="new", node_id="x")
        restored(backup, folder)
    with open_identity(folder, cluster_id="new", node_id="x") as identity:
        assert identity.node_id == "x"
    assert (folder / "contexts" / "contexts.db").exists()
    database = Database.open(folder / "state.db")
    assert database.reads.agent_count == 3
    database.close()
    shutil.rmtree(folder)


def test_a_backup_that_another_process_finishes_meanwhile_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    partial, finished = tmp_path / "prod.tar.partial", tmp_path / "prod.tar"
    partial.write_text("complete")
    with monkeypatch.context() as patched:
        patched.setattr(fcntl, "flock", lambda _file, _how: partial.rename(finished))
        with pytest.raises(CliError, match="another backup"), open_partial(finished):
            pass
    assert finished.read_text() == "complete"
    with open_partial(finished) as (path, _):
        path.rename(finished)
        partial.write_text("of the next process")
    assert partial.exists()
