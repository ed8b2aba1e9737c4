"""Use cases of shared documents: edit streams, reads, history, versions and presence.

- A name is looked up in the state that this node has applied. Before the node reports that a context does not exist, it
  asks a majority.
- An answer contains at least the edits of the cursor that the caller sent; else the call fails with `BEHIND`.
- Every wait has a timeout, except those of a Sync stream.
"""

from __future__ import annotations

import asyncio
import contextlib
import zlib
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from typing import Final

from tallystick._common.long_lived import LongLivedTasks
from tallystick._generated import peer_pb2, worker_pb2
from tallystick._generated.maintenance_pb2 import VersionKey
from tallystick.errors import AlreadyExists, Conflict, Corrupt, Invalid, NotFound, Reason, Unavailable, Undecided
from tallystick.v1 import context_pb2
from tallystick_node.contexts.hub.hub import DocumentHub
from tallystick_node.contexts.ids import Caller, ContextId
from tallystick_node.contexts.interfaces import LogCoverage
from tallystick_node.contexts.limits import DOCUMENT_BYTES
from tallystick_node.contexts.services.presence_stream import PresenceStream
from tallystick_node.contexts.services.queries import DocumentQueries, ResponsePart, split_response
from tallystick_node.contexts.services.reconciler import ContextReconciler
from tallystick_node.contexts.services.registry import ContextRegistry, NewVersion, check_writer, key_digest
from tallystick_node.contexts.services.stream_limits import ActiveWriterIds, Connections
from tallystick_node.contexts.services.sync_stream import InfoOf, MakeHeader, Responses, SyncStream
from tallystick_node.contexts.services.update_pipeline import StreamDependencies
from tallystick_node.contexts.updates import state_vectors
from tallystick_node.core import limits as core_limits
from tallystick_node.core.checks import check_bytes, check_name
from tallystick_node.core.contexts import ContextRecord, VersionRecord, not_found
from tallystick_node.core.types import MAIN, Target
from tallystick_node.services.replicated_log import Consistency, ReadOptions, page_items
from tallystick_node.versions import Since

_INCARNATION_BYTES: Final = 16


