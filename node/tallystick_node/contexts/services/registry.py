"""Use cases of the replicated context registry: contexts, writer ids, epochs (generations of the content) and versions.

- Requests that are invalid regardless of the stored state are refused before they are proposed.
- Reads without a consistency level return the state that this node has applied. The edit path makes them for every
  update.
- Listeners are notified in order, after a change is committed. After a snapshot they must reload everything.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Protocol

from msgspec import Struct

from tallystick.errors import Invalid, NotFound, Reason, Refused
from tallystick_node.contexts import limits
from tallystick_node.contexts import schema as schemas
from tallystick_node.contexts.updates.validation import UpdateLimits, UpdateSender, validate_update
from tallystick_node.core.checks import check_bytes, check_name, check_number
from tallystick_node.core.contexts import (
    AllocateWriters,
    ContextDeleteResult,
    ContextEvent,
    ContextRecord,
    ContextResult,
    CreateContext,
    DeleteContext,
    ExtendContextSchema,
    SaveVersion,
    SealContext,
    StartEpoch,
    VersionRecord,
    VersionResult,
    WriterIdsResult,
    check_context_name,
    not_found,
)
from tallystick_node.core.json_values import parse_json
from tallystick_node.core.state_machine import Event
from tallystick_node.core.types import Target
from tallystick_node.services import visible
from tallystick_node.services.replicated_log import Consistency, ReadOptions, ReplicatedLog, page_items
from tallystick_node.services.visible import Rights, unrestricted, visible_page
from tallystick_node.storage.pages import Page
from tallystick_node.storage.state.contexts import ContextQueries, Owner

OWNERS_KEPT: Final = 10_000
"""Writer ids whose owners are cached; the least recently used are evicted."""

DOCUMENTS_PAGE: Final = 500
"""Page size of `all_documents`."""

SCHEMA_DEPTH: Final = 32
"""Maximum nesting of a schema."""


class ContextListener(Protocol):
    """Receives committed changes of contexts."""

    def context_decided(self, event: ContextEvent) -> None:
        """Handle a committed change. Must not raise or block."""
        ...

    def contexts_replaced(self) -> None:
        """Reload everything from `all_documents`, because a snapshot replaced the state. Must not raise or block."""
        ...


class NewVersion(Struct, frozen=True):
    """Version to be saved; see `SaveVersion`. `content` is compressed."""

    name: str
    cursor: bytes
    content: bytes
    target: Target | None = None
    checkpoint: str = ""


class ContextRegistry:
    """Proposes changes of contexts to the replicated log, and reads their records.

    Args:
        clock_ms: Unix time in milliseconds, used only for timestamps.
    """

    def __init__(self, log: ReplicatedLog, reads: ContextQueries, clock_ms: Callable[[], int]) -> None:
        self._log = log
        self._reads = reads
        self._clock_ms = clock_ms
        self._listeners: list[ContextListener] = []
        self._owners: OrderedDict[int, Owner] = OrderedDict()

    # Changes.

    async def create(
        self, namespace: str, name: str, guid: bytes, *, actor: str, schema: bytes, seed: bytes, timeout_s: float
    ) -> ContextRecord:
        """Create a document with this name. A repeated call with the same guid returns the same record.

        Raises:
            Refused: AlreadyExists (another document has the name), NotFound (the guid was deleted), Invalid.
            Unavailable, Undecided: as `ReplicatedLog.submit`.
        """
        _check_schema(schema)
        _check_base("seed", seed, limits.SEED_BYTES)
        command = CreateContext(self._clock_ms(), namespace, name, guid, schema, seed, actor)
        done = await self._log.submit(command, timeout_s, ContextResult)
        return done.record

    async def add_roots(self, record: ContextRecord, roots: bytes, *, actor: str, timeout_s: float) -> None:
        """Add the roots that the schema of a document lacks. Every member must read version 2.

        Raises:
            Refused: NotFound, Invalid.
            Unavailable, Undecided: as `ReplicatedLog.submit`; a retry is safe.
        """
        check_bytes("new_roots", roots, limits.SCHEMA_BYTES)
        new = parse_json(roots, "new_roots", depth_limit=SCHEMA_DEPTH)
        while (schema := schemas.with_roots(record.schema, new)) != record.schema:  # again if others added roots first
            _check_schema(schema)
            command = ExtendContextSchema(self._clock_ms(), record.guid, record.schema, schema, actor)
            record = (await self._log.submit(command, timeout_s, ContextResult)).record

    async def delete(
        self, namespace: str, name: str, guid: bytes, *, actor: str, timeout_s: float
    ) -> ContextDeleteResult:
        """Delete a document permanently, by guid, or by name if the guid is empty.

        Raises:
            Refused: NotFound, Invalid.
            Unavailable, Undecided: as `ReplicatedLog.submit`.
        """
        command = DeleteContext(self._clock_ms(), namespace, name, guid, actor)
        return await self._log.submit(command, timeout_s, ContextDeleteResult)

    async def allocate_writers(self, namespace: str, count: int, *, actor: str, timeout_s: float) -> WriterIdsResult:
        """Allocate writer ids that were never used.

        Raises:
            Refused: Invalid, QuotaExceeded.
            Unavailable, Undecided: as `ReplicatedLog.submit`; a retry is safe but uses up more ids.
        """
        check_number("count", count, limits.WRITERS_BLOCK)
        command = AllocateWriters(self._clock_ms(), namespace, count, actor)
        return await self._log.submit(command, timeout_s, WriterIdsResult)

    async def seal(self, guid: bytes, epoch: int, *, actor: str, timeout_s: float) -> ContextRecord:
        """Make an epoch read-only, except for edits that nodes get from peers. `record.seal` identifies this change.

        Raises:
            Refused: NotFound, Conflict (`EPOCH_CONFLICT`).
            Unavailable, Undecided: as `ReplicatedLog.submit`; a retry is safe.
        """
        command = SealContext(self._clock_ms(), guid, epoch, actor)
        done = await self._log.submit(command, timeout_s, ContextResult)
        return done.record

    async def start_epoch(
        self, guid: bytes, epoch: int, seal: int, base: bytes, *, actor: str, timeout_s: float
    ) -> ContextRecord:
        """Start the next epoch of a read-only document; an empty base makes the old epoch writable again.

        Args:
            epoch: number of the new epoch, one above the current one.
            seal: `ContextRecord.seal` as returned by `seal`.

        Raises:
            Refused: NotFound, Conflict (`EPOCH_CONFLICT`: another epoch or seal), Invalid.
            Unavailable, Undecided: as `ReplicatedLog.submit`; a retry is safe.
        """
        _check_base("base", base, limits.BASE_BYTES)
        command = StartEpoch(self._clock_ms(), guid, epoch, seal, base, actor)
        done = await self._log.submit(command, timeout_s, ContextResult)
        return done.record

    async def save_version(
        self, guid: bytes, epoch: int, version: NewVersion, *, actor: str, timeout_s: float
    ) -> VersionRecord:
        """Save a permanent named version. A repeated call with the same content returns the same version.

        Raises:
            Refused: AlreadyExists, NotFound, Conflict (`EPOCH_CONFLICT`), Invalid.
            Unavailable, Undecided: as `ReplicatedLog.submit`; a retry with the same content is safe.
        """
        check_bytes("content", version.content, limits.VERSION_BYTES)
        command = SaveVersion(
            self._clock_ms(),
            guid,
            epoch,
            version.name,
            version.cursor,
            version.content,
            version.target,
            version.checkpoint,
            actor,
        )
        done = await self._log.submit(command, timeout_s, VersionResult)
        return done.version

    # Reads with a consistency level.

    async def describe(self, namespace: str, name: str, read_from: ReadOptions) -> ContextRecord:
        """Return the record of a context.

        Raises:
            NotFound: no context has the name.
            Unavailable, Undecided: this node cannot answer with the requested consistency.
        """
        check_context_name(namespace, name)
        await self._log.ready(read_from)
        return self.info(namespace, name)

    async def contexts(
        self, namespace: str, prefix: str, after: str, limit: int, read_from: ReadOptions, rights: Rights = unrestricted
    ) -> Page[ContextRecord]:
        """Return a page of the contexts of a namespace that the caller may read, by name. Raises as `describe`."""
        check_name("namespace", namespace)
        if prefix:
            check_name("prefix", prefix)
        await self._log.ready(read_from)
        narrow, read = visible.contexts(rights, namespace), partial(self._reads.contexts, namespace, prefix, after)
        return await visible_page(self._log, prefix, after, limit, narrow, read, lambda record: len(record.schema))

    async def versions(
        self, namespace: str, name: str, after: str, limit: int, read_from: ReadOptions
    ) -> Page[VersionRecord]:
        """Return a page of the versions of a document, sorted by name. Raises as `describe`."""
        record = await self.describe(namespace, name, read_from)
        items = page_items("limit", limit)
        return self._log.read_or_stop(lambda: self._reads.versions(record.guid, after, items))

    async def is_outdated(self, refusal: Invalid, record: ContextRecord, timeout_s: float) -> bool:
        """Return whether an edit was refused for an undeclared root, and a majority has a newer schema than `record`.

        Raises as `describe`.
        """
        if "strict" not in refusal.metadata:
            return False
        newest = await self.describe(record.namespace, record.name, ReadOptions(Consistency.LINEARIZABLE, 0, timeout_s))
        return newest.schema != record.schema

    async def owner_of(self, writer: int, timeout_s: float) -> Owner | None:
        """Return the owner of a writer id; if this node does not know it, read from the whole cluster.

        Raises:
            Unavailable, Undecided: the owner is not known here, and no majority answers.
        """
        owner = self.known_owner(writer)
        if owner is None:
            await self._log.ready(ReadOptions(Consistency.LINEARIZABLE, 0, timeout_s))
            owner = self.known_owner(writer)
        return owner

    # Reads of the state that this node has applied.

    def info(self, namespace: str, name: str) -> ContextRecord:
        """Return the record of a context.

        Raises:
            NotFound: no context has the name.
        """
        record = self._log.read_or_stop(lambda: self._reads.named(namespace, name))
        if record is None:
            raise not_found(namespace, name)
        return record

    def info_by_guid(self, guid: bytes) -> ContextRecord | None:
        """Return the record of a document, or None if it does not exist yet or was deleted."""
        return self._log.read_or_stop(lambda: self._reads.context(guid))

    def was_deleted(self, guid: bytes) -> bool:
        """Whether the document was deleted."""
        return self._log.read_or_stop(lambda: self._reads.was_deleted(guid))

    def base(self, guid: bytes) -> bytes:
        """Return the content at the start of the current epoch, an update of writer 1; empty if there is none."""
        return self._log.read_or_stop(lambda: self._reads.base(guid)) or b""

    def base_of(self, guid: bytes, epoch: int) -> bytes | None:
        """Return the content at the start of an epoch, or None if the epoch is not current or the document is gone."""
        return self._log.read_or_stop(lambda: self._reads.base_of(guid, epoch))

    def known_owner(self, writer: int) -> Owner | None:
        """Return the owner of a writer id, or None if unknown."""
        owner = self._owners.get(writer)
        if owner is not None:
            self._owners.move_to_end(writer)
            return owner
        owner = self._log.read_or_stop(lambda: self._reads.owner(writer))
        if owner is not None:
            self._owners[writer] = owner
            if len(self._owners) > OWNERS_KEPT:
                self._owners.popitem(last=False)
        return owner

    def all_documents(self, after_guid: bytes = b"") -> Page[ContextRecord]:
        """Return a page of all documents, sorted by guid."""
        return self._log.read_or_stop(lambda: self._reads.documents(after_guid, DOCUMENTS_PAGE))

    def version(self, record: ContextRecord, name: str) -> tuple[VersionRecord, bytes]:
        """Return the record and the compressed content of a version.

        Raises:
            NotFound: `VERSION_NOT_FOUND`.
        """
        found = self._log.read_or_stop(lambda: self._reads.version(record.guid, name))
        if found is None:
            raise NotFound(
                f"context {record.name!r} has no version {name!r}",
                reason=Reason.VERSION_NOT_FOUND,
                metadata={"context": record.name, "version": name},
            )
        return found, self._log.read_or_stop(lambda: self._reads.version_content(found))

    # Notifications.

    def listen(self, listener: ContextListener) -> None:
        """Notify a listener of changes from now on; `all_documents` returns the earlier state."""
        self._listeners.append(listener)

    def on_events(self, events: Sequence[Event]) -> None:
        """Notify listeners of committed events; an empty list means that a snapshot replaced the state."""
        if not events:
            self._owners.clear()
            for listener in self._listeners:
                listener.contexts_replaced()
        for event in events:
            if isinstance(event, ContextEvent):
                for listener in self._listeners:
                    listener.context_decided(event)


def key_digest(idempotency_key: str) -> bytes:
    """Return the 16 bytes that are stored in place of an idempotency key."""
    return hashlib.sha256(idempotency_key.encode()).digest()[:16]


async def check_writer(registry: ContextRegistry, writer: int, namespace: str, actor: str, timeout_s: float) -> None:
    """Check that an actor may write under an id. Who has used a drawn id is known to the document only.

    Raises:
        Invalid: `FOREIGN_WRITER`.
        Unavailable, Undecided: as `ContextRegistry.owner_of`.
    """
    if limits.FIRST_DRAWN_WRITER <= writer < limits.DRAWN_WRITERS_END:
        return
    owner = await registry.owner_of(writer, timeout_s)
    if owner is None or owner.namespace != namespace or owner.actor != actor:
        raise Invalid(
            f"writer id {writer} does not belong to {actor!r}",
            reason=Reason.FOREIGN_WRITER,
            metadata={"writer": str(writer), "actor": actor},
        )


def _check_schema(schema: bytes) -> None:
    if not schema:
        return
    check_bytes("schema", schema, limits.SCHEMA_BYTES)
    if not isinstance(parse_json(schema, "schema", depth_limit=SCHEMA_DEPTH), dict):
        raise Invalid("schema is not an object", reason=Reason.INVALID_JSON, metadata={"field": "schema"})
    schemas.check_schema(schema)


def _check_base(field: str, update: bytes, limit: int) -> None:
    """Raise `Invalid` unless the update is empty, or comes from writer 1 alone and is self-contained."""
    check_bytes(field, update, limit)
    if not update:
        return
    try:
        admitted = validate_update(
            update,
            {},
            origin=UpdateSender.SEED,
            bounds=UpdateLimits(update_bytes=limit),
            takes_subdocuments=field != "seed",
        )
    except Refused as error:
        error.metadata["field"] = field
        raise
    if admitted.lacks or not admitted.is_novel:
        raise Invalid(
            f"{field}: the update is empty, or refers to edits that it does not contain",
            reason=Reason.MALFORMED_UPDATE,
            metadata={"field": field},
        )
