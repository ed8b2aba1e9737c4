"""Encode and decode the records of the journal.

    header   body length u32 | kind u8 | flags u8 | zero u16 | bytes since the start of the flush u32 | header CRC u32
    body     padded with zeros to a multiple of 8; in an encrypted segment as in `RecordCipher`
    trailer  body CRC u32 | END u32

docs/architecture.md describes the whole format.

- Numbers are little-endian. Records start at a multiple of 8 bytes.
- Every byte is covered by a CRC-32 (zlib) or has one valid value. Both CRCs are seeded with the segment's key and the
  record's offset, so a record that was copied into a payload is not mistaken for a record.
- The CRCs cover the encrypted body, so incomplete writes are recognized in the same way in all segments.
- Any change of these bytes needs a new format version of the segment.
"""

from __future__ import annotations

import enum
import os
import struct
import zlib
from collections.abc import Iterator
from typing import Final

from msgspec import Struct

from tallystick._common.encryption.keys import NONCE_BYTES, OVERHEAD_BYTES
from tallystick_node.storage.encryption.data_keys import ID_BYTES, FileKey

HEADER: Final = struct.Struct("<IBBHII")
TRAILER: Final = struct.Struct("<II")
ALIGNMENT: Final = 8
END: Final = 0xA5C35A3C
"""End of every record. None of its bytes is zero, so a sector that was never written does not look like it."""
MAX_DATA_BYTES: Final = 256 * 1024 * 1024
"""Maximum size of the data of one entry."""

_HEADER_BEFORE_CRC: Final = HEADER.size - 4
_HAS_ZEROS: Final = 1
_ZEROS: Final = bytes(64)
"""A body without 64 zeros in a row has several other bytes in each sector, so a few changed bytes cannot make a sector
look like one that was never written. Shorter runs of zeros are in every entry, for example in its numbers of 8 bytes.
"""
_PAIR: Final = struct.Struct("<QQ")
_VOTE: Final = struct.Struct("<QB")
_VOTED: Final = 1
_NOT_VOTED: Final = 2  # not 0, so that common records have no eight zeros in a row

_PLACE: Final = struct.Struct("<QB")
_NONCES_AT_ONCE: Final = 256
"""`os.urandom` releases the GIL, and the thread that writes would wait for the event loop after each record."""


class Kind(enum.IntEnum):
    """Kind of a record. None is 0, so zeros are never a record."""

    ENTRY = 1
    HARD_STATE = 2
    BASE = 3
    RESTART = 4


class Entry(Struct, frozen=True, gc=False):
    """An entry of the Raft log."""

    index: int
    term: int
    data: bytes


class HardState(Struct, frozen=True):
    """Term and vote of a node, which Raft requires to be durable."""

    term: int
    voted_for: str | None


class BaseRecord(Struct, frozen=True):
    """The entry before the first one of a segment. It replaces all entries after it in older segments."""

    index: int
    term: int


class ResetRecord(Struct, frozen=True):
    """The entry after which a new journal starts. All older segments are void."""

    index: int
    term: int


type Record = Entry | HardState | BaseRecord | ResetRecord


class Header(Struct, frozen=True):
    """The header of a record, after its CRC was checked."""

    length: int
    kind: int
    has_zeros: bool
    flush_start: int

    @property
    def size_bytes(self) -> int:
        """Size of the whole record."""
        return HEADER.size + _padded_length(self.length) + TRAILER.size


class BadRecordError(ValueError):
    """The bytes are not a valid record; the message has the reason."""


