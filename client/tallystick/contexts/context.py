"""The public class `Context`: an open shared document with a live local replica.

A context belongs to the thread of its event loop.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Final, Self

from tallystick._client_state.calls import ClientCalls
from tallystick._common.cancellation import cancel_and_wait
from tallystick._connection.calls import check_may_write
from tallystick._model.cursor import Cursor
from tallystick._model.json import JSON
from tallystick._model.log import Consistency
from tallystick.agents.agent import Agent
from tallystick.contexts.changes import Change
from tallystick.contexts.changes_since import changes_between, changes_since
from tallystick.contexts.delivery import Ack, ClosingAck, Delivery
from tallystick.contexts.node_records import BlameLine, Edit, Overlap, Version
from tallystick.contexts.presence import Presence, ReplicaPresence
from tallystick.contexts.registry import Contexts
from tallystick.contexts.rejected_edits import Refusal
from tallystick.contexts.replica_state import ReplicaState
from tallystick.contexts.resolve_overlaps import OverlapResolver, Resolver
from tallystick.contexts.seed import as_json
from tallystick.contexts.store import Store, StoredReplica
from tallystick.contexts.stored_context import (
    At,
    RestoreNotReceived,
    SnapshotReader,
    StoredContext,
)
from tallystick.contexts.subscribers import ChangeOrLagged, Subscribers
from tallystick.contexts.sync_link import DocumentSource, SyncLink
from tallystick.contexts.transaction import Transaction
from tallystick.contexts.typed_document import Document
from tallystick.contexts.views.board import BoardView
from tallystick.contexts.views.claims import Claims
from tallystick.contexts.views.counter import CounterView
from tallystick.contexts.views.list import ListView
from tallystick.contexts.views.map import MapView
from tallystick.contexts.views.register import RegisterView
from tallystick.contexts.views.root import set_all_root_types
from tallystick.contexts.views.set import SetView
from tallystick.contexts.views.text import TextView
from tallystick.contexts.views.views import Views
from tallystick.contexts.writer_ids import WriterIdClient
from tallystick.errors import Compacted, Invalid, Unavailable
from tallystick.runs.unrecorded import check_in_step
from tallystick.workflows.claim_table import claims_agent
from tallystick.workflows.store import WorkflowStore

if TYPE_CHECKING:
    from tallystick._client import Client

logger: Final = logging.getLogger(__name__)

OFFLINE_AFTER_S: Final = 2.0
"""How long opening waits for a node if the local store has the document, or for one with this client's last edits."""