class DocumentService:
    """Serves the client API of shared documents.

    Args:
        version: returns the newest peer version that every member reads.

    Attributes:
        fetch_from_members: is `ContextExchange.fetch_document` once the replication exists.
        restoring: the document and the writer id of each restore in progress.
    """

    fetch_from_members: Callable[[ContextId, float, int], Awaitable[list[str]]]

    def __init__(self, registry: ContextRegistry, hub: DocumentHub, version: Callable[[], int]) -> None:
        self._registry = registry
        self._hub = hub
        self._queries = DocumentQueries(hub)
        self.following = ContextReconciler(registry, hub)
        self._parts = StreamDependencies(
            registry,
            self.following,
            hub,
            ActiveWriterIds(),
            lambda: version() >= Since.EXACT_LATE_EDITS,
        )
        self.restoring: Final[list[tuple[bytes, int]]] = []
        self.connections = Connections()
        self._present = Connections()
        hub.admit = self.following.check_merge

    async def run(self) -> None:
        """Keep the document worker in step with the registry until cancelled."""
        async with LongLivedTasks() as tasks:
            tasks.start("hub", self._hub.run, restarts=True)
            await self.following.run()

    # Edit streams.

    async def sync(
        self,
        opening: context_pb2.SyncOpen,
        requests: AsyncIterator[context_pb2.SyncRequest],
        caller: Caller,
        make_header: MakeHeader,
        info_of: InfoOf,
    ) -> Responses:
        """Synchronize one document with a client in both directions; see `SyncStream`.

        Raises:
            NotFound: the context does not exist or was deleted.
            Invalid, Conflict: the stream breaks a rule, or another stream of the replica took over.
            QuotaExceeded: CONNECTION_QUOTA.
            Unavailable: BEHIND, WORKER_DOWN, CONTEXT_SEALED, ...: reconnect to this node or another one.
        """
        _check_opening(opening, caller)
        with self.connections.open(caller.peer):
            if opening.new_roots:
                await self._add_roots(opening, caller)
            record, cursor = await self._open(opening, caller)
            session = SyncStream(self._parts, record, opening, caller.actor, info_of)
            async with contextlib.aclosing(session.run(requests, make_header(), cursor)) as responses:
                async for response in responses:
                    yield response

    async def _add_roots(self, opening: context_pb2.SyncOpen, caller: Caller) -> None:
        record = await self.find(opening.context, caller.timeout_s, guid=opening.guid)
        with contextlib.suppress(Invalid):  # the document opens all the same, and the client reports the difference
            await self._registry.add_roots(record, opening.new_roots, actor=caller.actor, timeout_s=caller.timeout_s)

    async def is_outdated(self, refusal: Invalid, record: ContextRecord, timeout_s: float) -> bool:
        """Return whether a newer schema may allow a refused edit; see `ContextRegistry.is_outdated`."""
        return await self._registry.is_outdated(refusal, record, timeout_s)

    async def _open(self, opening: context_pb2.SyncOpen, caller: Caller) -> tuple[ContextRecord, context_pb2.Cursor]:
        """Return the current registry record of a document, and this node's cursor of it."""
        while True:
            record = await self.find(opening.context, caller.timeout_s, guid=opening.guid, epoch=opening.epoch)
            try:
                cursor = await self._reach(record, opening.after, caller.timeout_s)
            except Unavailable:
                if self.following.record(record.guid) == record:
                    raise
            else:
                if self.following.record(record.guid) == record:
                    return record, cursor
            await asyncio.sleep(0)  # the record changed meanwhile: retry

    async def find(
        self, ref: context_pb2.ContextRef, timeout_s: float, *, guid: bytes = b"", epoch: int = 0
    ) -> ContextRecord:
        """Return the context of a name. If given, its guid must match, and its epoch must be at least `epoch`.

        Raises:
            NotFound: no context has the name, or it has another guid.
            Invalid: the name is missing.
            Conflict: EPOCH_CONFLICT, the context has not reached this epoch.
            Unavailable: this node does not know the context and cannot ask a majority.
        """
        with contextlib.suppress(NotFound):
            record = self._registry.info(ref.namespace, ref.name)
            if (not guid or record.guid == guid) and record.epoch >= epoch:
                return record
        record = await self._registry.describe(
            ref.namespace, ref.name, ReadOptions(Consistency.LINEARIZABLE, 0, timeout_s)
        )
        if guid and record.guid != guid:
            raise not_found(ref.namespace, ref.name, guid)
        if record.epoch < epoch:
            message = f"context {ref.name!r} is in epoch {record.epoch}, not in {epoch}"
            raise Conflict(message, reason=Reason.EPOCH_CONFLICT, metadata={"epoch": str(record.epoch)})
        return record

    async def described(self, record: ContextRecord) -> worker_pb2.Described:
        """Return cursor and size of this node's copy of a document.

        Raises:
            Unavailable: BEHIND, it is moving to another epoch; and as `DocumentWorker.ask`.
        """
        document = ContextId(record.guid, record.epoch)
        try:
            try:
                described = await self._queries.describe(document)
            except Conflict:  # the worker has another epoch
                described = None
            if described is None or (described.cursor.number == 0 and self._registry.base(record.guid)):
                self.following.create_if_missing(record.guid)
                described = await self._queries.describe(document)
        except Conflict as error:
            raise Unavailable(error.message, reason=Reason.BEHIND) from None
        described.cursor.node_id = self._hub.node_id
        return described

    def subscribers(self, record: ContextRecord) -> int:
        """Return the number of clients that have a document open at this node."""
        return self._hub.audience.of(record.guid)

    async def _reach(self, record: ContextRecord, wanted: context_pb2.Cursor, timeout_s: float) -> context_pb2.Cursor:
        """Wait until this node's copy contains everything that a cursor covers; return its own cursor.

        Raises:
            Unavailable: BEHIND, the timeout passed.
        """
        if wanted.guid and wanted.guid != record.guid:
            raise not_found(record.namespace, record.name, wanted.guid)
        described = await self.described(record)
        document = ContextId(record.guid, record.epoch)
        hub = self._hub
        if _is_covered(described.cursor, document, wanted, hub.node_id, hub.coverage):
            return described.cursor
        changed = asyncio.Event()
        catching_up = asyncio.create_task(hub.coverage.catch_up(wanted.node_id, document, wanted.number, wanted.log))
        catching_up.add_done_callback(lambda _: changed.set())
        try:
            with hub.audience.subscribe(document, changed.set) as subscription:
                async with asyncio.timeout(timeout_s):
                    while not _is_covered(described.cursor, document, wanted, hub.node_id, hub.coverage):
                        await changed.wait()
                        changed.clear()
                        subscription.drain()
                        described = await self.described(record)
        except TimeoutError:
            raise Unavailable("this node has not reached the cursor yet", reason=Reason.BEHIND) from None
        finally:
            catching_up.cancel()
            await asyncio.gather(catching_up, return_exceptions=True)
        return described.cursor

    # Reads.

    async def pull(
        self, request: context_pb2.PullRequest, caller: Caller
    ) -> AsyncGenerator[tuple[ContextRecord, ResponsePart]]:
        """Yield a document in parts: complete, as a diff from a state vector, as JSON, or at an earlier point.

        Raises:
            NotFound: CONTEXT_NOT_FOUND, VERSION_NOT_FOUND, SEQ_NOT_FOUND, TIME_NOT_FOUND.
            Unavailable: BEHIND, WORKER_DOWN, CONTEXT_DAMAGED.
        """
        record = await self.find(request.context, caller.timeout_s)
        await self._reach(record, request.after, caller.timeout_s)
        if request.at.WhichOneof("at") == "version":
            await self._await_version(record, request.at.version, caller.timeout_s)
        async with contextlib.aclosing(self._read_parts(record, request)) as parts:
            async for part in parts:
                yield record, part

    def _read_parts(self, record: ContextRecord, request: context_pb2.PullRequest) -> AsyncGenerator[ResponsePart]:
        document = ContextId(record.guid, record.epoch)
        at = request.at if request.HasField("at") and request.at.WhichOneof("at") else None
        if at is not None and at.WhichOneof("at") == "version":
            cursor, content = self.version_content(record, at.version)
            if request.as_json:
                return self._queries.as_json(document, content=content)
            return _each(split_response(content, cursor))
        if request.as_json:
            return self._queries.as_json(document, at=at)
        return self._queries.diff(document, request.state_vector, at=at)

    async def whole(self, document: ContextId, state_vector: bytes = b"") -> tuple[bytes, context_pb2.Cursor]:
        """Return the edits that a state vector lacks as one update, and the cursor. Raises as `DocumentWorker.ask`."""
        pieces: list[bytes] = []
        cursor = context_pb2.Cursor()
        async with contextlib.aclosing(self._queries.diff(document, state_vector)) as parts:
            async for part in parts:
                pieces.append(part.data)
                cursor = part.cursor
        return b"".join(pieces), cursor

    async def _await_version(self, record: ContextRecord, name: str, timeout_s: float) -> None:
        """Read the newest changes from a majority if this node doesn't have a version: it may have just been saved."""
        try:
            self._registry.version(record, name)
        except NotFound:
            newest = ReadOptions(Consistency.LINEARIZABLE, 0, timeout_s)
            await self._registry.describe(record.namespace, record.name, newest)

    def version_content(self, record: ContextRecord, name: str) -> tuple[context_pb2.Cursor, bytes]:
        """Return the cursor of a version, and its content as one update.

        Raises:
            NotFound: VERSION_NOT_FOUND.
        """
        version, compressed = self._registry.version(record, name)
        unpacked = zlib.decompressobj()
        try:
            content = unpacked.decompress(compressed, DOCUMENT_BYTES)
        except zlib.error as error:
            raise Corrupt(f"cannot read version {name!r} of context {record.name!r}: {error}") from error
        if unpacked.unconsumed_tail:
            raise Invalid(f"version {name!r} is larger than {DOCUMENT_BYTES} bytes", reason=Reason.TOO_LARGE)
        return context_pb2.Cursor.FromString(version.cursor), content

    async def history(self, request: context_pb2.HistoryRequest, caller: Caller) -> context_pb2.HistoryResponse:
        """Return a page of the edits that this node merged, oldest first."""
        record = await self.find(request.context, caller.timeout_s)
        asked = worker_pb2.History(
            id=_id_of(record),
            after_number=request.after_number,
            limit=page_items("limit", request.limit),
            actor=request.actor,
        )
        return (await self._hub.ask(record.guid, worker_pb2.Request(history=asked))).history

    async def blame(self, request: context_pb2.BlameRequest, caller: Caller) -> context_pb2.BlameResponse:
        """Return the authors of the current content."""
        record = await self.find(request.context, caller.timeout_s)
        asked = worker_pb2.Blame(id=_id_of(record), root=request.root, after=request.after)
        return (await self._hub.ask(record.guid, worker_pb2.Request(blame=asked))).blame

    async def overlaps(
        self, request: context_pb2.ListOverlapsRequest, caller: Caller
    ) -> context_pb2.ListOverlapsResponse:
        """Return concurrent edits of the same key or text range."""
        record = await self.find(request.context, caller.timeout_s)
        asked = worker_pb2.Overlaps(
            id=_id_of(record), after_number=request.after_number, limit=page_items("limit", request.limit)
        )
        return (await self._hub.ask(record.guid, worker_pb2.Request(overlaps=asked))).overlaps

    async def restore(
        self, request: context_pb2.RestoreContextRequest, caller: Caller
    ) -> tuple[bool, context_pb2.Cursor]:
        """Restore earlier content as a new edit; return whether it changed anything, and the new cursor.

        Returns once a majority has the content. A repeated request with the same writer id changes nothing.

        Raises:
            NotFound: the requested point is not retained.
            Invalid: FOREIGN_WRITER, the writer id is not the caller's.
            Unavailable: CONTEXT_SEALED, WORKER_DOWN, CONTEXT_DAMAGED, or no majority answers. BEHIND, the request
                may be a repetition, and a member that may have the first restore does not answer.
            Undecided: the edit was made, but did not reach a majority in time.
        """
        ref = request.context
        # Without a majority nothing is restored: another node would do it too, and texts would be there twice.
        newest = ReadOptions(Consistency.LINEARIZABLE, 0, caller.timeout_s)
        record = await self._registry.describe(ref.namespace, ref.name, newest)
        check_bytes("cause", request.cause.encode(), core_limits.CAUSE_BYTES)
        await check_writer(self._registry, request.writer, record.namespace, caller.actor, caller.timeout_s)
        restore = worker_pb2.Restore(
            id=_id_of(record),
            writer=request.writer,
            schema=record.schema,
            edit=context_pb2.Edit(
                writer=request.writer, actor=caller.actor, cause=request.cause, node_id=self._hub.node_id
            ),
        )
        if request.at.WhichOneof("at") == "version":
            _, restore.content = self.version_content(record, request.at.version)
        else:
            restore.at.CopyFrom(request.at)
        document = ContextId(record.guid, record.epoch)
        unanswered: list[str] = []
        self.restoring.append((record.guid, request.writer))
        try:
            if request.may_repeat:
                unanswered = await self.fetch_from_members(document, caller.timeout_s / 2, request.writer)
                restore.only_looks_up = bool(unanswered)
            done = await self._hub.restore(document, restore)
        finally:
            self.restoring.remove((record.guid, request.writer))
        if unanswered and not done.HasField("merged"):
            raise Unavailable(
                f"an earlier restore with this idempotency key may be stored on {', '.join(unanswered)}, which did not "
                "answer or is still at work on it: try again when all nodes are in reach, or check the content and "
                "restore without a key",
                reason=Reason.BEHIND,
            )
        try:
            async with asyncio.timeout(caller.timeout_s):
                await self._hub.reached_quorum(document, done.merged.number, done.merged.log)
        except TimeoutError:
            raise Undecided("the content was restored, but no majority has the edit yet") from None
        return done.changed, (await self.described(record)).cursor

    # Versions: content from the document, stored in the replicated log.

    async def save_version(self, request: context_pb2.SaveVersionRequest, caller: Caller) -> VersionRecord:
        """Save the current content as a permanent named version, or return the one that this request saved before.

        Raises:
            Refused: AlreadyExists, NotFound, Conflict (EPOCH_CONFLICT), Invalid (TOO_LARGE).
            Unavailable: BEHIND, WORKER_DOWN, CONTEXT_DAMAGED, or no majority.
            Undecided: the outcome is unknown; retry.
        """
        record = await self.find(request.context, caller.timeout_s)
        check_name("name", request.name)
        digest = key_digest(request.idempotency_key) if request.idempotency_key else b""
        if (earlier := self._saved_with(record, request.name, digest)) is not None:
            return earlier
        await self._reach(record, request.after, caller.timeout_s)
        content, cursor = await self.whole(ContextId(record.guid, record.epoch))
        stored_cursor = cursor.SerializeToString() + VersionKey(key_digest=digest).SerializeToString()
        compressed = await asyncio.to_thread(zlib.compress, content)
        ref = request.agent
        target = Target(ref.namespace, ref.agent, ref.branch or MAIN) if request.HasField("agent") else None
        version = NewVersion(request.name, stored_cursor, compressed, target, request.checkpoint)
        try:
            return await self._registry.save_version(
                record.guid, record.epoch, version, actor=caller.actor, timeout_s=caller.timeout_s
            )
        except AlreadyExists:  # this node may have applied the first request only now
            if (earlier := self._saved_with(record, request.name, digest)) is None:
                raise
            return earlier

    def _saved_with(self, record: ContextRecord, name: str, digest: bytes) -> VersionRecord | None:
        """Return the version of this name if it was saved with the idempotency key of this digest."""
        if digest:
            with contextlib.suppress(NotFound):
                version, _ = self._registry.version(record, name)
                if VersionKey.FromString(version.cursor).key_digest == digest:
                    return version
        return None

    # Presence.

    async def presence(
        self,
        opening: context_pb2.PresenceOpen,
        requests: AsyncIterator[context_pb2.PresenceRequest],
        caller: Caller,
    ) -> AsyncGenerator[list[context_pb2.PresenceState]]:
        """Yield all presence states of a document, then those that change.

        Raises:
            NotFound: the context does not exist or was deleted.
            Invalid: FOREIGN_WRITER, or the stream breaks a rule.
            QuotaExceeded: PRESENCE_QUOTA, CONNECTION_QUOTA.
        """
        with self._present.open(caller.peer):
            record = await self.find(opening.context, caller.timeout_s)
            if opening.writer:
                await check_writer(self._registry, opening.writer, record.namespace, caller.actor, caller.timeout_s)
            stream = PresenceStream(self._hub.presence, record.guid, opening.writer, caller.actor)
            async with contextlib.aclosing(stream.run(requests)) as changes:
                async for states in changes:
                    yield states


