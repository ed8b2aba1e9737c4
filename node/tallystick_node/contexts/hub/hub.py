"""Passes edits of this node's documents to the document worker, then notifies subscribers, peers and quorum waiters.

- Notifications follow the order of the update log, even if the caller of `merge` was cancelled.
- Local subscribers get an update from another node as soon as it is merged, before it is on disk. If storing it fails,
  they resync. Peers and quorum waiters are notified only of updates on disk.
- When the order is unknown because the worker died before it answered, subscribers resync by a diff.
- The hub knows documents by guid and epoch (generation of the content). Names and actors are checked by
  `DocumentService`.
- No task outlives `close`.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Final, NamedTuple, Protocol

from tallystick._common.shield import shield
from tallystick._generated import worker_pb2
from tallystick.errors import NotFound, Reason, TallystickError, Unavailable, Undecided
from tallystick.v1 import context_pb2
from tallystick_node.access.active_rules import without_recheck
from tallystick_node.contexts.hub.presence import Presence
from tallystick_node.contexts.hub.quorum import QuorumTracker
from tallystick_node.contexts.hub.subscribers import Subscribers, Subscription, UpdateItem
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.interfaces import DocumentWorker, LogCoverage, NoCoverage, OnEarly
from tallystick_node.contexts.limits import PART_BYTES
from tallystick_node.host import periodic

_log: Final = logging.getLogger(__name__)

COUNT_EVERY_S: Final = 5
"""Interval at which documents are counted."""

SETTLE_S: Final = 30.0
"""Maximum wait of a request until the worker has received earlier committed changes of the document."""

LOCAL_ORIGINS = frozenset({worker_pb2.ORIGIN_CLIENT, worker_pb2.ORIGIN_WEB})
"""Origins of edits made on this node, which are sent to other nodes."""

log = logging.getLogger(__name__)

TASK_DOCUMENTS: Final = 10_000
"""Maximum number of documents with pending tasks."""
RETRY_S: Final = 0.2
"""Wait before a failed task is repeated."""


class LocalEdit(NamedTuple):
    """Edit of a client of this node, stored on disk, to be sent to other nodes.

    An empty update announces only the number; a node that lacks the edit then requests a diff.
    """

    document: ContextId
    number: int
    update: bytes
    edit: context_pb2.Edit
    log: bytes = b""
    """Name of the update log that `number` belongs to."""


type LocalListener = Callable[[LocalEdit], None]
type Admit = Callable[[ContextId, worker_pb2.Origin.ValueType], None]


class DocumentCounts(NamedTuple):
    """Number of documents with content on this node, and of those loaded into memory."""

    documents: int
    loaded: int


class DocumentHub:
    """Entry point for reading and editing the documents of this node.

    Args:
        port: connection to the document worker.
        node_id: id of this node.
        clock: monotonic seconds.
        unix_ms: Unix time in milliseconds, for timestamps.
        voters: returns the node ids of the current voters.

    Attributes:
        audience: subscribers on this node.
        acks: progress of other nodes in this node's update logs.
        presence: presence data of connected clients.
        coverage: the part of other nodes' logs that is stored here; set by `ContextRuntime`.
        census: document counts, up to `COUNT_EVERY_S` old.
        admit: raises if committed changes forbid a merge now; set by `DocumentService`.
    """

    def __init__(
        self,
        port: DocumentWorker,
        *,
        node_id: str,
        clock: Callable[[], float],
        unix_ms: Callable[[], int],
        voters: Callable[[], frozenset[str]],
    ) -> None:
        self._port = port
        self.node_id = node_id
        self._unix_ms = unix_ms
        self._in_flight: set[asyncio.Task[worker_pb2.Merged]] = set()
        self._on_local: list[LocalListener] = []
        self._uploads = itertools.count(2**63)  # uploads of peers have lower handles
        self.audience = Subscribers()
        self.acks = QuorumTracker(node_id, voters)
        self.presence = Presence(clock)
        self.worker_tasks = WorkerTasks()
        self.coverage: LogCoverage = NoCoverage()
        self.admit: Admit = _allow_all
        self.counts = DocumentCounts(0, 0)

    @property
    def is_up(self) -> bool:
        """Whether the worker is answering."""
        return self._port.is_up

    async def count(self) -> None:
        """Update `counts` from the worker. Raises as `DocumentWorker.ask`."""
        asked = worker_pb2.Request(list_documents=worker_pb2.ListDocuments(limit=1))
        listed = (await self._port.ask(asked)).documents
        self.counts = DocumentCounts(listed.documents, listed.loaded)

    def on_local(self, listener: LocalListener) -> None:
        """Call a listener for each edit of this node's clients, in order. It must not block."""
        self._on_local.append(listener)

    # Requests to the worker.

    async def ask(self, guid: bytes, request: worker_pb2.Request) -> worker_pb2.Response:
        """Send a request after all committed changes of the document. Raises as `DocumentWorker.ask`."""
        await self._wait_tasks(guid)
        return await self._port.ask(request)

    async def merge(
        self, document: ContextId, merge: worker_pb2.Merge, sender: Subscription | None = None
    ) -> worker_pb2.Merged:
        """Check, merge and store an update, and notify subscribers and peers.

        Calls reach the worker in the order in which they are made. Cancelling the caller does not cancel the merge or
        its notifications.

        Args:
            merge: the update and its author; id and time are filled in.
            sender: subscription that is not notified, because its owner has the update.

        Raises:
            Refused: the update is invalid or too large, or the context was deleted or is in another epoch.
            Unavailable: WORKER_DOWN, the update may or may not have been merged; CONTEXT_SEALED, BEHIND,
                CONTEXT_DAMAGED; OVERLOADED.
        """
        return await shield(self.start_merge(document, merge, sender))

    def start_merge(
        self, document: ContextId, merge: worker_pb2.Merge, sender: Subscription | None = None
    ) -> asyncio.Task[worker_pb2.Merged]:
        """Start `merge` in a task that continues if its caller is cancelled."""
        merge.id.CopyFrom(document.to_proto())
        merge.now_unix_ms = self._unix_ms()
        return self._start(self._merge(document, merge, sender))

    async def upload(self, guid: bytes, update: bytes) -> int:
        """Send a large update to the worker in parts; return the handle for one `Merge.staged`. Raises as `ask`."""
        handle = next(self._uploads)
        for start in range(0, len(update), PART_BYTES):
            stage = worker_pb2.Stage(handle=handle, data=update[start : start + PART_BYTES])
            await self.ask(guid, worker_pb2.Request(stage=stage))
        return handle

    async def restore(self, document: ContextId, restore: worker_pb2.Restore) -> worker_pb2.Done:
        """Restore earlier content, as an edit of this node. Raises as `merge`."""
        restore.now_unix_ms = restore.edit.time_unix_ms = self._unix_ms()
        done: list[worker_pb2.Done] = []

        async def ask() -> worker_pb2.Merged:
            response = await self._ask_worker(document, worker_pb2.Request(restore=restore), worker_pb2.ORIGIN_CLIENT)
            done.append(response.done)
            self._notify_subscribers(document, response.done.merged, response.done.merged.update, None, is_local=True)
            return response.done.merged

        await shield(self._start(ask()))
        return done[0]

    # Quorum acknowledgements.

    def record_ack(self, peer_id: str, document: ContextId, number: int, whole: int) -> None:
        """Record that a peer stored the edits sent by this node up to `number`, and the complete log up to `whole`."""
        self.acks.record_ack(peer_id, document, number, whole)

    async def reached_quorum(self, document: ContextId, number: int, log: bytes = b"") -> None:
        """Wait until a majority has this node's log up to `number`. Raises NotFound if the document is deleted."""
        if number == 0:
            return
        if not self.acks.contains(document):
            self._notify_peers(LocalEdit(document, number, b"", context_pb2.Edit(), log))
        await self.acks.wait_quorum(document, number)

    # Committed changes of contexts.

    def on_deleted(self, guid: bytes) -> None:
        """End the subscriptions of a deleted document and have the worker remove it."""
        self.presence.remove(guid)
        self.acks.remove(guid)
        self.audience.end(guid, NotFound("the context was deleted", reason=Reason.CONTEXT_NOT_FOUND))

        async def remove() -> None:
            await self._port.ask(worker_pb2.Request(forget=worker_pb2.Forget(guid=guid, is_deleted=True)))

        self.worker_tasks.add(guid, remove, instead=True)

    def create_document(self, document: ContextId, seed: bytes) -> None:
        """Have the worker create a document with this content; do nothing if it is empty."""
        if not seed:
            return

        async def begin() -> None:
            merge = worker_pb2.Merge(
                id=document.to_proto(), origin=worker_pb2.ORIGIN_SEED, update=seed, now_unix_ms=self._unix_ms()
            )
            await self._port.ask(worker_pb2.Request(merge=merge))

        self.worker_tasks.add(document.guid, begin)

    def start_epoch(
        self,
        document: ContextId,
        base: bytes,
        schema: bytes = b"",
    ) -> None:
        """Move a document to a new epoch, and carry over edits of this node that the new base lacks.

        Args:
            base: content that the new epoch starts with.
            schema: schema of the context.
        """
        attempts = itertools.count()

        async def start() -> None:
            request = worker_pb2.StartEpoch(
                id=document.to_proto(),
                base=base,
                now_unix_ms=self._unix_ms(),
                schema=schema,
                node_id=self.node_id,
            )
            is_repeated = next(attempts) > 0
            response = await self._port.ask(worker_pb2.Request(start_epoch=request))
            is_answer_lost = is_repeated and not response.done.changed  # the last worker may have kept edits aside
            if response.done.kept_aside or is_answer_lost:
                self._on_kept_aside(document, response.done.kept_aside)
            merged = response.done.merged
            number = merged.number if merged.is_novel else 0
            self.acks.move_waiting(document, number)
            self.audience.move(document, number, merged.log)
            if merged.is_novel:
                self._notify_subscribers(document, merged, merged.update, None, is_local=True)

        self.worker_tasks.add(document.guid, start)

    async def run(self) -> None:
        """Expire presence data and count documents until cancelled."""
        for second in itertools.count():
            await periodic.sleep(1.0)
            self.presence.expire()
            self.acks.check_waiting()
            if second % COUNT_EVERY_S == 0 and self.is_up:
                with contextlib.suppress(TallystickError):  # retried at the next count
                    await self.count()

    async def close(self) -> None:
        """End all subscriptions and cancel running merges."""
        self.audience.stop()
        await self.worker_tasks.close()
        in_flight = list(self._in_flight)
        for task in in_flight:
            task.cancel()
        await asyncio.gather(*in_flight, return_exceptions=True)

    def _on_kept_aside(self, document: ContextId, count: int) -> None:
        """End all waiting for a majority: the new epoch may lack edits, so their authors must send them again."""
        error = Unavailable(
            "the context was compacted, and this node may not have converted all edits", reason=Reason.BEHIND
        )
        self.acks.remove(document.guid, error)
        self.audience.end(document.guid, error)
        if count:
            extra = {"event": "context_edits_kept_aside", "guid": document.guid.hex(), "edits": count}
            _log.warning("kept aside late edits of a context; `tallystick context late-edits` shows them", extra=extra)

    def _start(self, merging: Coroutine[None, None, worker_pb2.Merged]) -> asyncio.Task[worker_pb2.Merged]:
        task = asyncio.get_running_loop().create_task(merging, name="merge")
        self._in_flight.add(task)
        task.add_done_callback(self._on_merge_ended)
        return task

    def _on_merge_ended(self, task: asyncio.Task[worker_pb2.Merged]) -> None:
        self._in_flight.discard(task)
        if not task.cancelled():
            task.exception()  # marks the exception as retrieved, in case the caller was cancelled

    async def _merge(
        self, document: ContextId, merge: worker_pb2.Merge, sender: Subscription | None
    ) -> worker_pb2.Merged:
        sent_early = False

        def send_early(response: worker_pb2.Response) -> None:
            nonlocal sent_early
            sent_early = True
            self._notify_subscribers(
                document, response.merged, response.merged.update or merge.update, sender, is_local=False
            )

        try:
            response = await self._ask_worker(document, worker_pb2.Request(merge=merge), merge.origin, send_early)
        except TallystickError:
            if sent_early:
                self.audience.require_resync(document.guid)  # it was not stored, so its number may be reused
            raise
        merged = response.merged
        if not sent_early:
            self._notify_subscribers(
                document, merged, merged.update or merge.update, sender, is_local=merge.origin in LOCAL_ORIGINS
            )
        return merged

    async def _wait_tasks(self, guid: bytes) -> None:
        if self.worker_tasks.is_idle(guid):
            return
        try:
            async with asyncio.timeout(SETTLE_S):
                await self.worker_tasks.wait_idle(guid)
        except TimeoutError:
            message = "the document worker of this node has not received the newest changes of contexts yet"
            raise Unavailable(message, reason=Reason.WORKER_DOWN) from None

    async def _ask_worker(
        self,
        document: ContextId,
        request: worker_pb2.Request,
        origin: worker_pb2.Origin.ValueType,
        on_early: OnEarly | None = None,
    ) -> worker_pb2.Response:
        await self._wait_tasks(document.guid)
        self.admit(document, origin)  # an await after this could let edits into a read-only document
        try:
            return await self._port.ask(request, on_early)
        except TallystickError as error:
            if error.reason is Reason.WORKER_DOWN:
                self.audience.require_resync(document.guid)  # the update may be merged, but its number is unknown
            raise

    def _notify_subscribers(
        self,
        document: ContextId,
        merged: worker_pb2.Merged,
        update: bytes,
        sender: Subscription | None,
        *,
        is_local: bool,
    ) -> None:
        if merged.lacks_state_vector or merged.is_unconverted:
            return
        if merged.is_novel and not update:
            self.audience.require_resync(document.guid)  # it was uploaded in parts, so its bytes are not at hand
        elif merged.is_novel:
            pushed = UpdateItem(merged.number, update, merged.edit, merged.state_vector, merged.log)
            self.audience.push(document, pushed, None if merged.is_preparation else sender)
        if is_local:
            self.acks.record_merged(document, merged.number, is_novel=merged.is_novel)
            published = update if merged.is_novel else b""
            self._notify_peers(LocalEdit(document, merged.number, published, merged.edit, merged.log))

    def _notify_peers(self, edit: LocalEdit) -> None:
        for listener in self._on_local:
            listener(edit)


