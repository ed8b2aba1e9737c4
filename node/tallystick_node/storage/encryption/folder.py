"""The keyring of a data folder: find it, check that it belongs to the folder's files, and open a stopped folder.

Nothing here changes a file. A wrong key makes a database look damaged, so these checks come before any is opened.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path

from tallystick_node.storage.encryption.data_keys import DataKeys
from tallystick_node.storage.encryption.databases import encrypted_databases
from tallystick_node.storage.encryption.errors import KeyringMissingError, NoKeyError
from tallystick_node.storage.encryption.folder_files import key_ids_of_files
from tallystick_node.storage.encryption.keyring import KEYRING_NAME, OLD_SUFFIX, Keyring, StoredKeyring, read_keyring
from tallystick_node.storage.encryption.master_keys import MasterKey
from tallystick_node.storage.errors import DataFolderInUseError
from tallystick_node.storage.files import RealFiles
from tallystick_node.storage.identity import lock_folder, read_identity
from tallystick_node.storage.replaced_folder import KEPT_PREFIX, replaced_data_id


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
