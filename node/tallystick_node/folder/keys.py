"""The keys of a folder's node, which its client sends through a pipe."""

from __future__ import annotations

import errno
from pathlib import Path

from tallystick._common.encryption.store_keys import StoreKeys
from tallystick._connection.folder.files import DATA_NAME
from tallystick_node.storage.encryption.conversion import decrypt_folder
from tallystick_node.storage.encryption.errors import NoKeyError, WrongKeyError
from tallystick_node.storage.encryption.folder import check_unchanged, find_keyring, open_keyring
from tallystick_node.storage.encryption.master_keys import LocalKey
from tallystick_node.storage.encryption.node_keys import MasterKeys
from tallystick_node.storage.encryption.recovery_key import read_public_half
from tallystick_node.storage.identity import lock_folder, read_identity


def check_keys(folder: Path, keys: StoreKeys) -> None:
    """Raise `Denied` if the store is encrypted and no key opens it, or an error of `find_keyring`. Changes nothing."""
    stored = find_keyring(folder / DATA_NAME)
    try:
        if stored is not None:
            stored.open([LocalKey(key) for key in keys.opening])
    except NoKeyError, WrongKeyError:
        raise keys.refusal(folder) from None


def master_keys(keys: StoreKeys) -> MasterKeys | None:
    """Return the keys that encrypt the data folder; None if it is to be plain. Raises `KeyUnavailableError`."""
    if keys.key is None:
        return None
    recovery = None if keys.recovery is None else read_public_half(keys.recovery)
    return MasterKeys(LocalKey(keys.key), recovery, None if keys.old is None else LocalKey(keys.old))


def decrypt_if_asked(data: Path, keys: StoreKeys) -> None:
    """Make the data folder plain if only its old key is given. Raises `StorageError`."""
    opened = open_keyring(data, [LocalKey(keys.old)]) if keys.key is None and keys.old is not None else None
    if opened is not None:
        with lock_folder(data):
            check_unchanged(data, opened[0])
            decrypt_folder(data, opened[1])


def check_encrypted(data: Path) -> None:
    """Raise OSError if files are still plain. The node of a cluster runs on then, but here no operator would see it."""
    identity = read_identity(data)
    if identity is None or not identity.keyring_id or identity.converting:
        raise OSError(errno.ENOSPC, "the disk has no space to encrypt the store: it needs a copy of the largest file")
