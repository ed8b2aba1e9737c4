"""`keyring.json`, the wrapped data keys of a data folder.

    {"format": 1, "id": "<32 hex>", "data_keys": [{"id", "made", "proof", "wrapped": [{"by", "blob"}, ...]}, ...]}

Opening it changes nothing. A changed keyring is written before any file that needs the change, and the former one stays
as `keyring.json.old`.
"""

from __future__ import annotations

import contextlib
import json
import secrets
from collections.abc import Sequence
from copy import replace
from datetime import datetime, timedelta
from pathlib import Path
from typing import Final

from msgspec import Struct

from tallystick_node.storage.encryption.data_keys import DataKey, DataKeys, WrappedKey
from tallystick_node.storage.encryption.errors import KeyringMissingError, WrongKeyError
from tallystick_node.storage.encryption.limits import DATA_KEY_AGE_DAYS, DATA_KEYS
from tallystick_node.storage.encryption.master_keys import MasterKey
from tallystick_node.storage.errors import UnknownFormatError
from tallystick_node.storage.files import FileSystem, write_whole

FORMAT_VERSION: Final = 1
KEYRING_NAME: Final = "keyring.json"
OLD_SUFFIX: Final = ".old"


class StoredKeyring(Struct, frozen=True):
    """A keyring as it is in its file."""

    path: Path
    keyring_id: str
    data_keys: tuple[WrappedKey, ...]

    def open(self, masters: Sequence[MasterKey]) -> Keyring:
        """Unwrap and check every data key. Raises `WrongKeyError` or `KeyUnavailableError`."""
        return Keyring(self.keyring_id, DataKeys(tuple(key.open(masters, self.path) for key in self.data_keys)))


class Keyring(Struct, frozen=True):
    """An open keyring. In all methods `masters` is the master key, followed by the recovery key if there is one."""

    keyring_id: str
    data_keys: DataKeys

    @classmethod
    def new(cls, masters: Sequence[MasterKey], now: datetime) -> Keyring:
        """Make a keyring with one data key."""
        return cls(secrets.token_hex(16), DataKeys(())).with_new_key(masters, now)

    def with_new_key(self, masters: Sequence[MasterKey], now: datetime) -> Keyring:
        """Return the keyring with a further data key, which new files get."""
        key = _checked(DataKey.new(masters, now), masters[0])
        return replace(self, data_keys=DataKeys((*self.data_keys.keys, key)))

    def with_newest_only(self) -> Keyring:
        """Return the keyring without its older data keys. No file may need them any more."""
        return replace(self, data_keys=DataKeys((self.data_keys.newest,)))

    def rewrapped(self, masters: Sequence[MasterKey]) -> Keyring:
        """Return the keyring with all data keys wrapped again, by these master keys and no others."""
        keys = (
            replace(key, stored=replace(key.stored, wrapped={master.name: master.wrap(key.key) for master in masters}))
            for key in self.data_keys.keys
        )
        return replace(self, data_keys=DataKeys(tuple(_checked(key, masters[0]) for key in keys)))

    def renewed(self, masters: Sequence[MasterKey], now: datetime) -> Keyring:
        """Return the keyring for a start: rewrapped if a master key has changed, with a new data key if one is due."""
        keyring, keys, names = self, self.data_keys.keys, {master.name for master in masters}
        if any(key.stored.wrapped.keys() != names for key in keys):
            keyring = keyring.rewrapped(masters)
        if now - keys[-1].stored.made > timedelta(days=DATA_KEY_AGE_DAYS) and len(keys) < DATA_KEYS:
            keyring = keyring.with_new_key(masters, now)
        return keyring


def _checked(key: DataKey, master: MasterKey) -> DataKey:
    """Unwrap a key before it is used: a service may allow a node to encrypt, but not to decrypt."""
    if master.unwrap(key.stored.wrapped[master.name]) != key.key:
        raise WrongKeyError(f"{master.name} returned another key than the one that it had wrapped")
    return key


def read_keyring(files: FileSystem, path: Path) -> StoredKeyring | None:
    """Return the keyring in a file, or None if the file doesn't exist.

    Raises:
        KeyringMissingError: the file is damaged.
        UnknownFormatError: a newer version wrote it.
    """
    try:
        stored = json.loads(files.read(path))
        if stored["format"] != FORMAT_VERSION:
            raise UnknownFormatError(
                f"{path} has format {stored['format']!r}, but this version reads only {FORMAT_VERSION}"
            )
        keys = tuple(map(WrappedKey.from_json, stored["data_keys"]))
        keyring_id = str(stored["id"])
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, TypeError) as error:
        raise _damaged(path) from error
    if not 1 <= len(keys) <= DATA_KEYS:
        raise _damaged(path)
    return StoredKeyring(path, keyring_id, keys)


def _damaged(path: Path) -> KeyringMissingError:
    return KeyringMissingError(
        f"{path} is damaged: put a copy of it or {path.name}{OLD_SUFFIX} in its place, or replace this node"
    )


def write_keyring(files: FileSystem, path: Path, keyring: Keyring, *, keep_old: bool = True) -> None:
    """Replace the keyring atomically. Without `keep_old` no former one stays, as after a leaked key."""
    keys = [key.stored.to_json() for key in keyring.data_keys.keys]
    content = json.dumps({"format": FORMAT_VERSION, "id": keyring.keyring_id, "data_keys": keys}, indent=2)
    old = path.with_name(path.name + OLD_SUFFIX)
    with contextlib.suppress(FileNotFoundError):
        if keep_old:
            write_whole(files, old, files.read(path))
        else:
            files.remove(old)
    write_whole(files, path, content.encode() + b"\n")
