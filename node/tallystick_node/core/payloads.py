"""Payloads: large values that are stored in chunks, and the references of logs to them.

- A payload needs all of its chunks, and a log can only refer to stored payloads. Both are checked when the command is
  applied, so a race with a collection has the same result on every replica.
- Payloads with references and chunks of stored payloads are never removed.
- Times come from commands and never decrease. A clock that was far ahead only delays the removal of what it touched.
- A retry is recognized by its content and has no event. Storing something again updates its time, also without an
  event.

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
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from msgspec import Struct

from tallystick.errors import Conflict, Invalid, NotFound, QuotaExceeded, Reason
from tallystick_node.core import checks, limits
from tallystick_node.core.hashing import hash_parts, pack_u32, pack_u64
from tallystick_node.core.json_values import JsonValue, load_json
from tallystick_node.core.types import Applied

if TYPE_CHECKING:
    from tallystick_node.core.logs import MutationEvent
    from tallystick_node.core.state_machine import Tables
    from tallystick_node.core.types import LogRecord, Mutation, Target

_HASH_BYTES: Final = 32
"""Size of a payload id, and of the hash of a chunk."""

_PREFIX: Final = b"tallystick payload 1\n"
_CHUNK: Final = struct.Struct(">32sI")

CHUNK_ENTRY_BYTES: Final = _CHUNK.size
"""Size of a chunk's entry in a manifest."""

_PAYLOAD_MEMBER: Final = "$payload"
"""The member that makes a JSON object a reference to a payload."""

_WORD: Final = _PAYLOAD_MEMBER.encode()

_ESCAPE: Final = b"\\u00"
"""JSON may write letters of the member's name as escapes that start like this."""

_ID: Final = re.compile("[0-9a-f]{64}")

_NAMED_AT_MOST: Final = 16
"""Number of missing chunks that an error lists."""


class PutChunks(Struct, frozen=True):
    """Store chunks. Those that the namespace already has are only marked as recently used."""

    time_unix_ms: int
    namespace: str
    chunks: tuple[bytes, ...]
    actor: str = ""
    for_run: str = ""

    def check(self) -> None:
        checks.check_name("namespace", self.namespace)
        checks.check_actor(self.actor)
        _check_chunks(self.chunks)


class PutPayload(Struct, frozen=True):
    """Create a payload from stored chunks, or mark an existing one as recently used."""

    time_unix_ms: int
    namespace: str
    manifest: bytes
    actor: str = ""
    for_run: str = ""

    def check(self) -> None:
        checks.check_name("namespace", self.namespace)
        checks.check_actor(self.actor)
        _check_manifest(self.manifest)


class CollectPayloads(Struct, frozen=True):
    """Remove payloads without references, then chunks without payloads, that were last used before `before_unix_ms`.

    At most `limit` of each are removed, the least recently used first.
    """

    time_unix_ms: int
    namespace: str
    before_unix_ms: int
    limit: int

    def check(self) -> None:
        checks.check_name("namespace", self.namespace)
        checks.check_number("limit", self.limit, limits.COLLECTED_AT_ONCE)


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

    def digest(self) -> bytes:
        head = b"payload" + pack_u32(self.change) + pack_u64(self.size_bytes) + pack_u64(self.time_unix_ms)
        return hash_parts(head, self.namespace.encode(), self.actor.encode(), self.hash)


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

    def digest(self) -> bytes:
        head = b"collected" + pack_u64(self.payloads) + pack_u64(self.chunks) + pack_u64(self.time_unix_ms)
        return hash_parts(head, self.namespace.encode(), self.actor.encode(), self.hash)


class ChunksResult(Struct, frozen=True):
    """The chunks are stored; `stored` of them are new."""

    position: int
    stored: int
    replayed: bool = False


class PayloadResult(Struct, frozen=True):
    position: int
    record: PayloadRecord
    replayed: bool = False