def _padded_length(length: int) -> int:
    return -(-length // ALIGNMENT) * ALIGNMENT


def _seed(key: int, offset: int) -> int:
    return zlib.crc32(offset.to_bytes(8, "little"), key)


def _body_of(record: Record) -> tuple[Kind, bytes]:
    match record:
        case Entry():
            return Kind.ENTRY, _PAIR.pack(record.index, record.term) + record.data
        case BaseRecord():
            return Kind.BASE, _PAIR.pack(record.index, record.term)
        case ResetRecord():
            return Kind.RESTART, _PAIR.pack(record.index, record.term)
        case HardState():
            if record.voted_for is None:
                return Kind.HARD_STATE, _VOTE.pack(record.term, _NOT_VOTED)
            return Kind.HARD_STATE, _VOTE.pack(record.term, _VOTED) + record.voted_for.encode()


def encode(record: Record, *, key: int, offset: int, flush_start: int, cipher: RecordCipher | None = None) -> bytes:
    """Return the bytes of a record, for `offset` in the segment with `key`, in a flush that starts at `flush_start`."""
    kind, body = _body_of(record)
    if cipher is not None:
        body = cipher.encrypt(body, offset, kind)
    seed = _seed(key, offset)
    length = len(body)
    body += bytes(_padded_length(length) - length)
    flags = _HAS_ZEROS if _ZEROS in body else 0
    header = HEADER.pack(length, kind, flags, 0, offset - flush_start, 0)[:_HEADER_BEFORE_CRC]
    header_crc = zlib.crc32(header, seed).to_bytes(4, "little")
    return b"".join((header, header_crc, body, TRAILER.pack(zlib.crc32(body, seed), END)))


def decode_header(buffer: bytes, at: int, *, key: int, offset: int) -> Header | None:
    """Return the header at index `at` of the buffer, `offset` in its file, or None if it is incomplete or damaged."""
    if len(buffer) - at < HEADER.size:
        return None
    length: int
    kind: int
    flags: int
    back: int
    crc: int
    length, kind, flags, _, back, crc = HEADER.unpack_from(buffer, at)
    if crc != zlib.crc32(buffer[at : at + _HEADER_BEFORE_CRC], _seed(key, offset)):
        return None
    return Header(length, kind, bool(flags & _HAS_ZEROS), offset - back)


def decode(
    buffer: bytes, at: int, *, key: int, offset: int, cipher: RecordCipher | None = None
) -> tuple[Header, Record]:
    """Return the record at index `at` of the buffer, `offset` in its file.

    Raises:
        BadRecord: it is incomplete or damaged.
    """
    header = decode_header(buffer, at, key=key, offset=offset)
    if header is None:
        raise BadRecordError("its header is incomplete or damaged")
    body_at = at + HEADER.size
    trailer_at = at + header.size_bytes - TRAILER.size
    if trailer_at + TRAILER.size > len(buffer):
        raise BadRecordError("the record continues past the end")
    body = buffer[body_at:trailer_at]
    crc: int
    end: int
    crc, end = TRAILER.unpack_from(buffer, trailer_at)
    if crc != zlib.crc32(body, _seed(key, offset)):
        raise BadRecordError("the CRC does not match the body")
    if end != END:
        raise BadRecordError("the record has an invalid end")
    if cipher is None:
        return header, _record_of(header.kind, body[: header.length])
    content = cipher.decrypt(body[: header.length], offset, header.kind)
    if content is None:
        raise BadRecordError("the record was changed or moved after it was encrypted")
    return header, _record_of(header.kind, content)


def _record_of(kind: int, body: bytes) -> Record:
    index: int
    term: int
    voted: int
    try:
        match kind:
            case Kind.ENTRY:
                index, term = _PAIR.unpack_from(body)
                return Entry(index, term, body[_PAIR.size :])
            case Kind.BASE:
                index, term = _PAIR.unpack(body)
                return BaseRecord(index, term)
            case Kind.RESTART:
                index, term = _PAIR.unpack(body)
                return ResetRecord(index, term)
            case Kind.HARD_STATE:
                term, voted = _VOTE.unpack_from(body)
                return HardState(term, body[_VOTE.size :].decode() if voted == _VOTED else None)
    except (struct.error, UnicodeDecodeError) as error:
        raise BadRecordError(f"the content does not fit record kind {kind}: {error}") from error
    raise BadRecordError(f"unknown kind {kind}")


class RecordCipher:
    """The cipher of one segment. One thread may encrypt while another decrypts.

        body   nonce 12 | encrypted content | tag 16

    Each segment has a key of its own. A body is bound to the segment's header, and to the record's offset and kind.
    Nonces are random, because an offset is written again after a full disk or an incomplete write.

    Attributes:
        data_key_id: names the data key from which the segment's key is derived.
    """

    def __init__(self, key: FileKey, file_header: bytes) -> None:
        from cryptography.exceptions import InvalidTag  # It takes a while to import, and plain journals don't need it.
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        self.data_key_id: Final = key.salt[:ID_BYTES]
        self._aes, self._invalid_tag = AESGCM(key.key), InvalidTag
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
        except self._invalid_tag:
            return None


def _random_nonces() -> Iterator[bytes]:
    while True:
        block = os.urandom(NONCE_BYTES * _NONCES_AT_ONCE)
        for at in range(0, len(block), NONCE_BYTES):
            yield block[at : at + NONCE_BYTES]
