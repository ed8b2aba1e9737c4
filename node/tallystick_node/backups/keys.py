"""The keys of a restore. They are opened before any file is written, so that a wrong one changes nothing."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from tallystick_node.backups import file
from tallystick_node.storage.encryption.data_keys import DataKeys
from tallystick_node.storage.encryption.database_keys import check_sqlcipher
from tallystick_node.storage.encryption.errors import NoKeyError, WrongKeyError
from tallystick_node.storage.encryption.folder import check_files, find_keyring
from tallystick_node.storage.encryption.keyring import KEYRING_NAME, Keyring, StoredKeyring, read_keyring
from tallystick_node.storage.encryption.master_keys import MasterKey
from tallystick_node.storage.errors import IdentityDamagedError
from tallystick_node.storage.files import RealFiles


class WouldDecryptError(NoKeyError):
    """The source is encrypted, the target would be plain, and nobody asked for that."""


@dataclass(frozen=True, slots=True)
class RestoreKeys:
    """The open keys of the source, and the keyring for one new folder. None means plain."""

    source: DataKeys | None
    target: Keyring | None


def restore_keys(
    source: Path, opening: Sequence[MasterKey] = (), wrapping: Sequence[MasterKey] = (), *, decrypt: bool = False
) -> RestoreKeys:
    """Open the keys for the restore of a backup or a data folder.

    Args:
        opening: keys that may open the source.
        wrapping: master key and recovery key of the new folder; none for a plain one.
        decrypt: allow a plain folder to be made of an encrypted source.

    Raises:
        KeysError: a key is missing, wrong or unavailable.
        StorageError: the source is damaged, or sqlcipher3 is not installed.
    """
    is_encrypted = _is_encrypted(source)
    if is_encrypted and not wrapping and not decrypt:
        raise WouldDecryptError(f"{source} is encrypted, but the restored data would be plain")
    if is_encrypted or wrapping:
        check_sqlcipher()
    data_keys = source_keys(source, opening) if is_encrypted else None
    return RestoreKeys(data_keys, Keyring.new(wrapping, datetime.now(UTC)) if wrapping else None)


def source_keys(source: Path, masters: Sequence[MasterKey]) -> DataKeys | None:
    """Return the data keys of a backup or a data folder, or None if it is plain. Raises as `restore_keys`."""
    if source.is_dir():
        stored = _keyring(source)
        if stored is None:
            return None
        data_keys = stored.open(masters).data_keys
        check_files(source, stored)
        return data_keys
    wrapped = file.read_info(source).data_key
    if wrapped is None:
        return None
    try:
        return DataKeys((wrapped.open(masters, source),))
    except WrongKeyError:
        file.unpack(source, None)  # a damaged data key looks like another one
        raise


def _is_encrypted(source: Path) -> bool:
    return (_keyring(source) if source.is_dir() else file.read_info(source).data_key) is not None


def _keyring(folder: Path) -> StoredKeyring | None:
    try:
        return find_keyring(folder)
    except IdentityDamagedError:  # a restore needs no identity
        return read_keyring(RealFiles(), folder / KEYRING_NAME)
