"""Commands, events, results and tables of payloads; their manifests; and the references to payloads in JSON texts.

A manifest lists the chunks of a payload in order, 36 bytes each: SHA-256 (32 bytes) and size (4 bytes, big-endian). The
id of a payload is a hash of its manifest.

A JSON text refers to a payload by an object `{"$payload": "<64 hex digits>", ...}` at any depth. The object must be
complete in one value: one that several operations build up in a state is not a reference.
"""

from __future__ import annotations

import enum
import hashlib
import re
import struct
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol, TypeAlias

from tallystick_node.core.json_values import JsonValue, load_json


@dataclass(frozen=True, slots=True)
class PutChunks:
    """Store chunks. Those that the namespace already has are only marked as recently used."""

    time_unix_ms: int
    namespace: str
    chunks: tuple[bytes, ...]
    actor: str = ""


@dataclass(frozen=True, slots=True)
class PutPayload:
    """Create a payload from stored chunks, or mark an existing one as recently used."""

    time_unix_ms: int
    namespace: str
    manifest: bytes
    actor: str = ""


@dataclass(frozen=True, slots=True)
class CollectPayloads:
    """Remove payloads without references, then chunks without payloads, that were last used before `before_unix_ms`.

    At most `limit` of each are removed, the least recently used first.
    """

    time_unix_ms: int
    namespace: str
    before_unix_ms: int
    limit: int


PayloadCommand: TypeAlias = PutChunks | PutPayload | CollectPayloads
"""Commands on payloads. A retry is recognized by its content."""


class PayloadRecord(NamedTuple):
    """A payload without its manifest.

    Attributes:
        position: where it was first stored; its key in the tables.
        id: hash of its manifest, 32 bytes.
        chunks: number of entries in its manifest.
        references: number of places in logs that refer to it.
        touched_unix_ms: when it was last stored or lost a reference.
    """

    position: int
    namespace: str
    id: bytes
    size_bytes: int
    chunks: int
    references: int
    created_unix_ms: int
    touched_unix_ms: int
    actor: str


class ChunkRecord(NamedTuple):
    """A chunk without its content. `holders`: payloads that use it; `touched_unix_ms`: when it was last stored."""

    number: int
    namespace: str
    hash: bytes
    size_bytes: int
    holders: int
    touched_unix_ms: int


class PayloadUsage(NamedTuple):
    """Storage that the payloads of a namespace use: chunks and manifests."""

    namespace: str
    stored_bytes: int = 0


class PayloadChange(enum.IntEnum):
    """Kinds of stored data. The numbers are part of the stored format."""

    CHUNKS_PUT = 1
    PAYLOAD_PUT = 2


class PayloadEvent(NamedTuple):
    """Chunks or a payload were stored. Watchers do not get this event.

    `hash` is the payload's id, or the SHA-256 of the hashes of the chunks.
    """

    position: int
    change: PayloadChange
    namespace: str
    hash: bytes
    chunks: int
    size_bytes: int
    time_unix_ms: int
    actor: str


class PayloadsCollectedEvent(NamedTuple):
    """Unused payloads and chunks were removed. Watchers do not get this event.

    `hash` is the SHA-256 of their ids and hashes.
    """

    position: int
    namespace: str
    hash: bytes
    payloads: int
    chunks: int
    time_unix_ms: int
    actor: str = ""


@dataclass(frozen=True, slots=True)
class ChunksResult:
    """The chunks are stored; `stored` of them are new."""

    position: int
    stored: int
    replayed: bool = False


@dataclass(frozen=True, slots=True)
class PayloadResult:
    position: int
    record: PayloadRecord
    replayed: bool = False


@dataclass(frozen=True, slots=True)
class CollectResult:
    """Numbers of removed payloads and chunks. `replayed`: there was nothing to remove."""

    position: int
    payloads: int
    chunks: int
    replayed: bool = False


AnyPayloadEvent: TypeAlias = PayloadEvent | PayloadsCollectedEvent
PayloadOutcome: TypeAlias = ChunksResult | PayloadResult | CollectResult


