"""Reads and edits of documents for workflows, which need a majority for both.

- A read has every edit that a majority had before it, and nothing that only a minority has.
- A run stores its update before it sends it, so several workers may send the same one. Merging twice is harmless.
- Such an update is never converted to a later epoch. It is either in the seal of its own epoch, or nowhere.
- The calls for one document take turns. So the voters usually agree at a read, which then only compares digests.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from typing import Final

from tallystick._rpc.cancellation import cancel_all
from tallystick._shared.keyed_locks import KeyedLocks
from tallystick.errors import Compacted, Conflict, Reason, TallystickError, Unavailable, Undecided
from tallystick.peer.v1 import peer_pb2
from tallystick.v1 import context_pb2
from tallystick.worker.v1 import worker_pb2
from tallystick_node.contexts.hub.hub import DocumentHub
from tallystick_node.contexts.ids import Caller, ContextId
from tallystick_node.contexts.interfaces import Comparison
from tallystick_node.contexts.limits import RUN_CAUSE, UPDATE_BYTES
from tallystick_node.contexts.services.documents import DocumentService
from tallystick_node.contexts.services.queries import DocumentQueries, ResponsePart
from tallystick_node.contexts.services.registry import ContextRegistry, check_writer
from tallystick_node.core import limits as core_limits
from tallystick_node.core.checks import check_bytes
from tallystick_node.core.contexts import ContextRecord, not_found
from tallystick_node.services.replicated_log import Consistency, ReadOptions

_AGREE_S: Final = 0.1
"""How long a read waits for a majority with the same digest, before it exchanges edits with the voters."""
_NO_UPDATE: Final = b"\x00\x00"


class RunEditService:
    """Serves `ReadForRun` and `EditForRun`.

    Args:
        fetch: merges the edits of a document that another member has now.
        voters: returns the ids of the current voters.
    """

    def __init__(
        self,
        registry: ContextRegistry,
        documents: DocumentService,
        hub: DocumentHub,
        compare: Comparison,
        fetch: Callable[[str, ContextId], Awaitable[None]],
        voters: Callable[[], frozenset[str]],
    ) -> None:
        self._registry, self._documents, self._hub = registry, documents, hub
        self._compare, self._fetch, self._voters = compare, fetch, voters
        self._turns, self._queries = KeyedLocks(), DocumentQueries(hub)

    async def read(
        self, request: context_pb2.ReadForRunRequest, caller: Caller
    ) -> tuple[ContextRecord, list[ResponsePart]]:
        """Return what the caller's replica lacks of the document that a majority has, or no parts during a backup.

        Raises:
            NotFound: the context does not exist.
            Unavailable: no majority answers, or the document is being compacted.
        """
        if await self._is_held(self._hub.node_id):
            return await self._newest(request.context, caller), []
        async with self.agreed(request.context, caller) as record:
            document = ContextId(record.guid, record.epoch)
            is_same = ContextId(request.guid, request.epoch) == document
            known, after = (request.state_vector, request.number) if is_same else (b"", 0)
            parts = await self._queries.run_updates(document, known, after)
            if after and parts[0].cursor.log != request.log:  # The number belongs to another node's log.
                parts = await self._queries.run_updates(document, known, 0)
        return record, parts if await self._is_free_of_backups() else []

    @contextlib.asynccontextmanager
    async def agreed(self, ref: context_pb2.ContextRef, caller: Caller) -> AsyncGenerator[ContextRecord]:
        """Let the block read all that a majority has. When it has ended, a majority has all that it has read."""
        record = await self._newest(ref, caller)
        document = ContextId(record.guid, record.epoch)
        async with self._turn(record, caller):
            if not (ours := await self._digest(document, self._hub.node_id)):
                await self._documents.described(record)  # That gives a new document its initial content.
                ours = await self._digest(document, self._hub.node_id)
            is_agreed = False
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_AGREE_S):
                    is_agreed = await self._holds_for_majority(partial(self._has_digest, document, ours))
            if not is_agreed:
                await self._catch_up(document)
            yield record
            if not is_agreed or ours != await self._digest(document, self._hub.node_id):
                # Peers acknowledge an update that adds nothing only once they have this node's whole log.
                await self._merge(document, worker_pb2.Merge(update=_NO_UPDATE))

    async def edit(
        self, request: context_pb2.EditForRunRequest, caller: Caller
    ) -> context_pb2.RunEditOutcome.ValueType:
        """Merge an update unless the document has it, and return once a majority has it or it cannot be merged.

        Raises:
            Refused: the context was deleted, or as `DocumentHub.merge`.
            Unavailable, Undecided: send the update again.
        """
        check_bytes("update", request.update, UPDATE_BYTES)
        check_bytes("actor", caller.actor.encode(), core_limits.ACTOR_BYTES)
        record = await self._newest(request.context, caller)
        if record.guid != request.guid:
            raise not_found(record.namespace, record.name, request.guid)
        await check_writer(self._registry, request.writer, record.namespace, caller.actor, caller.timeout_s)
        if not 0 < request.epoch <= record.epoch:  # The cluster was restored from a backup.
            return context_pb2.RUN_EDIT_OUTCOME_UNKNOWN
        edit = context_pb2.Edit(writer=request.writer, actor=caller.actor, cause=RUN_CAUSE, node_id=self._hub.node_id)
        edit.time_unix_ms = request.time_unix_ms
        merge = worker_pb2.Merge(update=request.update, edit=edit, schema=record.schema)
        merge.from_epoch = request.epoch if request.epoch < record.epoch else 0
        document = ContextId(record.guid, record.epoch)
        try:
            async with self._turn(record, caller):
                if (merged := await self._merge(document, merge)).lacks_state_vector:
                    await self._catch_up(document)
                    merged = await self._merge(document, merge)
        except Compacted:
            return context_pb2.RUN_EDIT_OUTCOME_UNKNOWN
        except Unavailable as error:
            if error.reason is Reason.CONTEXT_SEALED:
                raise
            raise Undecided(error.message) from error
        if not await self._is_free_of_backups():
            return context_pb2.RUN_EDIT_OUTCOME_DELAYED
        if merged.lacks_state_vector:
            return context_pb2.RUN_EDIT_OUTCOME_UNKNOWN
        return context_pb2.RUN_EDIT_OUTCOME_OUTDATED if merged.is_unconverted else context_pb2.RUN_EDIT_OUTCOME_STORED

    async def _is_free_of_backups(self) -> bool:
        """Return whether a majority has no hold. Any backup then either has this call's edits, or lacks its result."""
        holds = [await self._is_held(self._hub.node_id)]

        async def answers(voter: str) -> bool:
            holds.append(await self._is_held(voter))
            return True

        return await self._holds_for_majority(answers) and not any(holds)

    async def _is_held(self, node_id: str) -> bool:
        request = peer_pb2.CompareContextsRequest(backup_hold=peer_pb2.BACKUP_HOLD_ASK)
        return (await self._compare(node_id, request)).is_held

    async def _newest(self, ref: context_pb2.ContextRef, caller: Caller) -> ContextRecord:
        newest = ReadOptions(Consistency.LINEARIZABLE, 0, caller.timeout_s)
        return await self._registry.describe(ref.namespace, ref.name, newest)

    @contextlib.asynccontextmanager
    async def _turn(self, record: ContextRecord, caller: Caller) -> AsyncGenerator[None]:
        """Wait for the other calls of a document. Raise `Unavailable` if the time or the epoch ends meanwhile."""
        try:
            async with asyncio.timeout(caller.timeout_s), self._turns.hold(record.guid):
                yield
        except TimeoutError:
            raise Unavailable(f"no majority confirmed context {record.name!r} in time", reason=Reason.BEHIND) from None
        except Conflict as error:  # The worker has another epoch.
            self._documents.following.create_if_missing(record.guid)
            raise Unavailable(error.message, reason=Reason.BEHIND) from None
        # A new epoch ends the wait for a majority, whether it has the update or not.
        if (now := self._documents.following.record(record.guid)) is None or now.epoch != record.epoch:
            raise Unavailable(f"context {record.name!r} was compacted or deleted meanwhile", reason=Reason.BEHIND)

    async def _merge(self, document: ContextId, merge: worker_pb2.Merge) -> worker_pb2.Merged:
        merge.origin = worker_pb2.ORIGIN_CLIENT
        merged = await self._hub.merge(document, merge)
        if not (merged.lacks_state_vector or merge.from_epoch):
            await self._hub.reached_quorum(document, merged.number, merged.log)
        return merged

    async def _catch_up(self, document: ContextId) -> None:
        ours = await self._digest(document, self._hub.node_id)

        async def fetched(voter: str) -> bool:
            if await self._digest(document, voter) not in (ours, b""):
                await self._fetch(voter, document)
            return True

        if not await self._holds_for_majority(fetched):
            raise Unavailable("no majority of the nodes answers for this context", reason=Reason.BEHIND)

    async def _has_digest(self, document: ContextId, digest: bytes, voter: str) -> bool:
        return await self._digest(document, voter) == digest

    async def _digest(self, document: ContextId, node_id: str) -> bytes:
        """Return the digest of a node's copy, which is empty if the node has none."""
        reply = await self._compare(node_id, peer_pb2.CompareContextsRequest(guid=document.guid, skips_content=True))
        return reply.documents[0].digest if reply.documents else b""

    async def _holds_for_majority(self, check: Callable[[str], Awaitable[bool]]) -> bool:
        """Check the other voters at once, and return as soon as enough have passed. This node counts as passed."""

        async def passes(voter: str) -> bool:
            with contextlib.suppress(TallystickError):
                return voter == self._hub.node_id or await check(voter)
            return False

        tasks = [asyncio.create_task(passes(voter)) for voter in sorted(self._voters())]
        try:
            while sum(task.done() and task.result() for task in tasks) * 2 <= len(tasks):
                if not (pending := [task for task in tasks if not task.done()]):
                    return False
                await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            return True
        finally:
            await cancel_all(tasks)