class CollectResult(Struct, frozen=True):
    """Numbers of removed payloads and chunks. `replayed`: there was nothing to remove."""

    position: int
    payloads: int
    chunks: int
    replayed: bool = False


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


def find_payload_ids(*texts: bytes) -> tuple[bytes, ...]:
    """Return the ids of the payloads that JSON texts refer to, sorted and without duplicates."""
    found: set[bytes] = set()
    for text in texts:
        if may_name_payloads(text):
            found.update(_payload_ids_in(load_json(text)))
    return tuple(sorted(found))


def may_name_payloads(text: bytes) -> bool:
    """Return whether a JSON text, or a message with such texts, may refer to payloads. Saves parsing most texts."""
    # A search for one byte takes a tenth of the time.
    return (_WORD[0] in text and _WORD in text) or (_ESCAPE[0] in text and _ESCAPE in text)


def check_hashes(field: str, hashes: Sequence[bytes], limit: int) -> None:
    """Raise `Invalid` unless there are at most `limit` hashes, each with 32 bytes."""
    _check_count(field, len(hashes), limit)
    if any(len(each) != _HASH_BYTES for each in hashes):
        raise Invalid(f"{field}: a hash must have {_HASH_BYTES} bytes", metadata={"field": field})


def put_chunks(tables: Tables, command: PutChunks) -> Applied:
    contents = {hashlib.sha256(chunk).digest(): chunk for chunk in command.chunks}
    there = tables.payloads.chunks(command.namespace, contents)
    new = [each for each in contents if each not in there]
    more_bytes = sum(chunk_cost_bytes(len(contents[each])) for each in new)
    _check_space(tables, command.namespace, more_bytes)
    time_unix_ms = command.time_unix_ms
    tables.payloads.save_chunks(
        [chunk._replace(touched_unix_ms=max(chunk.touched_unix_ms, time_unix_ms)) for chunk in there.values()]
    )
    if not new:
        return Applied(ChunksResult(tables.position, 0, replayed=True))
    _count(tables, command.namespace, more_bytes)
    for each in new:
        tables.payloads.add_chunk(command.namespace, each, contents[each], time_unix_ms)
    event = PayloadEvent(
        position=tables.position + 1,
        change=PayloadChange.CHUNKS_PUT,
        namespace=command.namespace,
        hash=hashlib.sha256(b"".join(new)).digest(),
        chunks=len(new),
        size_bytes=sum(len(contents[each]) for each in new),
        time_unix_ms=time_unix_ms,
        actor=command.actor,
    )
    tables.add_event(event)
    return Applied(ChunksResult(event.position, len(new)), (event,))


def put_payload(tables: Tables, command: PutPayload) -> Applied:
    known = tables.payloads.payload(command.namespace, payload_id(command.manifest))
    if known is not None:
        touched = _touched(known, command.time_unix_ms)
        tables.payloads.save(touched)
        return Applied(PayloadResult(touched.position, touched, replayed=True))
    refs = chunks_of(command.manifest)
    size_bytes = _check_size(refs)
    chunks = _chunks(tables, command.namespace, refs)
    record = PayloadRecord(
        position=tables.position + 1,
        namespace=command.namespace,
        id=payload_id(command.manifest),
        size_bytes=size_bytes,
        chunks=len(refs),
        references=0,
        created_unix_ms=command.time_unix_ms,
        touched_unix_ms=command.time_unix_ms,
        actor=command.actor,
    )
    cost_bytes = payload_cost_bytes(record)
    _check_space(tables, command.namespace, cost_bytes)
    _count(tables, command.namespace, cost_bytes)
    tables.payloads.add(record, command.manifest)
    tables.payloads.save_chunks([chunk._replace(holders=chunk.holders + 1) for chunk in chunks])
    event = PayloadEvent(
        position=record.position,
        change=PayloadChange.PAYLOAD_PUT,
        namespace=record.namespace,
        hash=record.id,
        chunks=record.chunks,
        size_bytes=size_bytes,
        time_unix_ms=record.created_unix_ms,
        actor=command.actor,
    )
    tables.add_event(event)
    return Applied(PayloadResult(record.position, record), (event,))