def _id_of(record: ContextRecord) -> peer_pb2.ContextId:
    return ContextId(record.guid, record.epoch).to_proto()


def _check_opening(opening: context_pb2.SyncOpen, caller: Caller) -> None:
    if len(opening.incarnation) != _INCARNATION_BYTES:
        raise Invalid(f"an incarnation must have {_INCARNATION_BYTES} bytes", metadata={"field": "incarnation"})
    check_bytes("actor", caller.actor.encode(), core_limits.ACTOR_BYTES)


async def _each(parts: list[ResponsePart]) -> AsyncGenerator[ResponsePart]:
    for part in parts:
        yield part


def _is_covered(
    present: context_pb2.Cursor, document: ContextId, wanted: context_pb2.Cursor, node_id: str, coverage: LogCoverage
) -> bool:
    """Whether a document of this node, whose cursor is `present`, contains everything that `wanted` covers.

    - The state vector must include that of the cursor. Deletions are not part of state vectors, so the copy must also
      have the cursor's digest of deletions, or the update log that the cursor names, up to its number. Logs of other
      nodes are checked by `LogCoverage`.
    - A number counts only for the log of the same name. A node whose documents were restored to an older state reuses
      numbers under a new log name.
    - A cursor without log and digest says nothing about deletions.
    - A cursor of an older epoch is always covered: an epoch starts with the content of all voters, and nodes carry over
      the rest. A cursor of a newer epoch is not, because this node is behind.

    Raises:
        Invalid: MALFORMED_UPDATE, the state vector cannot be read.
    """
    if wanted.epoch and wanted.epoch < document.epoch:
        return True
    if wanted.epoch > document.epoch:
        return False
    if not (wanted.state_vector or wanted.number or wanted.deletes_digest):
        return True
    held, asked = state_vectors.decode(present.state_vector), state_vectors.decode(wanted.state_vector)
    if not state_vectors.includes(held, asked):
        return False
    if wanted.number and wanted.node_id == node_id:
        if present.log == wanted.log and present.number >= wanted.number:
            return True
    elif wanted.number and coverage.holds(wanted.node_id, document, wanted.number, wanted.log):
        return True
    has_deletions = bool(wanted.deletes_digest)
    if has_deletions and present.deletes_digest != wanted.deletes_digest:
        return False
    return has_deletions or not wanted.number
