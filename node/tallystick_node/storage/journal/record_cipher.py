"""Encrypt the bodies of a segment's records with AES-256-GCM.

    body   nonce 12 | encrypted content | tag 16

Each segment has a key of its own. A body is bound to the segment's header, and to the record's offset and kind.
Nonces are random, because an offset is written again after a full disk or an incomplete write.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from tallystick._keys import NONCE_BYTES, OVERHEAD_BYTES
from tallystick_node.storage.encryption.data_keys import ID_BYTES, FileKey

_PLACE: Final = struct.Struct("<QB")
_NONCES_AT_ONCE: Final = 256
"""`os.urandom` releases the GIL, and the thread that writes would wait for the event loop after each record."""


class RecordCipher:
    """The cipher of one segment. One thread may encrypt while another decrypts.

    Attributes:
        data_key_id: names the data key from which the segment's key is derived.
    """

    def __init__(self, key: FileKey, file_header: bytes) -> None:
        self.data_key_id: Final = key.salt[:ID_BYTES]
        self._aes = AESGCM(key.key)
        self._file_header = file_header
        self._nonces = _random_nonces()

    def encrypt(self, content: bytes, offset: int, kind: int) -> bytes:
        """Return the body of the record at `offset`."""
        nonce = next(self._nonces)
        return nonce + self._aes.encrypt(nonce, content, self._file_header + _PLACE.pack(offset, kind))

    def decrypt(self, body: bytes, offset: int, kind: int) -> bytes | None:
        """Return the content, or None if the body was changed, or written for another place."""
        if len(body) < OVERHEAD_BYTES:
            return None
        bound_to = self._file_header + _PLACE.pack(offset, kind)
        try:
            return self._aes.decrypt(body[:NONCE_BYTES], body[NONCE_BYTES:], bound_to)
        except InvalidTag:
            return None


def _random_nonces() -> Iterator[bytes]:
    while True:
        block = os.urandom(NONCE_BYTES * _NONCES_AT_ONCE)
        for at in range(0, len(block), NONCE_BYTES):
            yield block[at : at + NONCE_BYTES]
