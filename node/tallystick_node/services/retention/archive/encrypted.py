"""The archive of an encrypted node. Each file is encrypted by itself, and its name ends with `.enc`.

The other name matters while only some nodes are encrypted: a plain leader never replaces an encrypted file, and a plain
copy of a payload doesn't count as an encrypted one. Readers need it too, since a plain payload may have any bytes.
"""

from __future__ import annotations

import asyncio
from typing import Final

from tallystick_node.services.retention.archive.base import Archive
from tallystick_node.storage.encryption.data_keys import DataKey
from tallystick_node.storage.encryption.encrypted_file import encrypt

ENCRYPTED_SUFFIX: Final = ".enc"


class EncryptedArchive:
    """Encrypts files before another archive gets them. A repeated `put` stores other bytes with the same content."""

    def __init__(self, archive: Archive, data_key: DataKey) -> None:
        self._archive = archive
        self._data_key = data_key

    async def put(self, name: str, data: bytes) -> str:
        """Store a file, and return its location."""
        return await self._archive.put(name + ENCRYPTED_SUFFIX, await asyncio.to_thread(encrypt, data, self._data_key))

    async def has(self, name: str) -> bool:
        """Return whether an encrypted file is stored durably, with the key of any node."""
        return await self._archive.has(name + ENCRYPTED_SUFFIX)
