"""Restores a backup, or the data folder of a stopped node, into a new data folder of a new cluster.

    restoring/       files are created and verified here, then moved
    state.db, contexts/, journal/, keyring.json
    identity.json    written last: `serve` refuses a folder without it, and a restore can be repeated there

- All nodes of a restored cluster must have the same state, members and log index. The random part of these comes from
  one `RestoreId`.
- The old cluster continued after the backup, and clients remember that. So the new cluster never reuses an id:
  revisions have another group, writer ids of documents start far higher, and update logs have new names.
- Epochs of leases and claims are fencing tokens, so they must also grow. They continue from the time of the restore in
  microseconds. No epoch grows as fast as that, so this is also beyond those of an earlier restore of the same backup.
- The databases keep the keys of the source while they are prepared, and are then converted from key to key.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import json
import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from copy import replace
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tallystick_node.backups import file
from tallystick_node.backups.access import KeptAccess, RestoredAccess, restored_document
from tallystick_node.backups.keys import RestoreKeys, restore_keys
from tallystick_node.consensus.entries import UnreadableEntryError
from tallystick_node.consensus.members import EFFECTS_ID_BYTES, FIRST_GROUP, Members, decode_members
from tallystick_node.contexts.documents.database_copy import check_copy
from tallystick_node.contexts.documents.lost_database import check_not_lost
from tallystick_node.contexts.documents.sql_schema import FILE_NAME as DOCUMENTS_NAME
from tallystick_node.contexts.documents.sql_schema import FOLDER_NAME as DOCUMENTS_FOLDER
from tallystick_node.core.access import SetAccess
from tallystick_node.core.contexts import AllocateWriters, StartEpoch, WriterIdsResult
from tallystick_node.encoding.errors import WireError
from tallystick_node.services.applier import apply_journal
from tallystick_node.storage.encryption.conversion import store_keyring
from tallystick_node.storage.encryption.data_keys import DataKeys
from tallystick_node.storage.encryption.databases import convert_database, database_key, encrypted_databases
from tallystick_node.storage.encryption.keyring import KEYRING_NAME, OLD_SUFFIX
from tallystick_node.storage.errors import DataFolderInUseError, StorageError, WrongDataFolderError
from tallystick_node.storage.files import RealFiles
from tallystick_node.storage.identity import (
    IDENTITY_NAME,
    LOCK_NAME,
    REFUSED_PIN_NAME,
    RESTORING_NAME,
    bind_folder,
    lock_folder,
)
from tallystick_node.storage.journal.conversion import convert_journal
from tallystick_node.storage.journal.journal import Journal
from tallystick_node.storage.quarantine import check_not_quarantined
from tallystick_node.storage.replaced_folder import is_of_audit
from tallystick_node.storage.sqlite import SqliteConnection
from tallystick_node.storage.state.database import Database
from tallystick_node.storage.state.install import NEXT_NAME, STATE_NAME, finish_interrupted_install
from tallystick_node.storage.state.leases import highest_epoch, save_epoch_floor
from tallystick_node.storage.state.sql_schema import open_sql
from tallystick_node.storage.state.verify import verify
from tallystick_node.storage.state.workflows import pause_workflows
from tallystick_node.versions import NEWEST_VERSION

JOURNAL_NAME: Final = "journal"
UNFINISHED_NAME: Final = RESTORING_NAME
NAMESPACE: Final = "default"
ACTOR: Final = "restore"

_MADE_FILES: Final = (STATE_NAME, KEYRING_NAME, KEYRING_NAME + OLD_SUFFIX, f"{IDENTITY_NAME}.new")
_MADE_FOLDERS: Final = (JOURNAL_NAME, DOCUMENTS_FOLDER, UNFINISHED_NAME)
_NOT_DATA: Final = frozenset({LOCK_NAME, REFUSED_PIN_NAME, "lost+found"})
_DIGEST_BYTES: Final = 4
_TIME_BYTES: Final = 6
_LAST_UNIX_MS: Final = 2**52 // 1000
"""A later time counts as this one, in the year 2112, so that epochs stay below 2**53."""
_EPOCHS_BEYOND: Final = 10**7
"""Least distance from the epochs in the backup, in case the clock is behind."""
_WRITERS_BEYOND: Final = 2**41
_DOCUMENTS_PAGE: Final = 500
_WRITERS_PER_GROUP: Final = 256
"""Distance between the writer ids of clusters restored from the same backup."""

_DATABASE_SUFFIXES: Final = ("", "-wal")


def writers_between(group: int) -> int:
    """Return how many writer ids a restored cluster skips. The old one may have allocated them after the backup."""
    return _WRITERS_BEYOND + group * _WRITERS_PER_GROUP


@dataclass(frozen=True, slots=True)
class RestoreId:
    """Id that the nodes of one restored cluster share, written as `GROUP-HEX`. The hex digits have digest and time.

    Attributes:
        group: group of the cluster's revisions, from 2 to 2**32 - 1.
        digest: digest of the restored state, the members, the cluster id and the access rules, which must be equal on
            all nodes. Empty means that it is not checked.
        time_unix_ms: when the first node was restored. It is 0 if an older version did that, which raised no epochs.
    """

    group: int
    digest: bytes = b""
    time_unix_ms: int = 0

    def __str__(self) -> str:
        return f"{self.group}-{self.digest.hex()}{self.time_bytes.hex()}"

    @property
    def time_bytes(self) -> bytes:
        """The time as it is in the text form; empty if there is none."""
        return self.time_unix_ms.to_bytes(_TIME_BYTES) if self.time_unix_ms else b""

    @classmethod
    def parse(cls, text: str) -> RestoreId:
        """Parse the text form of an id. Raises ValueError."""
        group, _, digest = text.partition("-")
        if not (group.isascii() and group.isdecimal()) or not FIRST_GROUP < int(group) < 2**32:
            raise ValueError(f"{text!r} is not a restore id; use the one printed by the restore of the first node")
        found = bytes.fromhex(digest)
        if len(found) not in (_DIGEST_BYTES, _DIGEST_BYTES + _TIME_BYTES):
            raise ValueError(f"{text!r} is an incomplete restore id; copy all of it")
        return cls(int(group), found[:_DIGEST_BYTES], int.from_bytes(found[_DIGEST_BYTES:]))


@dataclass(frozen=True, slots=True)
class Restored:
    """Result of a restore. The node can now be started.

    Attributes:
        id: id for restoring the other nodes.
        position: global position of the newest event.
        old_cluster_id: cluster of the backup, or empty if unknown.
        has_documents: whether the backup contained documents.
        access: None if it contained no access rules.
        holds_runs: whether runs and schedules don't start until they are resumed.
    """

    id: RestoreId
    position: int
    agents: int
    old_cluster_id: str
    has_documents: bool
    access: RestoredAccess | None = None
    holds_runs: bool = False


def restore(
    source: Path,
    folder: Path,
    restore_id: RestoreId,
    *,
    cluster_id: str,
    node_id: str,
    members: Members,
    kept: KeptAccess = KeptAccess.WITHOUT_TOKENS,
    admins: Sequence[str] | None = None,
    keys: RestoreKeys | None = None,
) -> Restored:
    """Make `folder` the data folder of a node with all data of `source`.

    Args:
        source: a backup file, or the data folder of a stopped node.
        members: members of the restored cluster. Their version and group are ignored.
        kept: the part of the access rules that it gets.
        admins: as for `restored_document`.
        keys: without them, source and folder are plain.

    Raises:
        WrongDataFolderError: `folder` contains data, the source has the same cluster id, or it does not match
            `restore_id`.
        DataFolderInUseError: a node is running on the folder or on the source.
        BackupDamagedError, DatabaseDamagedError, JournalDamagedError: the source is damaged; nothing was restored.
        WouldDecryptError: the source is encrypted, and `keys` is missing.
        OSError: the disk is full.
    """
    old_cluster_id = _cluster_of(source) if source.is_dir() else file.read_info(source).cluster_id
    if old_cluster_id == cluster_id:
        raise WrongDataFolderError(
            f"the backup is of cluster {cluster_id}: a restored cluster needs another id, or nodes of "
            f"the old one could join it. Set cluster_id to {cluster_id}-2, for example"
        )
    keys = keys or restore_keys(source)
    with lock_folder(folder):
        _clear(folder)
        making = folder / UNFINISHED_NAME
        making.mkdir(mode=0o700)
        finished = False
        try:
            with encrypted_databases(making, keys.source):
                _copy_source(source, making, keys.source)
                restored = _prepare(source, making, restore_id, cluster_id, members, kept, admins)
            _convert(making, keys)
            _move(making, folder)
            keyring_id = "" if keys.target is None else keys.target.keyring_id
            bind_folder(folder, cluster_id=cluster_id, node_id=node_id, keyring_id=keyring_id)
            finished = True
        finally:
            if not finished and not (folder / IDENTITY_NAME).exists():
                _remove_restored(folder)
        making.rmdir()
    return replace(restored, old_cluster_id=old_cluster_id)


def check(source: Path, folder: Path, data_keys: DataKeys | None = None) -> file.BackupInfo:
    """Verify a backup file completely. It is extracted into `folder`, which must be empty. Raises as `restore`."""
    info = file.unpack(source, folder, None if data_keys is None else data_keys.newest)
    with encrypted_databases(folder, data_keys):
        _verify(folder)
    return info


def write_plain(source: Path, folder: Path, data_keys: DataKeys) -> Iterator[bytes]:
    """Verify an encrypted backup in an empty folder, and return the parts of a plain one. Raises as `restore`."""
    info = check(source, folder, data_keys)
    _convert_databases(folder, data_keys, None)
    return file.write_backup(info, {path.name: path for path in _databases(folder)})


def _copy_source(source: Path, making: Path, data_keys: DataKeys | None) -> None:
    if source.is_dir():
        _copy_data_folder(source, making, data_keys)
    else:
        file.unpack(source, making, None if data_keys is None else data_keys.newest)


def _convert(making: Path, keys: RestoreKeys) -> None:
    """Give the prepared files the keys of the new folder. The journal has no entries yet."""
    target = None if keys.target is None else keys.target.data_keys
    if keys.source is not None or target is not None:
        _convert_databases(making, keys.source, target)
    if keys.target is not None:
        convert_journal(RealFiles(), making / JOURNAL_NAME, None, target=keys.target.data_keys.newest)
        store_keyring(making, keys.target)


def _convert_databases(folder: Path, source: DataKeys | None, target: DataKeys | None) -> None:
    for path in _databases(folder):
        with encrypted_databases(folder, source):
            key = database_key(path)
        convert_database(path, key, None if target is None else target.newest.file_key("database"))


def _databases(folder: Path) -> list[Path]:
    return [folder / name for name in (file.DOCUMENTS_NAME, file.STATE_NAME) if (folder / name).exists()]


def _clear(folder: Path) -> None:
    """Remove what an interrupted restore left, and refuse a folder with other data."""
    names = {path.name for path in folder.iterdir() if not is_of_audit(path.name)} - _NOT_DATA
    if UNFINISHED_NAME in names and IDENTITY_NAME not in names and names <= {*_MADE_FILES, *_MADE_FOLDERS}:
        _remove_restored(folder)
    elif names:
        raise WrongDataFolderError(f"{folder} is not empty, it contains {sorted(names)[0]}: restore into a new folder")


def _remove_restored(folder: Path) -> None:
    """Remove restored files. The folder that marks an unfinished restore is removed last."""
    for name in _MADE_FILES:
        (folder / name).unlink(missing_ok=True)
    for name in _MADE_FOLDERS:
        with suppress(FileNotFoundError):
            shutil.rmtree(folder / name)


def _prepare(
    source: Path,
    making: Path,
    restore_id: RestoreId,
    cluster_id: str,
    members: Members,
    kept: KeptAccess,
    admins: Sequence[str] | None,
) -> Restored:
    """Verify the copied data, and make it the state of a new cluster."""
    has_documents = _verify(making)
    if restore_id.time_unix_ms:
        _raise_epochs(making / STATE_NAME, restore_id.time_unix_ms)
    with closing(open_sql(making / STATE_NAME, busy_timeout_s=0)) as sql:
        pause_workflows(sql)
    with closing(Database.open(making / STATE_NAME, checked_bytes=0)) as database:
        old = decode_members(database.members) if database.members is not None else Members.of(())
        if restore_id.group == old.group:
            raise WrongDataFolderError(f"the cluster of {source} has the group {old.group}: omit --restore-id")
        stored = _new_members(members, old, restore_id).encode()
        rules = database.reads.access.current()
        document, access = restored_document(rules.document, kept, admins)
        changes = [] if document == rules.document else [SetAccess(rules.time_unix_ms, document, rules.position, ACTOR)]
        shared = database.digest + stored + cluster_id.encode() + document + restore_id.time_bytes
        digest = hashlib.sha256(shared).digest()[:_DIGEST_BYTES]
        if restore_id.digest not in (b"", digest):
            raise WrongDataFolderError(
                f"the first node was restored from another backup than {source}, or with another version, cluster id "
                "or other members: give the same members and addresses on all nodes"
                + (
                    ", and --keep-tokens on all or none"
                    if access is not None
                    else ", and the same TLS and access_admins"
                )
            )
        index, term = database.applied_index + 1, max(database.applied_term, 1)
        writers = AllocateWriters(0, NAMESPACE, writers_between(restore_id.group), ACTOR)
        ((applied, *_),) = database.apply([(index, term, [writers, *_unseal_commands(database), *changes], stored)])
        if not isinstance(applied.outcome, WriterIdsResult):
            raise StorageError(f"{source} was restored too many times: {applied.outcome}")
        database.checkpoint()
        position, agents = database.position, database.reads.agent_count
        holds_runs = database.reads.workflows.is_paused
    _begin_journal(making / JOURNAL_NAME, index, term)
    return Restored(replace(restore_id, digest=digest), position, agents, "", has_documents, access, holds_runs)


def _raise_epochs(path: Path, time_unix_ms: int) -> None:
    with closing(open_sql(path, busy_timeout_s=0)) as sql:
        save_epoch_floor(sql, max(min(time_unix_ms, _LAST_UNIX_MS) * 1000, highest_epoch(sql) + _EPOCHS_BEYOND))


def _new_members(members: Members, old: Members, restore_id: RestoreId) -> Members:
    """Return the members of the new cluster. Its version keeps out older nodes, which would give out lower epochs."""
    if not restore_id.time_unix_ms:
        return members.numbered(old.version, restore_id.group, old.effects_id)
    drawn = hashlib.sha256(f"effects {restore_id.group} {restore_id.time_unix_ms}".encode()).digest()
    version = max(old.version, NEWEST_VERSION)
    return members.numbered(version, restore_id.group, old.effects_id or drawn[:EFFECTS_ID_BYTES])


def _unseal_commands(database: Database) -> Iterator[StartEpoch]:
    """Yield commands that make each read-only document writable: no node of the new cluster is compacting it."""
    after_guid = b""
    while True:
        page = database.reads.contexts.documents(after_guid, _DOCUMENTS_PAGE)
        for record in page.items:
            if record.is_sealed:
                yield StartEpoch(0, record.guid, record.epoch + 1, record.seal, actor=ACTOR)
        if not page.more:
            return
        after_guid = page.items[-1].guid


def _verify(folder: Path) -> bool:
    """Verify all stored data; return whether there are documents."""
    has_documents = (folder / file.DOCUMENTS_NAME).exists()
    if has_documents:
        check_copy(folder / file.DOCUMENTS_NAME)
    with closing(open_sql(folder / STATE_NAME, busy_timeout_s=0)) as sql:  # also upgrades the format
        verify(sql)
    return has_documents


def _begin_journal(folder: Path, index: int, term: int) -> None:
    """Create a journal whose next entry follows the state."""
    folder.mkdir(mode=0o700)
    with closing(Journal.open(RealFiles(), folder)) as journal:
        journal.set_hard_state(term, None)
        journal.restart_at(index, term)
        while (flush := journal.take_flush()) is not None:
            journal.write_flush(flush)
            journal.finish_flush(flush)


def _move(making: Path, folder: Path) -> None:
    files = RealFiles()
    documents = making / file.DOCUMENTS_NAME
    if documents.exists():
        (making / DOCUMENTS_FOLDER).mkdir(mode=0o700)
        documents.rename(making / DOCUMENTS_FOLDER / file.DOCUMENTS_NAME)
    for path in filter(Path.is_file, making.rglob("*")):
        with closing(files.open_append(path)) as opened:
            opened.fdatasync()
    for path in sorted(making.iterdir()):
        if path.is_dir():
            files.sync_folder(path)
        path.rename(folder / path.name)
    files.sync_folder(folder)


def _cluster_of(source: Path) -> str:
    """Return the cluster id of a node's data folder, or an empty string if the folder does not contain it.

    Raises:
        StorageError: it is not a data folder.
    """
    if not (source / JOURNAL_NAME).is_dir():
        raise StorageError(f"{source} is neither a backup nor the data folder of a node")
    try:
        found: object = json.loads((source / IDENTITY_NAME).read_bytes())
    except FileNotFoundError, ValueError:
        return ""
    return str(found.get("cluster_id", "")) if isinstance(found, dict) else ""


def _copy_data_folder(source: Path, folder: Path, data_keys: DataKeys | None) -> None:
    """Copy state, journal and documents of a stopped node into an empty folder, and apply the journal to the state.

    - The source is only read. Its lock is held meanwhile, so that the node cannot start.
    - All journal entries are applied, because some of the last ones may have been acknowledged.

    `folder` then has `state.db` and, if there are documents, `contexts.db`. They keep the source's `data_keys`, for
    which the caller opens `encrypted_databases`.

    Raises:
        DataFolderInUseError: the node is running.
        QuarantinedError: the folder was closed because its state differed from that of the other nodes.
        StorageError: the folder is damaged or incomplete, or waits for a copy of the state from another node.
    """
    check_not_quarantined(source)
    check_not_lost(source / DOCUMENTS_FOLDER)
    with _lock_source(source):
        shutil.copytree(source / JOURNAL_NAME, folder / JOURNAL_NAME)
        for name in (STATE_NAME, NEXT_NAME):
            _copy_database(source / name, folder / name)
        _copy_database(source / DOCUMENTS_FOLDER / DOCUMENTS_NAME, folder / DOCUMENTS_NAME)
    if (folder / DOCUMENTS_NAME).exists():
        with closing(SqliteConnection(folder / DOCUMENTS_NAME, busy_timeout_s=0)) as sql:
            sql.rows("PRAGMA wal_checkpoint(TRUNCATE)")  # move the write-ahead log into the file
    with closing(Journal.open(RealFiles(), folder / JOURNAL_NAME, data_keys=data_keys)) as journal:
        finish_interrupted_install(folder, journal)
        with closing(Database.open(folder / STATE_NAME)) as database:
            _apply_journal(source, journal, database)
            database.checkpoint()
    shutil.rmtree(folder / JOURNAL_NAME)


def _copy_database(source: Path, target: Path) -> None:
    for part in _DATABASE_SUFFIXES:
        with contextlib.suppress(FileNotFoundError):
            shutil.copyfile(f"{source}{part}", f"{target}{part}")


@contextlib.contextmanager
def _lock_source(source: Path) -> Iterator[None]:
    """Hold the lock of a folder, which may be read-only."""
    try:
        lock_fd = os.open(source / LOCK_NAME, os.O_RDONLY)
    except FileNotFoundError:  # a copy without the lock file
        yield
        return
    try:
        fcntl.flock(lock_fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
        yield
    except BlockingIOError:
        message = f"the node of {source} is running: stop it, or make a backup of it with `tallystick backup`"
        raise DataFolderInUseError(message) from None
    finally:
        os.close(lock_fd)


def _apply_journal(source: Path, journal: Journal, database: Database) -> None:
    if not journal.base_index <= database.applied_index <= journal.last_index:
        raise StorageError(
            f"{source}: the state has applied entry {database.applied_index}, but the journal has "
            f"entries {journal.first_index} to {journal.last_index}: use the folder of another node"
        )
    try:
        apply_journal(database, journal, journal.last_index)
    except (UnreadableEntryError, WireError) as error:
        raise StorageError(f"{source}: {error}") from error
