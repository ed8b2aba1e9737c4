"""Reads and edits of documents for workflows, which need a majority for both.

- A read has every edit that a majority had before it, and nothing that only a minority has.
- A run stores its update before it sends it, so several workers may send the same one. Merging twice is harmless.
- Such an update is never converted to a later epoch. It is either in the seal of its own epoch, or nowhere.
- A node serves one call for a document at a time. So the voters usually agree at a read, which only compares digests.
- An edit has a turn (`replication/turns.py`), and is merged only within `_MERGE_S` of renewing it. So if no member has
  the update that long after its turn has ended, none ever will, and the run can make a new one.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from typing import Final, Protocol

from tallystick._common.cancellation import cancel_all
from tallystick._common.keyed_locks import KeyedLocks
from tallystick._generated import peer_pb2, worker_pb2
from tallystick.errors import Compacted, Conflict, NoLeader, Reason, Refused, TallystickError, Unavailable, Undecided
from tallystick.v1 import context_pb2
from tallystick_node.contexts.hub.hub import DocumentHub
from tallystick_node.contexts.ids import Caller, ContextId
from tallystick_node.contexts.limits import RUN_CAUSE, UPDATE_BYTES
from tallystick_node.contexts.services.documents import DocumentService
from tallystick_node.contexts.services.queries import DocumentQueries, ResponsePart
from tallystick_node.contexts.services.registry import ContextRegistry, check_writer
from tallystick_node.contexts.updates import state_vectors
from tallystick_node.core import limits as core_limits
from tallystick_node.core.checks import check_bytes
from tallystick_node.core.contexts import ContextRecord, not_found
from tallystick_node.services.replicated_log import Consistency, ReadOptions
from tallystick_node.versions import Since

_AGREE_S: Final = 0.1
"""How long a read waits for a majority with the same digest, before it exchanges edits with the voters."""
_MERGE_S: Final = 0.5
_LOOK_S: Final = 2.0
"""How long a node waits for each member when it looks for an update whose turn has ended."""
_NO_UPDATE: Final = b"\x00\x00"


class _Exchange(Protocol):
    """The methods of `ContextExchange` that this service uses."""

    async def compare(
        self, node_id: str, request: peer_pb2.CompareContextsRequest
    ) -> peer_pb2.CompareContextsReply: ...

    async def fetch_edits(self, peer_id: str, document: ContextId) -> None: ...

    async def fetch_document(self, document: ContextId, within_s: float) -> list[str]: ...


class RunEditService:
    """Serves `ReadForRun` and `EditForRun`.

    Args:
        voters: returns the ids of the current voters.
        leader: returns the id of the leader, if one is known.
        version: returns the newest peer version that every member reads.
    """

    def __init__(
        self,
        registry: ContextRegistry,
        documents: DocumentService,
        hub: DocumentHub,
        exchange: _Exchange,
        voters: Callable[[], frozenset[str]],
        leader: Callable[[], str | None],
        version: Callable[[], int],
    ) -> None:
        self._registry, self._documents, self._hub = registry, documents, hub
        self._exchange, self._voters, self._leader, self._version = exchange, voters, leader, version
        self._locks, self._queries = KeyedLocks(), DocumentQueries(hub)

    async def read(
        self, request: context_pb2.ReadForRunRequest, caller: Caller
    ) -> tuple[ContextRecord, list[ResponsePart], bytes]:
        """Return what the caller's replica lacks of the document that a majority has, and the token of its turn.

        There are no parts during a backup, or if the caller has asked for a turn and must still wait.

        Raises:
            NotFound: the context does not exist.
            Unavailable: no majority answers, or the document is being compacted.
        """
        if await self._is_held(self._hub.node_id):
            return await self._newest(request.context, caller), [], b""
        turn = b""
        if request.turn_holder and self._version() >= Since.RUN_EDIT_TURNS:
            check_bytes("turn_holder", request.turn_holder.encode(), core_limits.ACTOR_BYTES)
            record = await self._newest(request.context, caller)
            if not (turn := await self._ask_leader(record.guid, peer_pb2.TurnRequest(begin=request.turn_holder))):
                return record, [], b""
        async with self.agreed(request.context, caller) as record:
            document = ContextId(record.guid, record.epoch)
            is_same = ContextId(request.guid, request.epoch) == document
            known, after = (request.state_vector, request.number) if is_same else (b"", 0)
            parts = await self._queries.run_updates(document, known, after)
            if after and parts[0].cursor.log != request.log:  # The number belongs to another node's log.
                parts = await self._queries.run_updates(document, known, 0)
        return record, parts if await self._is_free_of_backups() else [], turn

    @contextlib.asynccontextmanager
    async def agreed(self, ref: context_pb2.ContextRef, caller: Caller) -> AsyncGenerator[ContextRecord]:
        """Let the block read all that a majority has. When it has ended, a majority has all that it has read."""
        record = await self._newest(ref, caller)
        document = ContextId(record.guid, record.epoch)
        async with self._alone(record, caller):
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
        try:
            outcome = (
                await self._edit(record, request, caller) if request.update else context_pb2.RUN_EDIT_OUTCOME_STORED
            )
        except Refused:
            await self._end_turn(request)
            raise
        if outcome != context_pb2.RUN_EDIT_OUTCOME_DELAYED:
            await self._end_turn(request)
        return outcome

    async def _edit(
        self, record: ContextRecord, request: context_pb2.EditForRunRequest, caller: Caller
    ) -> context_pb2.RunEditOutcome.ValueType:
        await check_writer(self._registry, request.writer, record.namespace, caller.actor, caller.timeout_s)
        if not 0 < request.epoch <= record.epoch:  # The cluster was restored from a backup.
            return context_pb2.RUN_EDIT_OUTCOME_UNKNOWN
        edit = context_pb2.Edit(writer=request.writer, actor=caller.actor, cause=RUN_CAUSE, node_id=self._hub.node_id)
        edit.time_unix_ms = request.time_unix_ms
        merge = worker_pb2.Merge(update=request.update, edit=edit, schema=record.schema)
        merge.from_epoch = request.epoch if request.epoch < record.epoch else 0
        document = ContextId(record.guid, record.epoch)
        try:
            async with self._alone(record, caller):
                merged = await self._merge_in_turn(document, merge, request)
                if merged is not None and merged.lacks_state_vector:
                    await self._catch_up(document)
                    merged = await self._merge_in_turn(document, merge, request)
            if merged is None:
                await asyncio.sleep(_MERGE_S)
                silent = await self._exchange.fetch_document(document, min(_LOOK_S, caller.timeout_s / 3))
                async with self._alone(record, caller):
                    if not await self._has(document, request):
                        return context_pb2.RUN_EDIT_OUTCOME_LATE if silent else context_pb2.RUN_EDIT_OUTCOME_OUTDATED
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

    async def _merge_in_turn(
        self, document: ContextId, merge: worker_pb2.Merge, request: context_pb2.EditForRunRequest
    ) -> worker_pb2.Merged | None:
        """Merge an update, or return None if its turn has ended and this node lacks it."""
        if request.turn and not merge.from_epoch:
            asked_s = (loop := asyncio.get_running_loop()).time()
            if not await self._ask_leader(request.guid, peer_pb2.TurnRequest(renew=request.turn)):
                return await self._merge(document, merge) if await self._has(document, request) else None
            if loop.time() - asked_s > _MERGE_S:
                raise NoLeader("the leader has confirmed the turn of an edit too slowly")
        return await self._merge(document, merge)

    async def _has(self, document: ContextId, request: context_pb2.EditForRunRequest) -> bool:
        clocks = state_vectors.decode((await self._queries.describe(document)).cursor.state_vector)
        return clocks.get(request.writer, 0) >= request.end_clock

    async def _end_turn(self, request: context_pb2.EditForRunRequest) -> None:
        if request.turn:
            with contextlib.suppress(TallystickError):  # It also ends by itself.
                await self._ask_leader(request.guid, peer_pb2.TurnRequest(end=request.turn))

    async def _ask_leader(self, guid: bytes, turn: peer_pb2.TurnRequest) -> bytes:
        """Call this after a linearizable read, so that the leader is no older than any token of the caller."""
        if (leader := self._leader()) is None:
            raise NoLeader("there is no leader to give a turn to an edit")
        return (await self._exchange.compare(leader, peer_pb2.CompareContextsRequest(guid=guid, turn=turn))).turn

    async def _is_free_of_backups(self) -> bool:
        """Return whether a majority has no hold. Any backup then either has this call's edits, or lacks its result."""
        holds = [await self._is_held(self._hub.node_id)]

        async def answers(voter: str) -> bool:
            holds.append(await self._is_held(voter))
            return True

        return await self._holds_for_majority(answers) and not any(holds)

    async def _is_held(self, node_id: str) -> bool:
        request = peer_pb2.CompareContextsRequest(backup_hold=peer_pb2.BACKUP_HOLD_ASK)
        return (await self._exchange.compare(node_id, request)).is_held

    async def _newest(self, ref: context_pb2.ContextRef, caller: Caller) -> ContextRecord:
        newest = ReadOptions(Consistency.LINEARIZABLE, 0, caller.timeout_s)
        return await self._registry.describe(ref.namespace, ref.name, newest)

    @contextlib.asynccontextmanager
    async def _alone(self, record: ContextRecord, caller: Caller) -> AsyncGenerator[None]:
        """Wait for the other calls of a document. Raise `Unavailable` if the time or the epoch ends meanwhile."""
        try:
            async with asyncio.timeout(caller.timeout_s), self._locks.hold(record.guid):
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
                await self._exchange.fetch_edits(voter, document)
            return True

        if not await self._holds_for_majority(fetched):
            raise Unavailable("no majority of the nodes answers for this context", reason=Reason.BEHIND)

    async def _has_digest(self, document: ContextId, digest: bytes, voter: str) -> bool:
        return await self._digest(document, voter) == digest

    async def _digest(self, document: ContextId, node_id: str) -> bytes:
        """Return the digest of a node's copy, which is empty if the node has none."""
        reply = await self._exchange.compare(
            node_id, peer_pb2.CompareContextsRequest(guid=document.guid, skips_content=True)
        )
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