class PayloadTables(Protocol):
    """Tables of payloads, their chunks, and the places in logs that refer to them."""

    def usage(self, namespace: str) -> PayloadUsage:
        """Return the storage that a namespace's payloads use."""
        ...

    def save_usage(self, usage: PayloadUsage) -> None:
        """Update the storage that a namespace's payloads use; remove the record if it is 0."""
        ...

    def payload(self, namespace: str, payload_id: bytes) -> PayloadRecord | None:
        """Return the payload with this id, or None."""
        ...

    def manifest(self, record: PayloadRecord) -> bytes: ...

    def add(self, record: PayloadRecord, manifest: bytes) -> None:
        """Add a payload."""
        ...

    def save(self, record: PayloadRecord) -> None:
        """Update the references and the time of a payload."""
        ...

    def remove(self, record: PayloadRecord) -> None:
        """Remove a payload and its manifest."""
        ...

    def unreferenced(self, namespace: str, before_unix_ms: int, limit: int) -> Sequence[PayloadRecord]:
        """Return payloads without references that were last used before a time, the least recently used first."""
        ...

    def chunks(self, namespace: str, hashes: Collection[bytes]) -> Mapping[bytes, ChunkRecord]:
        """Return the stored ones of these chunks, by hash."""
        ...

    def add_chunk(self, namespace: str, digest: bytes, content: bytes, time_unix_ms: int) -> None:
        """Add a chunk that no payload uses yet."""
        ...

    def save_chunks(self, records: Sequence[ChunkRecord]) -> None:
        """Update the holders and times of chunks."""
        ...

    def remove_chunks(self, records: Sequence[ChunkRecord]) -> None:
        """Remove chunks and their contents."""
        ...

    def unused_chunks(self, namespace: str, before_unix_ms: int, limit: int) -> Sequence[ChunkRecord]:
        """Return chunks without payloads that were last stored before a time, the least recently stored first."""
        ...

    def add_reference(self, log_number: int, seq: int, position: int) -> bool:
        """Add a reference to the payload first stored at `position`. Return False if it existed."""
        ...

    def remove_references_of_agent(self, namespace: str, agent: str) -> Mapping[bytes, int]:
        """Remove the references of all logs of an agent. Return the number for each payload id."""
        ...

    def remove_references(self, log_number: int) -> Mapping[bytes, int]:
        """Remove the references of a log. Return the number for each payload id."""
        ...

    def remove_references_at(self, log_number: int, seq: int, staying: Collection[bytes]) -> Mapping[bytes, int]:
        """Remove the references at a seq, except those to the payloads `staying`. Return the number for each id."""
        ...

    def remove_references_below(self, log_number: int, seq: int, staying: Collection[int]) -> Mapping[bytes, int]:
        """Remove the references before a seq, except those at `staying`. Return the number for each payload id."""
        ...


_PREFIX: Final = b"tallystick payload 1\n"
_CHUNK: Final = struct.Struct(">32sI")

CHUNK_ENTRY_BYTES: Final = _CHUNK.size
"""Size of a chunk's entry in a manifest."""


class ChunkRef(NamedTuple):
    """An entry of a manifest: SHA-256 and size of a chunk."""

    hash: bytes
    size_bytes: int


def payload_id(manifest: bytes) -> bytes:
    """Return the id of the payload with this manifest, 32 bytes."""
    return hashlib.sha256(_PREFIX + manifest).digest()


def chunks_of(manifest: bytes) -> list[ChunkRef]:
    """Return the entries of a manifest. Its length must be a multiple of `CHUNK_ENTRY_BYTES`."""
    return [ChunkRef(*entry) for entry in _CHUNK.iter_unpack(manifest)]


def manifest_of(chunks: Iterable[ChunkRef]) -> bytes:
    """Return the manifest of these chunks."""
    return b"".join([_CHUNK.pack(*chunk) for chunk in chunks])


PAYLOAD_MEMBER: Final = "$payload"
"""The member that makes a JSON object a reference to a payload."""

_WORD: Final = PAYLOAD_MEMBER.encode()
_ESCAPE: Final = b"\\u00"
"""JSON may write letters of the member's name as escapes that start like this."""
_ID: Final = re.compile("[0-9a-f]{64}")


def find_payload_ids(*texts: bytes) -> tuple[bytes, ...]:
    """Return the ids of the payloads that JSON texts refer to, sorted and without duplicates."""
    found: set[bytes] = set()
    for text in texts:
        if may_name_payloads(text):
            found.update(_named(load_json(text)))
    return tuple(sorted(found))


def may_name_payloads(text: bytes) -> bool:
    """Return whether a JSON text, or a message with such texts, may refer to payloads. Saves parsing most texts."""
    # A search for one byte takes a tenth of the time.
    return (_WORD[0] in text and _WORD in text) or (_ESCAPE[0] in text and _ESCAPE in text)


def _named(value: JsonValue) -> Iterable[bytes]:
    stack = [value]
    while stack:
        each = stack.pop()
        if isinstance(each, dict):
            name = each.get(PAYLOAD_MEMBER)
            if isinstance(name, str) and _ID.fullmatch(name):
                yield bytes.fromhex(name)
            stack.extend(each.values())
        elif isinstance(each, list):
            stack.extend(each)