def collect_payloads(tables: Tables, command: CollectPayloads) -> Applied:
    payloads = _collectable(tables, command)
    for record in payloads:
        _remove(tables, record)
    chunks = tables.payloads.unused_chunks(command.namespace, command.before_unix_ms, command.limit)
    tables.payloads.remove_chunks(chunks)
    if not payloads and not chunks:
        return Applied(CollectResult(tables.position, 0, 0, replayed=True))
    freed_bytes = sum(payload_cost_bytes(record) for record in payloads)
    freed_bytes += sum(chunk_cost_bytes(chunk.size_bytes) for chunk in chunks)
    _count(tables, command.namespace, -freed_bytes)
    event = PayloadsCollectedEvent(
        position=tables.position + 1,
        namespace=command.namespace,
        hash=hashlib.sha256(b"".join([*(each.id for each in payloads), *(each.hash for each in chunks)])).digest(),
        payloads=len(payloads),
        chunks=len(chunks),
        time_unix_ms=command.time_unix_ms,
    )
    tables.add_event(event)
    return Applied(CollectResult(event.position, len(payloads), len(chunks)), (event,))


def check_mutations(tables: Tables, namespace: str, mutations: Sequence[Mutation]) -> None:
    """Raise `NotFound` (`PAYLOAD_NOT_FOUND`) if a mutation refers to a payload that is not stored."""
    for at, mutation in enumerate(mutations):
        if mutation.payloads:
            check(tables, namespace, mutation.payloads, {"mutation": str(at)})


def check(tables: Tables, namespace: str, ids: Iterable[bytes], where: Mapping[str, str]) -> None:
    """Raise `NotFound` (`PAYLOAD_NOT_FOUND`) for the first of these payloads that is not stored."""
    for each in ids:
        if tables.payloads.payload(namespace, each) is None:
            raise payload_not_found(namespace, each, where)


def add_mutation_references(
    tables: Tables, log_number: int, events: Sequence[MutationEvent], mutations: Sequence[Mutation]
) -> None:
    """Store the references of new mutations to their payloads, which were checked."""
    for event, mutation in zip(events, mutations, strict=True):
        if mutation.payloads:
            add_references(tables, event.target.namespace, log_number, event.seq, mutation.payloads)


def add_references(tables: Tables, namespace: str, log_number: int, seq: int, ids: Iterable[bytes]) -> None:
    """Store the references of a seq of a log to payloads."""
    for each in ids:
        record = tables.payloads.payload(namespace, each)
        if record is not None and tables.payloads.add_reference(log_number, seq, record.position):
            tables.payloads.save(record._replace(references=record.references + 1))


def remove_references_of_agent(tables: Tables, target: Target, time_unix_ms: int) -> None:
    """Remove the references of all logs of an agent that is being deleted."""
    gone = tables.payloads.remove_references_of_agent(target.namespace, target.agent)
    _released(tables, target.namespace, gone, time_unix_ms)


def remove_references_of_log(tables: Tables, target: Target, log_number: int, time_unix_ms: int) -> None:
    """Remove the references of a branch that is being deleted."""
    gone = tables.payloads.remove_references(log_number)
    _released(tables, target.namespace, gone, time_unix_ms)


def remove_references_before(
    tables: Tables, target: Target, log_number: int, below_seq: int, staying: Collection[int], time_unix_ms: int
) -> None:
    """Remove the references of a log's mutations before a seq, which retention removed.

    Args:
        staying: seqs before `below_seq` that keep their references: retained states, checkpoints and results of steps.
    """
    gone = tables.payloads.remove_references_below(log_number, below_seq, staying)
    _released(tables, target.namespace, gone, time_unix_ms)


