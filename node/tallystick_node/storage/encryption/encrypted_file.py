"""Files that the master key or the recovery key opens without a keyring: backups, archives, exports. Format 1:

    magic "TLYCRYPT" | format u32 | header length u32 | header CRC u32
    header   JSON: {"salt": "<32 hex>", "data_key": <as in the keyring>}
    pieces   nonce 12 | 64 KiB of content, less in the last piece | tag 16

Each piece is bound to the header, to its number, and to whether it is the last. So pieces cannot be
changed, moved or left out unnoticed. Numbers are little-endian.
"""

from __future__ import annotations

import hashlib
import io
import itertools
import json
import struct
import zlib
from collections.abc import Callable, Iterator
from typing import IO, TYPE_CHECKING, Final

from tallystick._common.encryption.keys import OVERHEAD_BYTES, Cipher
from tallystick_node.storage.encryption.data_keys import DataKey, WrappedKey
from tallystick_node.storage.encryption.limits import KEY_FILE_BYTES
from tallystick_node.storage.errors import StorageError, UnknownFormatError

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

MAGIC: Final = b"TLYCRYPT"
FORMAT_VERSION: Final = 1
PIECE_BYTES: Final = 64 * 1024

_START: Final = struct.Struct("<8sIII")
_PLACE: Final = struct.Struct("<Q?")


class EncryptedFileDamagedError(StorageError):
    """The key is right, but the file was changed or cut off."""

    def __init__(self, where: object, problem: str) -> None:
        super().__init__(f"{where} is damaged: {problem}")


class Encryptor:
    """Encrypts one file. Its bytes are the results of `update`, in order, followed by that of `finish`."""

    def __init__(self, data_key: DataKey) -> None:
        key = data_key.file_key("file")
        header = json.dumps({"salt": key.salt.hex(), "data_key": data_key.stored.to_json()}).encode()
        self._unsent = _START.pack(MAGIC, FORMAT_VERSION, len(header), zlib.crc32(header)) + header
        self._digest = hashlib.sha256(self._unsent).digest()
        self._cipher = Cipher(key.key)
        self._numbers = itertools.count()
        self._rest = b""

    def update(self, data: bytes) -> bytes:
        """Take more content, and return the bytes that are ready."""
        data = self._rest + data
        whole = len(data) - len(data) % PIECE_BYTES
        self._rest = data[whole:]
        return b"".join(self._piece(data[at : at + PIECE_BYTES]) for at in range(0, whole, PIECE_BYTES))

    def finish(self) -> bytes:
        """Return the end of the file."""
        return self._piece(self._rest)

    def _piece(self, content: bytes) -> bytes:
        start, self._unsent = self._unsent, b""
        place = _PLACE.pack(next(self._numbers), len(content) < PIECE_BYTES)
        return start + self._cipher.encrypt(content, self._digest + place)


def encrypt(data: bytes, data_key: DataKey) -> bytes:
    """Return a whole file."""
    encryptor = Encryptor(data_key)
    return encryptor.update(data) + encryptor.finish()


def decrypt(source: IO[bytes], open_key: Callable[[WrappedKey], DataKey], where: object) -> io.BufferedReader:
    """Return the content of a file as a stream, which yields only checked bytes. `where` names it in messages.

    Raises:
        EncryptedFileDamagedError: here, or when the damaged piece is read.
        UnknownFormatError: a newer version wrote it.
        KeysError: from `open_key`.
    """
    start = _read(source, _START.size)
    if len(start) < _START.size or not start.startswith(MAGIC):
        raise EncryptedFileDamagedError(where, "it doesn't begin like an encrypted file")
    _, version, length, crc = _START.unpack(start)
    if version != FORMAT_VERSION:
        raise UnknownFormatError(f"{where} has encryption format {version}, but this version reads only 1")
    header = _read(source, min(length, KEY_FILE_BYTES))
    if len(header) != length or zlib.crc32(header) != crc:
        raise EncryptedFileDamagedError(where, "its header doesn't match its checksum")
    try:
        stored = json.loads(header)
        salt, wrapped = bytes.fromhex(stored["salt"]), WrappedKey.from_json(stored["data_key"])
    except (ValueError, KeyError, TypeError) as error:
        raise EncryptedFileDamagedError(where, "its header is incomplete") from error
    cipher = Cipher(open_key(wrapped).file_key("file", salt).key)
    return io.BufferedReader(_Stream(_pieces(source, cipher, hashlib.sha256(start + header).digest(), where)))


def _pieces(source: IO[bytes], cipher: Cipher, digest: bytes, where: object) -> Iterator[bytes]:
    for number in itertools.count():
        piece = _read(source, PIECE_BYTES + OVERHEAD_BYTES)
        is_last = len(piece) < PIECE_BYTES + OVERHEAD_BYTES
        content = cipher.decrypt(piece, digest + _PLACE.pack(number, is_last))
        if content is None:
            raise EncryptedFileDamagedError(where, f"it was changed or cut off after {number * PIECE_BYTES} bytes")
        yield content
        if is_last:
            return


def _read(source: IO[bytes], size_bytes: int) -> bytes:
    """Read this many bytes unless the source ends before: pipes and downloads return less."""
    data = source.read(size_bytes)
    while len(data) < size_bytes and (more := source.read(size_bytes - len(data))):
        data += more
    return data


class _Stream(io.RawIOBase):
    def __init__(self, pieces: Iterator[bytes]) -> None:
        self._pieces = pieces
        self._rest = memoryview(b"")
        self._damage: EncryptedFileDamagedError | None = None

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer) -> int:
        if self._damage is not None:  # a generator that has raised looks like the end of the file
            raise self._damage
        try:
            self._rest = self._rest or memoryview(next(self._pieces, b""))
        except EncryptedFileDamagedError as error:
            self._damage = error
            raise
        target = memoryview(buffer)
        count = min(len(target), len(self._rest))
        target[:count], self._rest = self._rest[:count], self._rest[count:]
        return count
