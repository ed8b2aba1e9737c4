"""The hash chain of each log.

Hash of a mutation = SHA-256(previous mutation's hash (empty for seq 1) || seq u64 || time_ms u64 || length of actor u32
|| actor || serialized mutation), integers big-endian.
"""

from __future__ import annotations

import hashlib
import struct
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import AgentEvent

NO_HASH: Final = b""
"""The hash at seq 0."""

_pack_mutation: Final = struct.Struct(">QQI").pack
pack_u64: Final = struct.Struct(">Q").pack
pack_u32: Final = struct.Struct(">I").pack


def hash_mutation(previous: bytes, seq: int, time_unix_ms: int, actor: bytes, raw: bytes) -> bytes:
    """Return the hash of a mutation, 32 bytes. `actor` is in UTF-8."""
    head = _pack_mutation(seq, time_unix_ms, len(actor))
    return hashlib.sha256(b"".join((previous, head, actor, raw))).digest()


def hash_parts(head: bytes, *parts: bytes) -> bytes:
    """Return the SHA-256 of `head` and of the parts, each preceded by its length."""
    running = hashlib.sha256(head)
    for part in parts:
        running.update(pack_u32(len(part)) + part)
    return running.digest()


def hash_log_event(kind: bytes, event: AgentEvent, parts: tuple[bytes, ...]) -> bytes:
    """Return the hash of the fields that all events of logs have, and of `parts`."""
    names = tuple(name.encode() for name in (*event.target, event.actor))
    return hash_parts(kind + _pack_mutation(event.seq, event.time_unix_ms, 0), *names, *parts)
