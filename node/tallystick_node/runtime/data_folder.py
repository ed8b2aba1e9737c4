"""Open a node's data folder, and repair it where that is safe.

The parts are opened in this order: keyring, identity and lock, journal, a downloaded copy of the state that is not
installed yet, state. A node with a master key calls `prepare_encryption` first.

- A damaged state is renamed if a peer can send a copy. No acknowledged write is lost, since the journal is valid.
  Damage found while the node runs is handled the same way when the folder is closed.
- A damaged journal is refused: it may hold the only copy of entries that this node acknowledged.
"""

from __future__ import annotations

import contextlib
import logging
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

import orjson
from msgspec import Struct

from tallystick_node.config.key_settings import tls_needed
from tallystick_node.config.values import NodeConfig
from tallystick_node.consensus.members import FIRST_VERSION, Members, decode_members
from tallystick_node.host.interface import Host
from tallystick_node.services.applier import apply_journal
from tallystick_node.storage.disk_failures import diagnose
from tallystick_node.storage.encryption.data_keys import DataKeys
from tallystick_node.storage.encryption.databases import encrypted_databases
from tallystick_node.storage.encryption.folder import (
    JOURNAL_NAME,
    check_plain,
    check_unchanged,
    find_keyring,
    plain_leftovers,
)
from tallystick_node.storage.encryption.keyring import Keyring, StoredKeyring
from tallystick_node.storage.errors import (
    DatabaseDamagedError,
    DiskFailedError,
    DiskFullError,
    StorageError,
    UnknownFormatError,
    UnsuitableLibraryError,
)
from tallystick_node.storage.identity import Identity
from tallystick_node.storage.journal.journal import Journal
from tallystick_node.storage.limits import WAITING_COMMANDS
from tallystick_node.storage.replaced_folder import move_replaced_data, replaced_data_id
from tallystick_node.storage.state.database import Database
from tallystick_node.storage.state.install import STATE_NAME, discard, finish_interrupted_install, move_damaged_state

if TYPE_CHECKING:
    from tallystick_node.storage.encryption.node_keys import NodeKeys

log = logging.getLogger(__name__)

type EncryptionState = Literal["off", "on", "waits_for_disk_space"]

_SQLITE: Final = (3, 37, 0)
"""The first version with STRICT tables."""
_NUMBERS: Final = ([1e16, 1e-5, 1e-7, 0.1, 5e-324], b"[1e+16,0.00001,1e-7,0.1,5e-324]")


class Encryption(Struct, frozen=True):
    """Result of `prepare_encryption`. The default is that of a node without a master key.

    Attributes:
        data_keys: None while the folder is plain.
        stored: the keyring that they are from.
        state: as in the node's status. With "waits_for_disk_space" some files are encrypted, and others plain.
    """

    data_keys: DataKeys | None = None
    stored: StoredKeyring | None = None
    state: EncryptionState = "off"


PLAIN: Final = Encryption()


class DataFolder(NamedTuple):
    """Open parts of a node's data folder."""

    identity: Identity
    journal: Journal
    database: Database
    was_replaced: bool = False
    """The node was replaced since it was set up, so it starts like one that joins."""
    data_keys: DataKeys | None = None
    """None if the folder is plain."""
    encryption: EncryptionState = "off"


