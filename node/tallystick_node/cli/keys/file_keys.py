"""Keys for commands that read backups, archives and exports."""

from __future__ import annotations

import os
from collections.abc import Sequence
from io import BufferedReader
from pathlib import Path
from typing import Final

from tallystick_node.storage.encryption.data_keys import DataKey, WrappedKey
from tallystick_node.storage.encryption.encrypted_file import MAGIC, decrypt
from tallystick_node.storage.encryption.master_keys import MasterKey, open_master_key

STORE_KEY_VARIABLE: Final = "TALLYSTICK_STORE_KEY"
_STORE_VARIABLES: Final = (STORE_KEY_VARIABLE, "TALLYSTICK_STORE_OLD_KEY")


def with_store_keys(masters: Sequence[MasterKey]) -> list[MasterKey]:
    """Return these keys, and those that the environment has for stores in folders. Raises `KeyUnavailableError`."""
    return [*masters, *(open_master_key(f"env:{name}") for name in _STORE_VARIABLES if os.environ.get(name))]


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
