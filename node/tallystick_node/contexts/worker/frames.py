"""Frames between a node and its document worker: four bytes of length, big-endian, and a message."""

from __future__ import annotations

import json
import struct
from typing import Final

from google.protobuf.message import Message
from google.protobuf.wrappers_pb2 import BytesValue

from tallystick_node.contexts.worker.limits import FRAME_BYTES
from tallystick_node.storage.encryption.data_keys import DataKey, DataKeys, WrappedKey

DISK_FAILED: Final = 74
"""Exit code after an error of the disk or the system (EX_IOERR)."""
READY_ID: Final = 0
"""Id of the first response, sent without a request: the worker is ready, or cannot start."""

_LENGTH: Final = struct.Struct(">I")
_COMPACT_BYTES: Final = 256 * 1024


class FrameTooLargeError(ValueError):
    """A frame exceeds `FRAME_BYTES`: the other process does not follow the protocol."""


def encode(message: Message) -> bytes:
    """Return the frame of a message.

    Raises:
        FrameTooLarge: the message exceeds `FRAME_BYTES`.
    """
    data = message.SerializeToString()
    if len(data) > FRAME_BYTES:
        raise FrameTooLargeError(f"a message of {len(data)} bytes")
    return _LENGTH.pack(len(data)) + data


class Frames:
    """Splits a stream of bytes into frames."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._at = 0

    @property
    def buffered_bytes(self) -> int:
        """Return the number of received bytes that were not taken yet."""
        return len(self._buffer) - self._at

    def feed(self, data: bytes | memoryview) -> None:
        """Add received bytes."""
        if self._at and (self._at == len(self._buffer) or self._at >= _COMPACT_BYTES):
            del self._buffer[: self._at]
            self._at = 0
        self._buffer += data

    @property
    def has_next(self) -> bool:
        """Whether a complete message was received.

        Raises:
            FrameTooLarge: the next message exceeds `FRAME_BYTES`.
        """
        size_bytes = self._next_bytes()
        return size_bytes is not None and self.buffered_bytes >= _LENGTH.size + size_bytes

    def take(self) -> bytes | None:
        """Return the next message as bytes, or None if it is incomplete.

        Raises:
            FrameTooLarge: it exceeds `FRAME_BYTES`.
        """
        size_bytes = self._next_bytes()
        if size_bytes is None or self.buffered_bytes < _LENGTH.size + size_bytes:
            return None
        begin = self._at + _LENGTH.size
        self._at = begin + size_bytes
        with memoryview(self._buffer) as view:
            return bytes(view[begin : self._at])

    def _next_bytes(self) -> int | None:
        if self.buffered_bytes < _LENGTH.size:
            return None
        (size_bytes,) = _LENGTH.unpack_from(self._buffer, self._at)
        if size_bytes > FRAME_BYTES:
            raise FrameTooLargeError(f"a frame of {size_bytes} bytes")
        return int(size_bytes)


# The data keys of an encrypted node, as the first frame to its worker. Other users can read flags, and the environment
# is passed on to further programs and written to crash reports.


def keys_message(data_keys: DataKeys) -> BytesValue:
    """Return the message with the keys."""
    keys = [{"key": key.key.hex(), "stored": key.stored.to_json()} for key in data_keys.keys]
    return BytesValue(value=json.dumps(keys).encode())


def read_keys(frame: bytes) -> DataKeys:
    """Return the keys of that message."""
    keys = json.loads(BytesValue.FromString(frame).value)
    return DataKeys(tuple(DataKey(bytes.fromhex(key["key"]), WrappedKey.from_json(key["stored"])) for key in keys))
