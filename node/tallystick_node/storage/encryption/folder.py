"""The keys of a data folder: find its keyring, check that it belongs to the files, and report which key each file has.

Nothing here changes a file. A wrong key makes a database look damaged, so these checks come before any is opened.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Final

from tallystick._common.encryption.sqlcipher import PLAIN_START
from tallystick_node.storage.encryption.data_keys import ID_BYTES, SALT_BYTES, DataKeys
from tallystick_node.storage.encryption.databases import DATABASE_NAMES, KEPT_PATTERNS, encrypted_databases
from tallystick_node.storage.encryption.encrypted_file import MAGIC
from tallystick_node.storage.encryption.errors import KeyringMissingError, NoKeyError
from tallystick_node.storage.encryption.keyring import KEYRING_NAME, OLD_SUFFIX, Keyring, StoredKeyring, read_keyring
from tallystick_node.storage.encryption.master_keys import MasterKey
from tallystick_node.storage.errors import DataFolderInUseError
from tallystick_node.storage.files import RealFiles
from tallystick_node.storage.identity import lock_folder, read_identity
from tallystick_node.storage.journal.segment import PREFIX, UNFINISHED, peek_file_header
from tallystick_node.storage.replaced_folder import KEPT_PREFIX, replaced_data_id

JOURNAL_NAME: Final = "journal"


def find_keyring(folder: Path) -> StoredKeyring | None:
    """Return the keyring of a folder, or None if the folder is plain or new. Takes no lock.

    Raises:
        KeyringMissingError: it is missing, damaged, or that of another folder.
        IdentityDamagedError, UnknownFormatError: identity.json or the keyring cannot be read.
    """
    files, identity = RealFiles(), read_identity(folder)
    stored = read_keyring(files, folder / KEYRING_NAME)
    if identity is None or not identity.keyring_id:
        return stored  # the keyring is written before the identity names it, and removed after
    if stored is None and identity.data_id == replaced_data_id(files, folder):  # a crash interrupted the move
        stored = read_keyring(files, folder / f"{KEPT_PREFIX}{identity.data_id}" / KEYRING_NAME)
    advice = f"Put the folder's own keyring there (a copy, or {KEYRING_NAME}{OLD_SUFFIX}), or replace this node"
    if stored is None:
        raise KeyringMissingError(f"{folder} is encrypted, but {KEYRING_NAME} is missing. {advice}")
    if stored.keyring_id != identity.keyring_id:
        raise KeyringMissingError(
            f"{stored.path} belongs to another folder: its id is {stored.keyring_id}, but this folder needs "
            f"{identity.keyring_id}. {advice}"
        )
    return stored


def check_plain(folder: Path) -> None:
    """Raise `NoKeyError` if a folder is encrypted, or an error of `find_keyring`."""
    stored = find_keyring(folder)
    if stored is not None:
        needed = next(iter(stored.data_keys[-1].wrapped), "")
        raise NoKeyError(
            f"{folder} is encrypted, but no key is given: set encryption_key (--encryption-key) to the master key "
            f"{needed}. With that key, `tallystick keys plain` decrypts the folder"
        )


def check_files(folder: Path, stored: StoredKeyring | None) -> None:
    """Raise `KeyringMissingError` if a file needs a data key that the keyring lacks. No database may be open."""
    known = {None, *(key.key_id for key in stored.data_keys)} if stored is not None else {None}
    for path, key_id in key_ids_of_files(folder).items():
        if key_id is not None and key_id not in known:
            raise KeyringMissingError(
                f"{path} needs the data key {key_id.hex()}, which is not in {folder / KEYRING_NAME}: the file or the "
                "keyring is from another folder or time, or the file's first bytes are damaged. Restore the complete "
                "folder, or replace this node"
            )


def check_unchanged(folder: Path, stored: StoredKeyring | None) -> None:
    """Check in a locked folder that the keyring is still the one that was read before. Raises `StorageError`."""
    if find_keyring(folder) != stored:
        raise DataFolderInUseError(f"another process has just changed the keyring of {folder}: try again")


def open_keyring(folder: Path, masters: Sequence[MasterKey]) -> tuple[StoredKeyring, Keyring] | None:
    """Return the keyring of a folder as it is stored, and open; None if the folder is plain. Takes no lock.

    Raises:
        KeysError: no key fits, or as `find_keyring` and `check_files`.
    """
    if not masters:
        check_plain(folder)
    stored = find_keyring(folder)
    if stored is None:
        return None
    keyring = stored.open(masters)
    check_files(folder, stored)
    return stored, keyring


@contextlib.contextmanager
def open_stopped_folder(folder: Path, masters: Sequence[MasterKey], *, lock: bool = True) -> Iterator[DataKeys | None]:
    """Lock the folder of a stopped node, and open its databases with their keys during a block.

    Yields the data keys, or None for a plain folder, for which `masters` are ignored.

    Args:
        masters: keys that may open the keyring: master keys, or the private half of the recovery key.
        lock: False if the block takes the lock itself.

    Raises:
        KeysError: as `open_keyring`. No file has changed.
        DataFolderInUseError: a node is running on the folder.
    """
    stored, keyring = open_keyring(folder, masters) or (None, None)
    data_keys = None if keyring is None else keyring.data_keys
    with lock_folder(folder) if lock else contextlib.nullcontext(), encrypted_databases(folder, data_keys):
        check_unchanged(folder, stored)
        yield data_keys


def key_ids_of_files(folder: Path) -> dict[Path, bytes | None]:
    """Return the id of the data key of each database and journal segment; None for a plain one.

    This process must have none of the databases open, since closing a file releases its locks.
    """
    found: dict[Path, bytes | None] = {}
    for path in (folder / name for name in DATABASE_NAMES):
        salt = _start(path, SALT_BYTES)
        if len(salt) == SALT_BYTES and any(salt):
            found[path] = None if salt == PLAIN_START else salt[:ID_BYTES]
    for path in sorted(folder.glob(f"{JOURNAL_NAME}/{PREFIX}*")):
        with contextlib.suppress(FileNotFoundError):  # a running node has removed it
            header = None if path.name.endswith(UNFINISHED) else peek_file_header(RealFiles(), path)
            if header is not None:
                found[path] = header.data_key_id
    return found


def _start(path: Path, size_bytes: int) -> bytes:
    try:
        with path.open("rb") as file:
            return file.read(size_bytes)
    except FileNotFoundError:
        return b""


def plain_kept_files(folder: Path, key_ids: Collection[bytes]) -> list[Path]:
    """Return the damaged databases and quarantined updates that are not encrypted."""
    kept = (path for pattern in KEPT_PATTERNS for path in folder.glob(pattern))
    files = (path for path in kept if path.is_file() and not path.name.endswith(("-wal", "-shm")))
    return [path for path in files if _start(path, ID_BYTES) not in {b"", MAGIC, *key_ids}]


def replaced_folders(folder: Path) -> list[Path]:
    """Return the folders with content from before the node was replaced. Each has its own keyring, or is plain."""
    return sorted(filter(Path.is_dir, folder.glob(f"{KEPT_PREFIX}*")))


def plain_leftovers(folder: Path) -> list[Path]:
    """Return the replaced folders that are not encrypted. The node never reads them, and doesn't convert them."""
    return [
        kept
        for kept in replaced_folders(folder)
        if not (kept / KEYRING_NAME).exists() or None in key_ids_of_files(kept).values()
    ]
