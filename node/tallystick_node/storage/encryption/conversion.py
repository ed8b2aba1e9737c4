"""Encrypt a data folder, decrypt it, or give all its files a new data key. The folder is locked, and no file is open.

    encrypt: keyring; identity (format 2, converting); files; identity
    decrypt: identity (converting); files; identity (format 1); the keyring is removed
    rotate:  keyring with a further key; files; keyring with that key alone

Each step is on disk before the next. After a crash the keyring opens every file, and the same call finishes the work.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import datetime
from pathlib import Path

from tallystick_node.storage.encryption.data_keys import DataKey, DataKeys
from tallystick_node.storage.encryption.databases import convert_databases
from tallystick_node.storage.encryption.folder import JOURNAL_NAME, key_ids_of_files
from tallystick_node.storage.encryption.keyring import KEYRING_NAME, OLD_SUFFIX, Keyring, write_keyring
from tallystick_node.storage.encryption.limits import DATA_KEYS
from tallystick_node.storage.encryption.master_keys import MasterKey
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.files import RealFiles
from tallystick_node.storage.identity import read_identity, set_keyring
from tallystick_node.storage.journal.conversion import convert_journal

type OnDamage = Callable[[DatabaseDamagedError], None]


def store_keyring(folder: Path, keyring: Keyring) -> None:
    """Write a keyring, and a copy of it as `.old`. The former one would let a former master key open the folder."""
    for keep_old in (False, True):
        write_keyring(RealFiles(), folder / KEYRING_NAME, keyring, keep_old=keep_old)


def has_copy_of_keyring(folder: Path) -> bool:
    """Return whether `.old` equals the keyring. It doesn't after a recovered keyring was copied into the folder."""
    copy = folder / (KEYRING_NAME + OLD_SUFFIX)
    return copy.exists() and copy.read_bytes() == (folder / KEYRING_NAME).read_bytes()


def is_converted(folder: Path) -> bool:
    """Return whether a folder is encrypted completely."""
    identity = read_identity(folder)
    is_marked = identity is not None and bool(identity.keyring_id) and not identity.converting
    return is_marked and None not in key_ids_of_files(folder).values()


def encrypt_folder(folder: Path, keyring: Keyring, on_damage: OnDamage | None = None) -> None:
    """Encrypt the files of a folder that has this keyring. Raises the errors of `convert_databases`."""
    set_keyring(folder, keyring.keyring_id, converting=True)
    _convert_files(folder, keyring.data_keys, keyring.data_keys.newest, on_damage)
    set_keyring(folder, keyring.keyring_id)


def decrypt_folder(folder: Path, keyring: Keyring) -> None:
    """Make a folder plain, and remove its keyring. Raises the errors of `convert_databases`."""
    set_keyring(folder, keyring.keyring_id, converting=True)
    _convert_files(folder, keyring.data_keys, None)
    set_keyring(folder, "")
    for path in (*folder.glob(f"{KEYRING_NAME}*.new"), folder / (KEYRING_NAME + OLD_SUFFIX), folder / KEYRING_NAME):
        path.unlink(missing_ok=True)
    RealFiles().sync_folder(folder)


def rotate_folder(folder: Path, keyring: Keyring, masters: Sequence[MasterKey], now: datetime) -> bytes:
    """Write all files again with a new data key, drop the others, and return its id. Raises as `encrypt_folder`."""
    if len(keyring.data_keys.keys) >= DATA_KEYS:
        keyring = _keep_newest(folder, keyring)
    keyring = keyring.with_new_key(masters, now)
    store_keyring(folder, keyring)
    return _keep_newest(folder, keyring).data_keys.newest.stored.key_id


def _keep_newest(folder: Path, keyring: Keyring) -> Keyring:
    encrypt_folder(folder, keyring)
    store_keyring(folder, keyring.with_newest_only())
    return keyring.with_newest_only()


def _convert_files(folder: Path, keys: DataKeys, target: DataKey | None, on_damage: OnDamage | None = None) -> None:
    convert_journal(RealFiles(), folder / JOURNAL_NAME, keys, target=target)
    convert_databases(folder, keys, target=target, on_damage=on_damage)