def remove_references_at(tables: Tables, log: LogRecord, seq: int, used: Collection[bytes], time_unix_ms: int) -> bool:
    """Remove the references of one seq of a log, except those to the payloads `used`. Return whether there were any."""
    gone = tables.payloads.remove_references_at(log.number, seq, used)
    _released(tables, log.target.namespace, gone, time_unix_ms)
    return bool(gone)


def payload_not_found(namespace: str, wanted: bytes, where: Mapping[str, str]) -> NotFound:
    return NotFound(
        f"payload {wanted.hex()} does not exist in {namespace!r}",
        reason=Reason.PAYLOAD_NOT_FOUND,
        metadata={"payload": wanted.hex(), **where},
    )


def chunk_cost_bytes(size_bytes: int) -> int:
    """Return what a chunk counts towards the storage of its namespace."""
    return size_bytes + limits.PAYLOAD_OVERHEAD_BYTES


def payload_cost_bytes(record: PayloadRecord) -> int:
    """Return what a payload without its chunks counts towards the storage of its namespace."""
    return record.chunks * CHUNK_ENTRY_BYTES + limits.PAYLOAD_OVERHEAD_BYTES


def _payload_ids_in(value: JsonValue) -> Iterable[bytes]:
    stack = [value]
    while stack:
        each = stack.pop()
        if isinstance(each, dict):
            name = each.get(_PAYLOAD_MEMBER)
            if isinstance(name, str) and _ID.fullmatch(name):
                yield bytes.fromhex(name)
            stack.extend(each.values())
        elif isinstance(each, list):
            stack.extend(each)


def _released(tables: Tables, namespace: str, gone: Mapping[bytes, int], time_unix_ms: int) -> None:
    """Subtract removed references from their payloads. The time until an unused payload is removed starts here."""
    for each, count in gone.items():
        record = tables.payloads.payload(namespace, each)
        if record is not None:
            left = record.references - count
            tables.payloads.save(_touched(record._replace(references=left), time_unix_ms))


def _touched(record: PayloadRecord, time_unix_ms: int) -> PayloadRecord:
    return record._replace(touched_unix_ms=max(record.touched_unix_ms, time_unix_ms))


def _count(tables: Tables, namespace: str, more_bytes: int) -> None:
    """Add to the stored bytes of a namespace."""
    usage = tables.payloads.usage(namespace)
    tables.payloads.save_usage(usage._replace(stored_bytes=usage.stored_bytes + more_bytes))


def _check_space(tables: Tables, namespace: str, more_bytes: int) -> None:
    stored_bytes = tables.payloads.usage(namespace).stored_bytes
    if stored_bytes + more_bytes > limits.PAYLOADS_BYTES:
        raise QuotaExceeded(
            f"{namespace!r} stores {stored_bytes} bytes of payloads, and {more_bytes} more would exceed the limit",
            reason=Reason.PAYLOAD_QUOTA,
            metadata={"limit": str(limits.PAYLOADS_BYTES), "stored_bytes": str(stored_bytes)},
        )


def _check_size(refs: Sequence[ChunkRef]) -> int:
    """Return the size of a payload, or raise `QuotaExceeded` if it is too large."""
    size_bytes = sum(ref.size_bytes for ref in refs)
    if size_bytes > limits.PAYLOAD_BYTES:
        raise QuotaExceeded(
            f"the payload has {size_bytes} bytes",
            reason=Reason.PAYLOAD_QUOTA,
            metadata={"limit": str(limits.PAYLOAD_BYTES), "size_bytes": str(size_bytes)},
        )
    return size_bytes