class Context:
    """A shared document with a live local replica. Created by `Client.context`; used as `async with`.

    Edits change the local replica at once and never wait; they are sent in the background. `flush` waits until they are
    stored. The end of the block waits until a majority has them. With `ack="local"` one node is enough, and with a
    local store none is needed.

    Raises, at the end of the block:
        Unavailable: edits are lost, since no node received them in time, and there is no local store. If they were
            sent, so that a node may have stored them, the error is also `Undecided`.
        Undecided: only one node is known to have the edits. It passes them on when it can, so don't repeat them.
        Refused: an edit was refused since the last flush, and there is no `on_refused` callback.

    Example:
        async with client.context("plan") as plan:
            plan.map("tasks")["t1"] = "claimed by migrator"
            await plan.flush()
    """

    def __init__(
        self,
        calls: ClientCalls,
        contexts: Contexts,
        writers: WriterIdClient,
        origin: DocumentSource,
        store: Store,
        *,
        ack: ClosingAck = "quorum",
        timeout_s: float,
    ) -> None:
        self._calls, self._contexts = calls, contexts
        self._origin, self._store, self._timeout_s = origin, store, timeout_s
        self._audience = Subscribers()
        self._state = ReplicaState(
            actor=origin.actor,
            store=store,
            unix_ms=calls.runtime.unix_ms,
            on_changes=self._audience.notify,
            check_edit=self._check_edit,
        )
        patience_s = min(OFFLINE_AFTER_S, timeout_s / 2)
        self._link = SyncLink(calls, contexts, writers, origin, self._state, store, patience_s=patience_s)
        self._delivery = Delivery(self.name, self._state, store, self._link.status, self._link.seek_majority, ack)
        self._stored = StoredContext(calls, contexts, origin.ref, actor=origin.actor)
        self._past = SnapshotReader(calls, origin.ref)
        self._presence = ReplicaPresence(
            calls, origin.ref, actor=origin.actor, writer=self._state.writer_now, contacts=contexts.contacts
        )
        self._views = Views(self, self._make_claims)
        self._resolver = OverlapResolver(self, self._views, self._stored, calls, origin.ref)
        self._holder = calls.runtime.new_key()
        self._runner: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return f"Context({self.name!r}, namespace={self._origin.ref.namespace!r})"

    async def __aenter__(self) -> Self:
        if self._runner is not None:
            raise RuntimeError("a context can be opened only once")
        check_may_write()
        self._calls.check_open()
        kept = await self._store.open()
        if self._contexts.has_deleted(kept.guid):  # deleted by this client: start with an empty replica
            kept = StoredReplica()
        try:
            self._holder = await self._store.claims_holder(self._holder)
            self._link.supply.open(kept)
            self._presence.continue_after(self._link.supply.presence_clock)
            self._runner = asyncio.create_task(self._synchronize())
            await self._wait_opened(is_held=bool(kept.guid) and self._origin.after is None)
            self._calls.observing.track_context(self.name, lambda: self._link.status.cursor)
        except BaseException:
            await self._end()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            problem = await self._delivery.finish(self._timeout_s, has_failed=kind is not None)
        finally:
            await self._end()
        if problem is not None and kind is None:
            raise problem
        if problem is not None:
            logger.error("%s", problem)

    @property
    def name(self) -> str:
        """Name of the context."""
        return self._origin.ref.name

    @property
    def client(self) -> Client:
        """The client that this object came from."""
        return self._calls.client

    @property
    def actor(self) -> str:
        """Name under which the edits are recorded."""
        return self._origin.actor

    @property
    def guid(self) -> bytes:
        """Unique id of the document, 16 bytes. It never changes, and is not reused."""
        return self._state.guid

    @property
    def epoch(self) -> int:
        """Generation of the document, from 1. Each compaction starts a new one."""
        return self._state.epoch

    @property
    def writer(self) -> int:
        """Writer id of this replica, its Yjs client id. No other open replica uses it.

        Raises:
            Unavailable: there is no id yet, and no node is reachable to assign one.
        """
        return self._state.replica.writer

    @property
    def schema(self) -> JSON:
        """Schema of the context: `{"roots": {name: {"type": ...}}, "strict": ...}`, or None."""
        return self._link.schema.current()

    @property
    def doc(self) -> Document:
        """The replica as a `pycrdt.Doc`. The object may be replaced: don't keep a reference across an `await`.

        The blocking client doesn't have this property.
        """
        return self._state.replica.doc

    @property
    def is_online(self) -> bool:
        """Whether a node is connected and the replica has caught up with it."""
        return self._link.status.is_online

    @property
    def unsent(self) -> int:
        """Number of local edits that no majority has acknowledged yet."""
        return len(self._state.outbox)

    @property
    def cursor(self) -> Cursor:
        """Cursor of what the replica contains, as last acknowledged by a node. Read it after a `flush` to pass it on.

        Raises:
            Unavailable: no node was reached yet.
        """
        if self._link.status.cursor is None:
            raise Unavailable("no connection to a node since the context was opened")
        return self._link.status.cursor

    def unix_ms(self) -> int:
        """Return this machine's time in milliseconds since 1970."""
        return self._calls.runtime.unix_ms()

    def map(self, name: str) -> MapView:
        """Return a view of a root as a map. Of concurrent writes to a key, one wins."""
        return self._views.map(name)

    def list(self, name: str) -> ListView:
        """Return a view of a root as a list."""
        return self._views.list(name)

    def text(self, name: str) -> TextView:
        """Return a view of a root as a text."""
        return self._views.text(name)

    def counter(self, name: str) -> CounterView:
        """Return a view of a root as a counter. Concurrent additions are summed."""
        return self._views.counter(name)

    def set(self, name: str) -> SetView:
        """Return a view of a root as a set. Adding wins over a concurrent removal."""
        return self._views.set(name)

    def register(self, name: str) -> RegisterView:
        """Return a view of a root as a register that keeps all concurrent values."""
        return self._views.register(name)

    def board(self, name: str) -> BoardView:
        """Return a view of a root as a task board. Fields of tasks merge; claims are granted by a majority."""
        return self._views.board(name)

    def to_json(self) -> dict[str, JSON]:
        """Return the content as JSON, one key for each root."""
        return self._views.to_json()

    def transaction(self, cause: str = "") -> Transaction:
        """Group edits into one update. A nested transaction is part of the outer one.

        If the block raises, its edits are undone, but not those that other tasks make meanwhile. `async with` also
        waits until the edit is in the local store, if there is one.

        Args:
            cause: reason to record with the edit.

        Raises:
            Unavailable: there is no writer id, and no node is reachable to assign one.
            Overloaded: too many edits wait for a majority.
            Invalid: the edit is larger than 1 MiB; it was undone.
        """
        return Transaction(self, self._views, self._state.replica.transaction(cause))

    def undo(self) -> bool:
        """Undo the last local transaction, but no edits of others. Return False if there is none."""
        with self._views.reverting():
            return self._state.replica.undo()

    def redo(self) -> bool:
        """Redo what was undone last. Return False if there is nothing to redo, or if there were edits since."""
        with self._views.reverting():
            return self._state.replica.redo()

    async def flush(self, *, ack: Ack = "quorum", timeout_s: float | None = None) -> Cursor | None:
        """Wait until all edits made so far are stored as safely as `ack` demands.

        Args:
            ack: "disk": in the local store; without a store, returns at once. "local": on the disk of one node.
                "quorum": on the disks of a majority.

        Returns:
            With "quorum", the cursor of what the replica contains then. With the other levels, it is the newest one
            from a node, which may lack earlier edits after a failover; None with "disk" if no node was reached yet.

        Raises:
            Unavailable: this was not reached in time. The edits are kept, and sent later.
            Refused: edits were refused since the last flush. The error's attribute `refusals` has a `Refusal` for each.
        """
        await self._delivery.flush(ack, self._timeout_s if timeout_s is None else timeout_s)
        return self._link.status.cursor

    def on_refused(self, callback: Callable[[Refusal], None]) -> Callable[[], None]:
        """Call the function with each edit that is refused permanently. Return a function that unsubscribes it."""
        return self._state.refusals.listen(callback)

    @property
    def refused(self) -> Sequence[Refusal]:
        """The refused edits, oldest first. They are kept, also in the local store, until `forget_refused` is called."""
        return self._state.refusals.kept

    def forget_refused(self) -> None:
        """Drop the edits in `refused`, once the program has dealt with them."""
        self._state.refusals.forget()

    # Watching.

    def observe(self, callback: Callable[[Sequence[Change]], None]) -> Callable[[], None]:
        """Call the function with the changes of each edit, local or remote. Return a function that unsubscribes it.

        If it raises, that is logged. It may edit the context, but not without end: after 100 edits that callbacks made
        because of each other, further ones are refused.
        """
        self._watch()
        return self._audience.add(callback)

    def changes(self) -> AsyncGenerator[ChangeOrLagged]:
        """Iterate over all changes from now on, in order. `Lagged` replaces changes that were not read in time.

        Raises:
            NotFound: the context was deleted.
            Denied: the right to read it was revoked.
            TallystickError: another error that closed the context; `Unavailable` if it or its client was closed.
        """
        self._watch()
        return self._audience.iterate(self._audience.open_queue())

    async def since(self, cursor: Cursor, *, timeout_s: float | None = None) -> Sequence[Change]:
        """Return the changes since a cursor, in order, with their authors where known.

        Raises:
            Compacted: neither this replica nor the cursor's node has so old a state, or the cursor is older than the
                last compaction.
            Invalid: the cursor belongs to another document.
        """
        if cursor.guid != self.guid:
            raise Invalid("the cursor belongs to another document", metadata={"field": "cursor"})
        if cursor.epoch != self.epoch:
            raise Compacted(f"the cursor belongs to epoch {cursor.epoch}, but the context is in epoch {self.epoch}")
        set_all_root_types(self.doc)
        types = self.doc.typed
        changes = changes_since(await self._store.history(), cursor, types, self.actor)
        if changes is not None:
            return changes
        old = await self._past.document_at(cursor, timeout_s)
        blame = await self._stored.blame(timeout_s=timeout_s)
        return changes_between(old, self.doc.get_update(), types, blame)

    @property
    def presence(self) -> Presence:
        """Presence data: the clients that have the context open, and the state that each one publishes."""
        return self._presence

    # History on the nodes. Edit numbers are those of the node that answers.

    def history(
        self, *, after_number: int = 0, actor: str = "", timeout_s: float | None = None
    ) -> AsyncGenerator[Edit]:
        """Iterate over the edits after a number, oldest first; only those of `actor`, if given."""
        return self._stored.history(after_number=after_number, actor=actor, timeout_s=timeout_s)

    async def blame(self, root: str = "", *, timeout_s: float | None = None) -> Sequence[BlameLine]:
        """Return the author of each part of the content; only of one root, if given."""
        return await self._stored.blame(root, timeout_s=timeout_s)

    def overlaps(self, *, after_number: int = 0, timeout_s: float | None = None) -> AsyncGenerator[Overlap]:
        """Iterate over concurrent edits of the same key or range that the node found, oldest first."""
        return self._stored.overlaps(after_number=after_number, timeout_s=timeout_s)

    async def resolve(self, resolver: Resolver, *, after_number: int = 0, timeout_s: float | None = None) -> int:
        """Call the resolver with each overlap that no later edit has settled, and write the values that it returns.

        The resolver returns the new value for the overlap's path, or `KEEP_BOTH` to leave the merged content. It may be
        a coroutine function; if the key is set meanwhile, its answer is dropped. Only a key of a map or a field of a
        board can be written this way; for other overlaps the resolver edits the context itself and returns `KEEP_BOTH`.
        Without `after_number`, all nodes that the client knows are asked: one that was away may have missed some.

        Returns:
            Number of the last overlap, for `after_number` of the next call at the same node.

        Raises:
            Invalid: the resolver returned a value for an overlap that is not a key of a map.
        """
        return await self._resolver.resolve(resolver, after_number, timeout_s)

    def versions(
        self, *, consistency: Consistency = Consistency.LINEARIZABLE, timeout_s: float | None = None
    ) -> AsyncGenerator[Version]:
        """Iterate over the named versions, by name."""
        return self._stored.versions(consistency=consistency, timeout_s=timeout_s)

    async def save_version(
        self,
        name: str,
        *,
        agent: str = "",
        checkpoint: str = "",
        branch: str = "",
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Version:
        """Save the current document, with all local edits, as a permanent named version.

        Args:
            agent: agent whose checkpoint the version belongs to, with `checkpoint`.
            idempotency_key: if the version was saved with this key, the call returns it, even after further edits.

        Raises:
            AlreadyExists: another state has this name.
            Unavailable: local edits did not reach a majority in time.
            Undecided: the version may have been saved: repeat the call with `metadata["idempotency_key"]`.
        """
        cursor = await self.flush(timeout_s=timeout_s)
        return await self._stored.save_version(
            name,
            after=cursor,
            agent=agent,
            checkpoint=checkpoint,
            branch=branch,
            idempotency_key=idempotency_key,
            timeout_s=timeout_s,
        )

    async def restore(
        self, at: At, *, cause: str = "", idempotency_key: str | None = None, timeout_s: float | None = None
    ) -> bool:
        """Restore an earlier content by a new edit, which merges like any other. Return whether anything changed.

        It returns once this replica has the edit. Earlier edits can't be undone after that.

        Args:
            at: a number of the answering node's update log, a time with a time zone, or the name of a version.
            idempotency_key: as for `StoredContext.restore`: a repetition keeps the edits that were made in between.

        Raises:
            NotFound: that state is not stored.
            Undecided: the content may have been restored: repeat the call with `metadata["idempotency_key"]`.
        """
        await self.flush(timeout_s=timeout_s)
        changed, cursor, key = await self._stored._restore(at, cause, idempotency_key, timeout_s)  # noqa: SLF001
        try:
            async with asyncio.timeout(self._timeout_s if timeout_s is None else timeout_s):
                await self._state.until_received(cursor.state_vector)
        except TimeoutError:
            raise RestoreNotReceived(
                "the content was restored, but this replica has not received it yet", metadata={"idempotency_key": key}
            ) from None
        self._state.replica.forget_undo()
        self._views.forget_reads()
        return changed

    async def show(self, at: At, *, timeout_s: float | None = None) -> JSON:
        """Return the content at a number, a time or a version, in the form of `to_json`.

        Raises:
            NotFound: that state is not stored.
        """
        return as_json(await self._past.document(at, timeout_s))

    async def _wait_opened(self, *, is_held: bool) -> None:
        limit_s = OFFLINE_AFTER_S if is_held else self._timeout_s
        if not is_held:
            await self._calls.wait_first_start()
        try:
            async with asyncio.timeout(limit_s):
                await self._state.until(lambda: self._link.status.has_caught_up)
        except TimeoutError:
            if not is_held:
                raise Unavailable(
                    f"could not open the context {self.name!r} within {limit_s} s",
                    advice="Check the store with `tallystick status`. If it is only busy, pass a longer `timeout_s`.",
                ) from self._link.status.failure

    async def _synchronize(self) -> None:
        ended = await self._link.run()
        self._audience.end(ended)
        self._presence.end(ended)

    async def _end(self) -> None:
        """Close all parts, even if closing one of them fails."""
        runner, self._runner = self._runner, None
        self._calls.observing.untrack_context(self.name)
        try:
            await self._presence.close()
        finally:
            try:
                if runner is not None:
                    await cancel_and_wait(runner)
            finally:
                if runner is not None:
                    self._link.supply.close(self._presence.last_clock)
                ended = Unavailable(f"the context {self.name!r} is closed")
                self._state.end(ended)
                self._audience.end(ended)
                self._presence.end(ended)
                self._views.close()
                self._state.replica.close()
                await self._store.close()

    def _make_claims(self, root: str) -> Claims:
        return _open_claims(self._calls, self._origin.ref.namespace, self._origin.actor, self.guid, root, self._holder)

    def _check_edit(self) -> None:
        self._audience.check_edit()
        check_in_step("an edit of a context", "Use agent.edit_context in a workflow, or move the edit into a step")

    def _watch(self) -> None:
        set_all_root_types(self.doc)
        self._state.replica.watch()


def _open_claims(calls: ClientCalls, namespace: str, actor: str, guid: bytes, root: str, holder: str) -> Claims:
    """Return the claims of a board."""
    log = Agent(
        calls,
        namespace=namespace,
        name=claims_agent(guid, root),
        actor=actor,
        consistency=Consistency.LINEARIZABLE,
    )
    return Claims(
        log,
        calls.runtime,
        actor=actor,
        holder=holder,
        background=calls.background,
        epoch_floor=calls.session.epoch_floor,
        runs=WorkflowStore(calls, namespace, actor),
    )
