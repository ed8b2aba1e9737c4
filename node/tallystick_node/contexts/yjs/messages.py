"""Reads and writes messages of the y-websocket protocol, in lib0's encoding (see PROTOCOL.md of y-protocols).

    message   = 0 sync | 1 awareness | 2 auth | 3 query awareness
    sync      = 0 step 1 (state vector) | 1 step 2 (missing edits) | 2 update
    awareness = count, then for each: client id, clock, JSON text ("null": the client left)

Lengths in a message are checked against its size; invalid data raises `BadMessageError`.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from typing import Final, NamedTuple

from tallystick.errors import Invalid
from tallystick_node.contexts import limits
from tallystick_node.contexts.updates.lib0 import read_number, write_number

_SYNC: Final = 0
_AWARENESS: Final = 1
_QUERY_AWARENESS: Final = 3


class BadMessageError(ValueError):
    """The bytes are not a valid message of the protocol."""


class Kind(enum.Enum):
    """Purpose of a message."""

    STATE_VECTOR = enum.auto()
    UPDATE = enum.auto()
    AWARENESS = enum.auto()
    QUERY_AWARENESS = enum.auto()
    OTHER = enum.auto()


class Message(NamedTuple):
    """Message with its payload: a state vector, an update, or awareness states."""

    kind: Kind
    payload: bytes


class AwarenessState(NamedTuple):
    """Presence of one client. `state` is JSON text, empty if the client left."""

    client: int
    clock: int
    state: bytes


def read_message(data: bytes) -> Message:
    """Parse a message of a client. Kinds that a server can ignore become `OTHER`.

    Raises:
        BadMessageError: the message is incomplete or has trailing data.
    """
    kind, at = _read_uint(data, 0)
    if kind == _QUERY_AWARENESS:
        return Message(Kind.QUERY_AWARENESS, b"")
    if kind == _AWARENESS:
        return Message(Kind.AWARENESS, _read_rest(data, at))
    if kind != _SYNC:
        return Message(Kind.OTHER, b"")
    step, at = _read_uint(data, at)
    if step > 2:
        raise BadMessageError(f"sync step {step}")
    return Message(Kind.STATE_VECTOR if step == 0 else Kind.UPDATE, _read_rest(data, at))


def state_vector_message(state_vector: bytes) -> bytes:
    """Encode sync step 1, which requests the edits that a state vector lacks."""
    return bytes((_SYNC, 0)) + _with_length(state_vector)


def diff_message(update: bytes) -> bytes:
    """Encode sync step 2, which answers step 1 with the missing edits."""
    return bytes((_SYNC, 1)) + _with_length(update)


def update_message(update: bytes) -> bytes:
    """Encode an edit."""
    return bytes((_SYNC, 2)) + _with_length(update)


def awareness_message(states: Iterable[AwarenessState]) -> bytes:
    """Encode presence states. Without states, the message only keeps the connection alive."""
    listed = list(states)
    body = _uint(len(listed)) + b"".join(
        _uint(each.client) + _uint(each.clock) + _with_length(each.state or b"null") for each in listed
    )
    return bytes((_AWARENESS,)) + _with_length(body)


def read_awareness(payload: bytes) -> list[AwarenessState]:
    """Parse the states of an awareness message, without those that are too large.

    Raises:
        BadMessageError: the message is incomplete, or has too many states.
    """
    count, at = _read_uint(payload, 0)
    if count > limits.PRESENCE_STATES:
        raise BadMessageError(f"{count} presence states")
    states = []
    for _ in range(count):
        client, at = _read_uint(payload, at)
        clock, at = _read_uint(payload, at)
        state, at = _read_bytes(payload, at)
        if len(state) <= limits.PRESENCE_BYTES:
            states.append(AwarenessState(client, clock, b"" if state == b"null" else state))
    if at != len(payload):
        raise BadMessageError("more data than announced")
    return states


def _uint(number: int) -> bytes:
    out = bytearray()
    write_number(out, number)
    return bytes(out)


def _with_length(data: bytes) -> bytes:
    return _uint(len(data)) + data


def _read_uint(data: bytes, at: int) -> tuple[int, int]:
    try:
        return read_number(data, at)
    except IndexError, Invalid:
        raise BadMessageError("a number does not end, or is not in its shortest form") from None


def _read_bytes(data: bytes, at: int) -> tuple[bytes, int]:
    size_bytes, at = _read_uint(data, at)
    if at + size_bytes > len(data):
        raise BadMessageError("incomplete")
    return data[at : at + size_bytes], at + size_bytes


def _read_rest(data: bytes, at: int) -> bytes:
    payload, at = _read_bytes(data, at)
    if at != len(data):
        raise BadMessageError("more data than announced")
    return payload
