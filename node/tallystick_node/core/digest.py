"""The running digest over all events, by which replicas are compared.

Digest after a Raft entry = SHA-256(previous digest || index u64 || for each event: position u64 || hash of the event),
integers big-endian. An entry without events does not change it. Replicas at the same index have the same digest.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Final, assert_never

from tallystick_node.core.access import AccessEvent
from tallystick_node.core.branches import BranchDeletedEvent, ForkedEvent
from tallystick_node.core.checkpoint_deletions import CheckpointDeletedEvent
from tallystick_node.core.contexts import ContextEvent, WriterIdsEvent
from tallystick_node.core.hashing import hash_packed, hash_parts, pack_u32, pack_u64
from tallystick_node.core.leases import LeaseEvent
from tallystick_node.core.logs import CheckpointEvent, DeletedEvent, MutationEvent
from tallystick_node.core.payloads import PayloadEvent, PayloadsCollectedEvent
from tallystick_node.core.retention import CompactedEvent, PinnedEvent, RetentionEvent
from tallystick_node.core.schemas import SchemaEvent
from tallystick_node.core.state_machine import Event
from tallystick_node.core.teams import TeamCheckpointDeletedEvent, TeamCheckpointEvent
from tallystick_node.core.types import Applied

START_DIGEST: Final = bytes(32)
"""The digest before the first entry."""


def extend_digest(digest: bytes, index: int, applied: Iterable[Applied]) -> bytes:
    """Return the digest after the Raft entry at `index`."""
    events = [event for each in applied for event in each.events]
    if not events:
        return digest
    parts = [digest, pack_u64(index)]
    for event in events:
        parts += pack_u64(event.position), event.hash if type(event) is MutationEvent else _hash_event(event)
    return hashlib.sha256(b"".join(parts)).digest()


def _hash_event(event: Event) -> bytes:
    match event:
        case MutationEvent():
            return event.hash
        case CheckpointEvent():
            parts = (event.name.encode(), event.metadata, event.pending_calls, event.state_digest, event.hash)
            read = (event.observed,) if event.observed else ()  # older nodes do not hash this field
            return hash_packed(b"checkpoint", event, (pack_u64(event.step), *parts, *read))
        case DeletedEvent():
            return hash_packed(b"deleted", event, ())
        case ForkedEvent():
            return hash_packed(b"forked", event, (event.parent.encode(), event.hash))
        case BranchDeletedEvent():
            return hash_packed(b"branch deleted", event, ())
        case LeaseEvent():
            lease = b"lease" + pack_u32(event.change) + pack_u64(event.epoch) + pack_u64(event.ttl_ms)
            names = (*event.target, event.holder, event.actor)
            return hash_parts(lease + pack_u64(event.time_unix_ms), *(name.encode() for name in names))
        case ContextEvent():
            words = (event.namespace.encode(), event.name.encode(), event.actor.encode(), event.version.encode())
            head = b"context" + pack_u32(event.change) + pack_u64(event.epoch) + pack_u64(event.time_unix_ms)
            return hash_parts(head, *words, event.guid, event.hash)
        case TeamCheckpointEvent():
            head = b"team" + pack_u64(event.agents) + pack_u64(event.time_unix_ms)
            return hash_parts(head, event.namespace.encode(), event.name.encode(), event.actor.encode(), event.hash)
        case TeamCheckpointDeletedEvent():
            head = b"team deleted" + pack_u64(event.taken) + pack_u64(event.time_unix_ms)
            return hash_parts(head, event.namespace.encode(), event.name.encode(), event.actor.encode())
        case SchemaEvent():
            head = b"schema" + pack_u32(event.subject.of) + pack_u64(event.version) + pack_u32(event.compatibility)
            head += pack_u64(event.time_unix_ms)
            return hash_parts(
                head, event.namespace.encode(), event.subject.name.encode(), event.actor.encode(), event.hash
            )
        case WriterIdsEvent():
            head = b"writers" + pack_u64(event.first) + pack_u64(event.count) + pack_u64(event.time_unix_ms)
            return hash_parts(head, event.namespace.encode(), event.actor.encode())
        case PayloadEvent():
            head = b"payload" + pack_u32(event.change) + pack_u64(event.size_bytes) + pack_u64(event.time_unix_ms)
            return hash_parts(head, event.namespace.encode(), event.actor.encode(), event.hash)
        case PayloadsCollectedEvent():
            head = b"collected" + pack_u64(event.payloads) + pack_u64(event.chunks) + pack_u64(event.time_unix_ms)
            return hash_parts(head, event.namespace.encode(), event.actor.encode(), event.hash)
        case CompactedEvent():
            counts = pack_u64(event.mutations) + pack_u64(event.checkpoints)
            return hash_packed(b"compacted", event, (event.hash, event.state_digest, counts))
        case PinnedEvent():
            return hash_packed(b"pinned" if event.is_pinned else b"unpinned", event, (event.name.encode(),))
        case CheckpointDeletedEvent():
            return hash_packed(b"checkpoint deleted", event, (event.name.encode(), pack_u64(event.taken)))
        case RetentionEvent():
            age_s, mutations, size_bytes, archive = event.policy
            head = b"retention" + pack_u64(age_s) + pack_u64(mutations) + pack_u64(size_bytes)
            head += pack_u64(event.time_unix_ms)
            return hash_parts(head, event.namespace.encode(), archive.encode(), event.actor.encode())
        case AccessEvent():
            return hash_parts(b"access" + pack_u64(event.time_unix_ms), event.actor.encode(), event.document)
    assert_never(event)
