"""Keys for commands that read backups, archives and exports."""

from __future__ import annotations

import os
from collections.abc import Sequence
from io import BufferedReader
from pathlib import Path

from tallystick._encryption.keys import parse_key
from tallystick._encryption.store_keys import KEY_VARIABLE, OLD_KEY_VARIABLE, PLAIN
from tallystick_node.storage.encryption.data_keys import DataKey, WrappedKey
from tallystick_node.storage.encryption.encrypted_file import MAGIC, decrypt
from tallystick_node.storage.encryption.errors import KeyUnavailableError
from tallystick_node.storage.encryption.master_keys import LocalKey, MasterKey


def store_key(variable: str = KEY_VARIABLE) -> list[MasterKey]:
    """Return the key that a variable has for stores in folders, if any. Raises `KeyUnavailableError`."""
    given = os.environ.get(variable)
    if given is None or given == PLAIN or (not given and variable != KEY_VARIABLE):
        return []
    try:
        return [LocalKey(parse_key(given))]
    except ValueError as error:
        raise KeyUnavailableError(f"{variable}: {error}") from None


def with_store_keys(masters: Sequence[MasterKey]) -> list[MasterKey]:
    """Return these keys, and those that the environment has for stores in folders. Raises `KeyUnavailableError`."""
    return [*masters, *store_key(), *store_key(OLD_KEY_VARIABLE)]


def is_encrypted_file(path: Path) -> bool:
    """Return whether a file begins like an encrypted one."""
    with path.open("rb") as file:
        return file.read(len(MAGIC)) == MAGIC


class FileKeys:
    """Opens encrypted files. Each data key is unwrapped once, since that may be a call to a key service."""

    def __init__(self, masters: Sequence[MasterKey]) -> None:
        self.masters = with_store_keys(masters)
        self._opened: dict[bytes, DataKey] = {}

    def decrypt(self, file: BufferedReader, path: Path) -> BufferedReader:
        """Return the content of an open file. Raises as `encrypted_file.decrypt`."""

        def open_key(wrapped: WrappedKey) -> DataKey:
            if wrapped.key_id not in self._opened:
                self._opened[wrapped.key_id] = wrapped.open(self.masters, path)
            return self._opened[wrapped.key_id]

        return decrypt(file, open_key, path)