def _allow_all(document: ContextId, origin: worker_pb2.Origin.ValueType) -> None:
    """Allow every merge; default of `DocumentHub.admit`."""
    del document, origin


class WorkerTask(Protocol):
    """Idempotent task for the document worker."""

    async def __call__(self) -> None:
        """Run the task. Raises Unavailable or Undecided if it must be repeated; other errors drop it."""
        ...


class WorkerTasks:
    """Pending tasks by document.

    - The tasks of a document run one after another, and before any other request for it (`wait_idle`).
    - A task that fails because the worker is down is repeated. All tasks are idempotent.
    - The table is limited. Above the limit, and after a start, `needs_full_scan` is set: then all documents of the
      registry are compared with those of the worker (`ContextReconciler`).
    """

    def __init__(self) -> None:
        self._tasks: dict[bytes, deque[WorkerTask]] = {}
        self._running: dict[bytes, asyncio.Task[None]] = {}
        self.needs_full_scan = True

    def __len__(self) -> int:
        return len(self._tasks)

    def add(self, guid: bytes, task: WorkerTask, *, instead: bool = False) -> None:
        """Append a task of a document; with `instead`, replace its running and pending tasks."""
        if instead and (doing := self._running.pop(guid, None)) is not None:
            doing.cancel()
            self._tasks.pop(guid, None)
        worker_tasks = self._tasks.get(guid)
        if worker_tasks is not None:
            worker_tasks.append(task)
        elif len(self._tasks) >= TASK_DOCUMENTS:
            self.needs_full_scan = True
        else:
            worker_tasks = self._tasks[guid] = deque([task])
            self._running[guid] = asyncio.get_running_loop().create_task(
                self._run_tasks(guid, worker_tasks), name="chore", context=without_recheck()
            )

    async def wait_idle(self, guid: bytes) -> None:
        """Wait until a document has no pending tasks. The caller sets a timeout."""
        while (doing := self._running.get(guid)) is not None:
            await asyncio.wait((doing,))

    def is_idle(self, guid: bytes) -> bool:
        """Whether a document has no pending tasks."""
        return guid not in self._running

    async def close(self) -> None:
        """Cancel all tasks. The scan after the next start finds them again."""
        doing = list(self._running.values())
        for task in doing:
            task.cancel()
        await asyncio.gather(*doing, return_exceptions=True)

    async def _run_tasks(self, guid: bytes, worker_tasks: deque[WorkerTask]) -> None:
        try:
            while worker_tasks:
                await _retry_until_done(guid, worker_tasks[0])
                worker_tasks.popleft()
        finally:
            if self._tasks.get(guid) is worker_tasks:  # else `add` replaced the queue
                del self._tasks[guid], self._running[guid]


async def _retry_until_done(guid: bytes, task: WorkerTask) -> None:
    while True:
        try:
            await task()
        except Unavailable, Undecided:
            await asyncio.sleep(RETRY_S)
        except TallystickError as error:
            why = {"event": "chore_refused", "guid": guid.hex(), "why": str(error)}
            log.warning("document worker rejected a committed change", extra=why)
            return
        else:
            return