def _chunks(tables: Tables, namespace: str, refs: Sequence[ChunkRef]) -> list[ChunkRecord]:
    """Return the stored chunks of a payload, each once. Raise an error if one is missing or has another size."""
    sizes: dict[bytes, int] = {}
    for ref in refs:
        if sizes.setdefault(ref.hash, ref.size_bytes) != ref.size_bytes:
            raise _wrong_size(ref)
    found = tables.payloads.chunks(namespace, sizes)
    missing = [each for each in sizes if each not in found]
    if missing:
        raise Conflict(
            f"{len(missing)} of {len(refs)} chunks of the payload are not stored",
            reason=Reason.CHUNK_MISSING,
            metadata={
                "missing": str(len(missing)),
                "chunks": ",".join(each.hex() for each in missing[:_NAMED_AT_MOST]),
            },
        )
    for chunk in found.values():
        if chunk.size_bytes != sizes[chunk.hash]:
            raise _wrong_size(ChunkRef(chunk.hash, sizes[chunk.hash]))
    return list(found.values())


def _wrong_size(ref: ChunkRef) -> Invalid:
    return Invalid(
        f"chunk {ref.hash.hex()} does not have the size in the manifest, {ref.size_bytes} bytes",
        metadata={"field": "manifest", "chunk": ref.hash.hex()},
    )


def _collectable(tables: Tables, command: CollectPayloads) -> list[PayloadRecord]:
    """Return the payloads to remove. Their manifests together are limited to about the longest possible one."""
    taken: list[PayloadRecord] = []
    entries = 0
    for record in tables.payloads.unreferenced(command.namespace, command.before_unix_ms, command.limit):
        entries += record.chunks
        if taken and entries > limits.PAYLOAD_CHUNKS:
            break
        taken.append(record)
    return taken


def _remove(tables: Tables, record: PayloadRecord) -> None:
    """Remove a payload, and decrement the holders of its chunks."""
    hashes = {ref.hash for ref in chunks_of(tables.payloads.manifest(record))}
    found = tables.payloads.chunks(record.namespace, hashes)
    tables.payloads.save_chunks([chunk._replace(holders=chunk.holders - 1) for chunk in found.values()])
    tables.payloads.remove(record)


def _check_chunks(chunks: Sequence[bytes]) -> None:
    if not chunks:
        raise Invalid("at least one chunk is required", metadata={"field": "chunks"})
    _check_count("chunks", len(chunks), limits.PUT_CHUNKS)
    for chunk in chunks:
        checks.check_bytes("chunks", chunk, limits.CHUNK_BYTES)
        if not chunk:
            raise Invalid("a chunk is empty", metadata={"field": "chunks"})
    total = sum(map(len, chunks))
    if total > limits.PUT_CHUNKS_BYTES:
        raise Invalid(
            f"the chunks have {total} bytes; the limit of one request is {limits.PUT_CHUNKS_BYTES}",
            reason=Reason.TOO_LARGE,
            metadata={"field": "chunks", "limit": str(limits.PUT_CHUNKS_BYTES), "unit": "bytes"},
        )


def _check_manifest(manifest: bytes) -> None:
    _check_count("manifest", len(manifest) // CHUNK_ENTRY_BYTES, limits.PAYLOAD_CHUNKS)
    if len(manifest) % CHUNK_ENTRY_BYTES:
        raise Invalid(
            f"the manifest has {len(manifest)} bytes; it must have {CHUNK_ENTRY_BYTES} for each chunk",
            metadata={"field": "manifest"},
        )
    if any(not 0 < chunk.size_bytes <= limits.CHUNK_BYTES for chunk in chunks_of(manifest)):
        raise Invalid(
            f"the manifest: a chunk must have 1 to {limits.CHUNK_BYTES} bytes",
            metadata={"field": "manifest", "limit": str(limits.CHUNK_BYTES)},
        )


def _check_count(field: str, count: int, limit: int) -> None:
    if count > limit:
        raise Invalid(
            f"{field}: {count}, the limit is {limit}",
            reason=Reason.TOO_LARGE,
            metadata={"field": field, "limit": str(limit), "unit": "items"},
        )