def root_cause(error: BaseException) -> BaseException:
    """Return the first error of nested exception groups: the one that cancelled the other tasks."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


@contextlib.contextmanager
def open_data(config: NodeConfig, host: Host, encryption: Encryption = PLAIN) -> Iterator[DataFolder]:
    """Open the data folder and close it on exit.

    Raises:
        StorageError: the folder belongs to another node, is in use, is damaged, or needs a key.
    """
    check_libraries()
    folder = config.data_folder
    if encryption.data_keys is None:
        check_plain(folder)
    with _open_identity(config, host) as identity:
        check_unchanged(folder, encryption.stored)
        with _open_parts(config, host, encryption.data_keys) as (journal, database):
            if encryption.data_keys is not None and config.tls is None and len(_members(database).all) > 1:
                raise tls_needed()  # the members were added after the settings were written
            was_replaced = bool(replaced_data_id(host.files, folder))
            yield DataFolder(identity, journal, database, was_replaced, encryption.data_keys, encryption.state)


@contextlib.contextmanager
def _open_parts(config: NodeConfig, host: Host, data_keys: DataKeys | None) -> Iterator[tuple[Journal, Database]]:
    folder, has_peers = config.data_folder, len(config.members) > 1
    with contextlib.ExitStack() as opened:
        opened.enter_context(encrypted_databases(folder, data_keys))
        journal = Journal.open(
            host.files, folder / JOURNAL_NAME, segment_bytes=config.journal_segment_bytes, data_keys=data_keys
        )
        opened.callback(journal.close)
        _finish_install(folder, journal, has_peers=has_peers)
        opened.push(_diagnose_on_exit(folder, has_peers=has_peers))
        database = _open_database(folder, host, has_peers=has_peers)
        opened.callback(database.close)
        _check_match(folder, journal, database)
        _apply_recorded(journal, database)
        yield journal, database


def prepare_encryption(config: NodeConfig, host: Host, keys: NodeKeys) -> Encryption:
    """Encrypt the data folder, or finish that. Blocks for about 4 s for each 100 MB.

    Raises:
        StorageError: as `open_data`.
    """
    check_libraries()
    folder = config.data_folder
    with _open_identity(config, host):
        keyring = keys.existing()
        if keyring is None:
            _check_tls(config, host)
            keyring = keys.create()
        if (state := _encrypt(config, keyring)) == "waits_for_disk_space":
            why = "the disk has no space for a copy of the largest file: free some, then restart this node"
            log.warning("the data folder is not encrypted yet", extra={"event": "encryption_waits", "why": why})
        for path in plain_leftovers(folder):
            extra = {"event": "plain_data_left", "path": str(path)}
            log.warning("data from before this node was replaced is not encrypted: remove it", extra=extra)
        return Encryption(keyring.data_keys, find_keyring(folder), state)


def _check_tls(config: NodeConfig, host: Host) -> None:
    """Refuse to encrypt a plain folder without TLS if its log has other members than the settings."""
    if any((config.data_folder / name).exists() for name in (JOURNAL_NAME, STATE_NAME)):
        with _open_parts(config, host, None) as (_, database):
            members = _members(database)
        if config.tls is None and len(members.all) > 1:
            raise tls_needed()


def _members(database: Database) -> Members:
    return Members.of((), FIRST_VERSION) if database.members is None else decode_members(database.members)


def _encrypt(config: NodeConfig, keyring: Keyring) -> EncryptionState:
    """Encrypt the files that are plain, as far as the disk has space."""
    from tallystick_node.contexts.documents.open_database import move_damaged_database
    from tallystick_node.storage.encryption.conversion import encrypt_folder, is_converted

    folder = config.data_folder
    if is_converted(folder):
        return "on"

    def rename(error: DatabaseDamagedError) -> None:
        if error.path.name == STATE_NAME:
            _rename_damaged(folder, error)
        elif error.path.parent == folder:
            discard(folder)
        else:
            extra = {
                "event": "contexts_put_aside",
                "why": f"{error}; renamed to {move_damaged_database(error.path.parent)}",
            }
            log.error("renamed the damaged database of contexts", extra=extra)

    log.info("encrypting the data folder; the node does not serve meanwhile", extra={"event": "folder_encrypting"})
    try:
        encrypt_folder(folder, keyring, rename if len(config.members) > 1 else None)
    except DiskFullError:  # a node opens plain files beside encrypted ones
        return "waits_for_disk_space"
    log.info("the data folder is encrypted", extra={"event": "folder_encrypted"})
    return "on"


def _open_identity(config: NodeConfig, host: Host) -> Identity:
    """Open and lock the folder. If this node was replaced, move the old content aside and start an empty folder."""
    folder = config.data_folder
    identity = host.open_identity(folder, cluster_id=config.cluster_id, node_id=config.node_id)
    if identity.data_id != replaced_data_id(host.files, folder):
        return identity
    with identity:
        kept = move_replaced_data(host.files, folder, identity.data_id)
    log.warning(
        "replaced node starts again with an empty data folder", extra={"event": "data_folder_kept", "path": str(kept)}
    )
    return host.open_identity(folder, cluster_id=config.cluster_id, node_id=config.node_id)


def _finish_install(folder: Path, journal: Journal, *, has_peers: bool) -> None:
    """Install a copy of the state that an earlier process downloaded.

    A copy that is damaged or from another program version is discarded if a peer can send a new one.
    """
    try:
        if finish_interrupted_install(folder, journal):
            log.info(
                "installed the copy of the state that was downloaded before the restart",
                extra={"event": "snapshot_installed"},
            )
    except (DatabaseDamagedError, UnknownFormatError) as error:
        if not has_peers:
            raise
        discard(folder)
        log.warning(
            "discarded a damaged or outdated copy of the state", extra={"event": "snapshot_dropped", "why": str(error)}
        )


def _open_database(folder: Path, host: Host, *, has_peers: bool) -> Database:
    try:
        return host.open_database(folder / STATE_NAME)
    except DatabaseDamagedError as error:
        if not has_peers or not isinstance(diagnosed := diagnose(error), DatabaseDamagedError):
            raise  # the exit of `open_data` checks whether the disk failed
        _rename_damaged(folder, diagnosed)
        return host.open_database(folder / STATE_NAME)


def _diagnose_on_exit(folder: Path, *, has_peers: bool) -> Callable[[object, BaseException | None, object], None]:
    """Return an exit callback for `open_data`, to run after the state is closed.

    It checks whether the file is damaged or the disk failed for a time, and raises that error.
    """

    def leave(_kind: object, error: BaseException | None, _trace: object) -> None:
        found = root_cause(error) if error is not None else None
        if not isinstance(found, (DatabaseDamagedError, DiskFailedError)) or found.path.name != STATE_NAME:
            return
        diagnosed = diagnose(found)
        if has_peers and isinstance(diagnosed, DatabaseDamagedError):
            _rename_damaged(folder, diagnosed)
        if diagnosed is not found:
            raise diagnosed from found

    return leave


def _rename_damaged(folder: Path, error: DatabaseDamagedError) -> None:
    damaged = move_damaged_state(folder)
    log.error(
        "renamed the damaged state; downloading a copy from another node",
        extra={"event": "state_put_aside", "path": str(damaged), "why": str(error)},
    )


def _check_match(folder: Path, journal: Journal, database: Database) -> None:
    """Check that the journal reaches the last applied entry.

    A state that ends before the journal's first entry is allowed: the damaged one was renamed, and the node downloads a
    copy before it serves reads.
    """
    if database.applied_index > max(journal.last_index, 0):
        raise StorageError(
            f"{folder}: the state has applied entry {database.applied_index}, but the journal has "
            f"entries {journal.first_index} to {journal.last_index}: a part of the folder is missing or "
            "from another time. Restore the complete folder, or replace this node"
        )


def _apply_recorded(journal: Journal, database: Database) -> None:
    """Apply the entries that an earlier process had applied and not committed to the database (`committing.py`).

    After a power cut, the database may lack many more. They are applied once a leader confirms them.
    """
    entry, applied = database.recorded_entry, database.applied_index
    if entry is None or not journal.base_index <= applied < entry.entry_index <= journal.last_index:
        return
    if entry.entry_index - applied > WAITING_COMMANDS or journal.term_at(entry.entry_index) != entry.term:
        return
    with contextlib.suppress(DiskFullError):  # the node applies them once there is free space
        apply_journal(database, journal, entry.entry_index)


def check_libraries() -> None:
    """Check that SQLite has what the tables need, and that orjson writes numbers as before: states are compared by
    their text.

    Raises:
        UnsuitableLibraryError: another version must be installed.
    """
    if sqlite3.sqlite_version_info < _SQLITE:
        needed = ".".join(map(str, _SQLITE[:2]))
        raise UnsuitableLibraryError(f"Python uses SQLite {sqlite3.sqlite_version}, but {needed} or newer is needed")
    numbers, text = _NUMBERS
    if orjson.dumps(numbers) != text:
        raise UnsuitableLibraryError(
            f"orjson {orjson.__version__} writes numbers in another way than other nodes: install version 3.13.0"
        )
