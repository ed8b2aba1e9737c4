"""Queue of Raft messages for one peer, and frames that combine several messages.

- Messages keep their order. While the queue is closed they are dropped, and Raft sends them again later.
- A full queue breaks the link instead of dropping a single message. Its 16 MiB are outdated by then. After a reset, the
  peer does not have to read them, and the leader continues from the peer's actual log.
- A frame has at least one message, each of a known kind, and at most `FRAME_BYTES`. It is checked completely before any
  of its messages is used.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Final

from google.protobuf.message import DecodeError

from tallystick._generated.peer_pb2 import Frame, RaftMessage
from tallystick_node.peers.limits import FRAME_BYTES, JOIN_BYTES, QUEUE_BYTES, QUEUE_MESSAGES

MESSAGES_FIELD_TAG: Final = b"\x0a"
"""Tag of field 1, `Frame.messages`, which is length-delimited."""

_VARINT_BYTES: Final = 4
ENVELOPE_BYTES: Final = len(MESSAGES_FIELD_TAG) + _VARINT_BYTES
"""Largest overhead of a message in a frame. A length of 4 bytes is enough for 256 MiB."""

MESSAGE_BYTES: Final = FRAME_BYTES - ENVELOPE_BYTES
"""Largest message, which fills a frame alone."""


class BadFrameError(Exception):
    """A peer sent an invalid frame."""


class FrameTooLargeError(BadFrameError):
    """A frame is larger than `FRAME_BYTES`."""


def join_messages(messages: Sequence[bytes]) -> bytes:
    """Return a serialized `Frame` of serialized messages.

    Encoded by hand, so that each message is serialized only once.
    """
    parts: list[bytes] = []
    for message in messages:
        parts += (MESSAGES_FIELD_TAG, _varint(len(message)), message)
    return b"".join(parts)


def split_frame(data: bytes) -> Sequence[RaftMessage]:
    """Parse a frame, and return its messages.

    Raises:
        FrameTooLargeError: it is larger than `FRAME_BYTES`.
        BadFrameError: it cannot be parsed, is empty, or has a message of an unknown kind.
    """
    if len(data) > FRAME_BYTES:
        raise FrameTooLargeError(f"a frame has {len(data)} bytes; the maximum is {FRAME_BYTES}")
    try:
        messages = Frame.FromString(data).messages
    except DecodeError as error:
        raise BadFrameError("not a frame") from error
    if not messages:
        raise BadFrameError("a frame without a message")
    if any(message.WhichOneof("body") is None for message in messages):
        raise BadFrameError("a message without a body that this version knows")
    return messages


def _varint(number: int) -> bytes:
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)


class SendQueue:
    """Serialized messages that wait to be sent to one peer.

    Attributes:
        is_open: whether messages are accepted.
    """

    def __init__(self, max_bytes: int = QUEUE_BYTES, max_messages: int = QUEUE_MESSAGES) -> None:
        self._max_bytes = max_bytes
        self._max_messages = max_messages
        self._messages: deque[bytes] = deque()
        self._size_bytes = 0
        self.is_open = False
        self._filled = asyncio.Event()
        self._broken = asyncio.Event()

    @property
    def is_empty(self) -> bool:
        """Whether no message waits."""
        return not self._messages

    def open(self) -> None:
        """Accept messages for a new link."""
        self._broken.clear()
        self.is_open = True

    def close(self) -> None:
        """Drop all messages, and those that follow."""
        self._messages.clear()
        self._size_bytes = 0
        self._filled.clear()
        self.is_open = False

    def put(self, message: bytes) -> bool:
        """Add a serialized message. Return False if it was dropped."""
        if not self.is_open:
            return False
        if len(self._messages) >= self._max_messages or self._size_bytes + len(message) > self._max_bytes:
            self.close()
            self._broken.set()
            return False
        self._messages.append(message)
        self._size_bytes += len(message)
        self._filled.set()
        return True

    async def wait_broken(self) -> None:
        """Return once the queue has overflowed."""
        await self._broken.wait()

    async def take_frame(self) -> tuple[bytes, int]:
        """Wait for messages, and return the next frame with the number of its messages."""
        await self.wait_message()
        return self.take()

    async def wait_message(self) -> None:
        """Return once a message waits."""
        while not self._messages:  # the queue may have been closed since the event was set
            await self._filled.wait()

    def take(self) -> tuple[bytes, int]:
        """Return the next frame with the number of its messages. The queue must not be empty."""
        taken = [self._messages.popleft()]
        self._size_bytes -= len(taken[0])
        left_bytes = JOIN_BYTES - len(taken[0]) - ENVELOPE_BYTES
        while self._messages and len(self._messages[0]) + ENVELOPE_BYTES <= left_bytes:
            message = self._messages.popleft()
            taken.append(message)
            self._size_bytes -= len(message)
            left_bytes -= len(message) + ENVELOPE_BYTES
        if not self._messages:
            self._filled.clear()
        return join_messages(taken), len(taken)
