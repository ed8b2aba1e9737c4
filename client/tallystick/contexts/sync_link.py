"""Keeps a replica in sync with the cluster, over one stream at a time to any node.

    stream ── updates ─▶ UpdateReceiver ─▶ ReplicaState ─▶ UpdateSender ── local edits ─▶ stream

- A new stream sends all edits again that no majority has acknowledged, in order.
- The full document is fetched (`FullResync`) at first, for a new generation, after a refused edit, and when pycrdt
  could not apply an update.
- A new replica starts only at a node that has applied all changes of contexts that this client knows: another node may
  still have a deleted document of the same name. Later any node will do, since editing needs no majority.
- For a short time, a new replica also passes over nodes that lack what this client's closed replicas have written.
- Before a stream resumes, the link checks whether another replica used this one's writer ids (`WriterReuseDetector`).
- After it has resumed, the node gets what the cluster has lost of this replica's document (`Resender`).
- A stream leaves a node that has no contact with the leader, if another node has (`LeaderContacts`).
- A refused stream closes the context, except for temporary refusals and a missing context, which is created.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from functools import partial
from typing import Final

from msgspec import Struct

from tallystick._client_state.calls import ClientCalls
from tallystick._common.cancellation import cancel_all
from tallystick._common.long_lived import LongLivedTasks
from tallystick._connection.calls import AttemptError
from tallystick._connection.endpoint import Endpoint
from tallystick._connection.retry import Failure, wait_s
from tallystick._model.cursor import Cursor
from tallystick._model.json import JSON, JSONLike, decode, encode
from tallystick._model.log import Consistency
from tallystick._warnings import WarningCode, warn
from tallystick.contexts.full_resync import FullResync
from tallystick.contexts.leader_contact import Contact
from tallystick.contexts.lib0 import read_state_vector
from tallystick.contexts.receive import UpdateReceiver
from tallystick.contexts.registry import Contexts
from tallystick.contexts.replica_state import ReplicaState
from tallystick.contexts.resend import Resender
from tallystick.contexts.send import PASSING, ReopenStream, UpdateSender
from tallystick.contexts.store import Store
from tallystick.contexts.sync_status import SyncStatus
from tallystick.contexts.sync_stream import OPEN_S, Stream
from tallystick.contexts.views.root import kinds_in
from tallystick.contexts.writer_ids import WriterIdClient, WriterIdPool
from tallystick.contexts.writer_reuse import WriterReuseDetector
from tallystick.errors import Conflict, Corrupt, NotFound, Reason, TallystickError, Unavailable, Undecided
from tallystick.v1 import context_pb2

logger: Final = logging.getLogger(__name__)


class DocumentSource(Struct, frozen=True):
    """The document to open, and how to create it.

    Attributes:
        create: create the context if it does not exist.
        schema: schema of a new context; an existing one gets its new roots.
        seed: initial content of a new context, as an update; may be empty.
        after: cursor that the first node must have reached.
    """

    ref: context_pb2.ContextRef
    actor: str
    create: bool = True
    schema: Mapping[str, JSONLike] | None = None
    seed: bytes = b""
    after: Cursor | None = None


class SyncLink:
    """Synchronizes one replica.

    Args:
        patience_s: how long a new replica looks for a node that has the edits of this client's earlier ones.

    Attributes:
        status: state of the connection.
        supply: writer ids.
        schema: the schema that the program gave.
    """

    def __init__(
        self,
        calls: ClientCalls,
        contexts: Contexts,
        writers: WriterIdClient,
        origin: DocumentSource,
        state: ReplicaState,
        store: Store,
        *,
        patience_s: float,
    ) -> None:
        self._calls, self._contexts = calls, contexts
        self._origin, self._state, self._store = origin, state, store
        self._stream: Stream | None = None
        self._new_guid = bytes.fromhex(calls.runtime.new_key())
        self._is_created = False
        self._patience_s = patience_s
        self._patient_until_s = 0.0
        self.status = SyncStatus(origin.after)
        self.supply = WriterIdPool(calls, writers, origin.ref.name, state, self.status)
        self.schema = _WantedSchema(origin.ref.name, origin.schema, state)
        self._reuse = WriterReuseDetector(state, store, self.supply)
        opening = context_pb2.SyncOpen(context=origin.ref, actor=origin.actor, incarnation=self.supply.incarnation)
        self._resender = Resender(calls, opening, state, self.status, self._reuse)

    async def run(self) -> TallystickError:
        """Synchronize until the context is refused permanently or the client is closed, and return that error."""
        self._patient_until_s = self._calls.runtime.clock() + self._patience_s
        resend = partial(self._resender.run, lambda: None if self._stream is None else self._stream.endpoint)
        async with LongLivedTasks() as tasks:
            tasks.start("resending", resend, restarts=True)
            try:
                while self._state.error is None and not self._calls.closed:
                    await self._once()
            except TallystickError as error:
                self._state.end(error)
        return self._state.error or Unavailable("the client is closed", reason=Reason.STOPPING)

    async def seek_majority(self) -> bool:
        """Return whether a node with a leader is in reach. Move the stream there at once if its node has none."""
        stream = self._stream
        endpoint = stream.endpoint if stream is not None else self._calls.endpoints.for_any(self._calls.runtime.clock())
        contact = await self._contexts.contacts.check(endpoint)
        if contact is Contact.BETTER_NODE and stream is not None:
            _leave(stream)
        return contact is not Contact.NO_MAJORITY

    async def _once(self) -> None:
        """Run one stream, and handle its end."""
        calls, status = self._calls, self.status
        endpoint = calls.endpoints.for_any(calls.runtime.clock())
        try:
            calls.check_open()
            async with Stream(calls, endpoint) as self._stream:
                await self._talk(self._stream)
        except ReopenStream:
            return
        except AttemptError as attempt:
            calls.failed(endpoint, attempt.failure)
            await self._on_failure(attempt.failure)
        except (Unavailable, Undecided) as error:  # the client is closed
            await self._on_failure(Failure(error))
        except Corrupt as error:  # pycrdt could not apply an update: fetch the full document
            status.exchange = status.exchange or FullResync()
            await self._on_failure(Failure(error))
        finally:
            status.is_online, self._stream = False, None

    async def _on_failure(self, failure: Failure) -> None:
        self.status.is_online, self.status.failure = False, failure.error
        self._state.notify_waiters()
        if failure.is_final:
            await self._on_refused(failure.error)
        else:
            await self._pause(failure.retry_after_s)

    async def _pause(self, at_least_s: float = 0.0) -> None:
        await asyncio.sleep(max(at_least_s, wait_s(self.status.failures, self._calls.runtime.rng)))
        self.status.failures += 1

    async def _on_refused(self, error: TallystickError) -> None:
        """Handle a refused stream: create a missing context, retry temporary refusals, else close the context."""
        if error.reason is Reason.EPOCH_CONFLICT and 0 < int(error.metadata.get("epoch", 0)) < self._state.epoch:
            self._state.end(self._ahead_of_cluster(error))  # the node has asked a majority, so waiting won't help
            return
        if error.reason not in (*PASSING, Reason.CONTEXT_NOT_FOUND):
            self._state.end(error)
            return
        try:
            if error.reason is Reason.CONTEXT_NOT_FOUND:
                await self._create_or_confirm()
        except (Unavailable, Undecided) as unclear:
            self.status.failure = unclear
        except NotFound as gone:
            self._state.end(self._name_local_copy(gone))
        except TallystickError as refused:
            self._state.end(refused)
        await self._pause()

    def _ahead_of_cluster(self, error: TallystickError) -> Conflict:
        path = self._store.path
        remedy = "open the context again" if path is None else f"move or delete {path.absolute()}, and open it again"
        return Conflict(
            f"{error.message}: the cluster was restored to a time before a compaction that this replica has seen, so "
            f"their edits can't be merged. Save what you need from `to_json()`, then {remedy}",
            reason=Reason.EPOCH_CONFLICT,
            metadata=error.metadata if path is None else {**error.metadata, "store": str(path.absolute())},
        )

    def _name_local_copy(self, gone: NotFound) -> NotFound:
        """Add the file of a deleted document to the error. It is not removed: it may be the last copy."""
        path = self._store.path
        if path is None or not self._state.guid:
            return gone
        return NotFound(
            f"{gone.message}. The deleted document has a local copy with {len(self._state.outbox)} unsent edits: move "
            f"or delete {path.absolute()} to use the name again",
            reason=gone.reason,
            metadata={**gone.metadata, "store": str(path.absolute())},
        )

    async def _create_or_confirm(self) -> None:
        """Create the context, or check with the leader that it still exists: one node may lack the newest commits.

        Raises:
            NotFound: the context was deleted.
        """
        origin, state = self._origin, self._state
        if not state.guid and origin.create and not self._is_created:
            await self._contexts.create(
                origin.ref.name, schema=origin.schema, seed=origin.seed, guid=self._new_guid, exist_ok=True
            )
            self._is_created = True
            return
        info = await self._contexts.describe(origin.ref.name, consistency=Consistency.LINEARIZABLE)
        if state.guid not in (b"", info.guid):
            raise NotFound(
                f"the context {origin.ref.name!r} was deleted, and another context now has its name",
                reason=Reason.CONTEXT_NOT_FOUND,
            )

    async def _talk(self, stream: Stream) -> None:
        state, status = self._state, self.status
        status.is_draining = False
        receiving = UpdateReceiver(stream, state, status)
        sending = UpdateSender(stream, state, self._store, status, self._reuse, self._calls.runtime.clock)
        is_whole = status.exchange is not None or not state.guid
        opening = self._open_message(is_whole=is_whole)
        await stream.send(context_pb2.SyncRequest(open=opening))
        first = await stream.read(OPEN_S + (self._calls.timeout_s if status.after is not None else 0))
        info = self._on_opened(stream.endpoint, first)
        if is_whole:
            if not state.guid:
                self._check_has_own_edits(stream, first.opened.cursor)
            self.supply.expect(info.guid, info.epoch)
            await receiving.replace_document(info, self.supply)
        else:
            await self._check_reuse(info, first.opened.cursor)
            if info.epoch != state.epoch:
                sending.on_new_epoch()
            else:
                status.node_may_lag = True
        self._take_schema(info, has_asked=bool(opening.new_roots))
        state.outbox.restart()
        watching = self._watch_node(stream, first.opened.header.age_ms)
        tasks = [asyncio.create_task(sending.run()), asyncio.create_task(watching)]
        if status.node_may_lag:
            tasks.append(asyncio.create_task(receiving.compare_while_node_lags()))

        def reopen_if_cancelled(task: asyncio.Task[None]) -> None:
            if task.cancelled():
                stream.break_off("a task of the stream was cancelled")

        for task in tasks:
            task.add_done_callback(reopen_if_cancelled)
        if not is_whole:
            self._resender.on_resumed()
        try:
            while True:
                await self._take(await stream.read(), receiving, sending)
        finally:
            for task in tasks:
                task.remove_done_callback(reopen_if_cancelled)
            await cancel_all(tasks)

    async def _watch_node(self, stream: Stream, age_ms: int) -> None:
        await self._contexts.contacts.until_better_node(stream.endpoint, age_ms)
        _leave(stream)

    def _open_message(self, *, is_whole: bool) -> context_pb2.SyncOpen:
        state, origin, after = self._state, self._origin, self.status.after
        message = context_pb2.SyncOpen(context=origin.ref, actor=origin.actor, incarnation=self.supply.incarnation)
        if not is_whole:
            message.guid, message.epoch = state.guid, state.epoch
            message.state_vector = state.replica.state_vector()
        if new_roots := self.schema.new_roots():
            message.new_roots = encode(new_roots)
        if after is not None:
            message.after.CopyFrom(after.message())
        return message

    def _take_schema(self, info: context_pb2.ContextInfo, *, has_asked: bool) -> None:
        """Record the node's schema. Raise `ReopenStream` if it must add roots before edits are sent."""
        if self.schema.is_newer(info.schema):
            self._state.schema = info.schema
            self._store.set_schema(info.schema)
        if not has_asked and self.schema.new_roots():
            self.status.has_caught_up = False
            raise ReopenStream
        self.schema.settle()

    def _on_opened(self, endpoint: Endpoint, first: context_pb2.SyncResponse) -> context_pb2.ContextInfo:
        if first.WhichOneof("body") == "moved":
            info = first.moved.info
        else:
            info = first.opened.info
            self._calls.answered(endpoint, first.opened.header)
            if not self._state.guid and self._calls.contexts_session.is_ahead_of(first.opened.header.revision):
                text = f"{endpoint.address} has not yet applied the newest changes of contexts"
                raise AttemptError(Failure(Unavailable(text, reason=Reason.BEHIND)))
        if self._state.guid not in (b"", info.guid):
            text = f"{endpoint.address} has a different document under this name"
            raise AttemptError(Failure(NotFound(text, reason=Reason.CONTEXT_NOT_FOUND)))
        return info

    def _check_has_own_edits(self, stream: Stream, cursor: context_pb2.Cursor) -> None:
        """Raise `AttemptError` if the node lacks what this client has written, as long as another node may be found."""
        if not self.supply.lacks_kept_edits(cursor):
            return
        if self._calls.runtime.clock() < self._patient_until_s:
            text = f"{stream.endpoint.address} has not yet received this client's last edits of the context"
            raise AttemptError(Failure(Unavailable(text, reason=Reason.BEHIND)))
        warn(
            logger,
            "the context %r opens without edits that this client has made earlier, because no node in reach has them. "
            "They appear when such a node is back. To wait for them, open it with `after=` and the cursor of a `flush`",
            self._origin.ref.name,
            code=WarningCode.EDITS_MISSING,
        )

    async def _check_reuse(self, info: context_pb2.ContextInfo, cursor: context_pb2.Cursor) -> None:
        """Raise `ReopenStream` if another replica wrote under our writer ids."""
        reused = self._reuse.find_reused(read_state_vector(cursor.state_vector))
        if reused:
            is_moved = info.epoch != self._state.epoch
            self.status.exchange = await self._reuse.leave(reused, is_moved=is_moved)
            raise ReopenStream

    async def _take(self, response: context_pb2.SyncResponse, receiving: UpdateReceiver, sending: UpdateSender) -> None:
        match response.WhichOneof("body"):
            case "pushed" if not self.status.is_draining:
                await receiving.apply_pushed(response.pushed)
            case "part" if not self.status.is_draining:
                await receiving.take_part(response.part)
            case "ack":
                sending.on_ack(response.ack)
            case "refused":
                await sending.on_refused(response.refused)
            case "moved":
                sending.on_new_epoch()
            case _:
                return


def _leave(stream: Stream) -> None:
    stream.break_off(f"{stream.endpoint.address} has no contact with the leader")


class _WantedSchema:
    """The program's schema of one context. Its new roots can be used before a node has added them.

    Roots are only added, so programs with the older schema keep working. A root that the document already uses as
    another kind is not added: that would lock its users out.
    """

    def __init__(self, name: str, schema: Mapping[str, JSONLike] | None, state: ReplicaState) -> None:
        self._name, self._state = name, state
        self._wanted = None if schema is None else _object(decode(encode(schema)))
        """None once a node has answered."""

    def new_roots(self) -> dict[str, JSON]:
        """Return the roots that a node should add. There are none until the replica has the document."""
        if self._wanted is None or not self._state.guid:
            return {}
        stored = _roots(decode(self._state.schema))
        new = {name: root for name, root in _roots(self._wanted).items() if name not in stored}
        kinds = kinds_in(self._state.replica.doc) if new else {}
        taken = {name for name, kind in kinds.items() if _object(new.get(name)).get("type", kind) != kind}
        return {name: root for name, root in new.items() if name not in taken}

    def current(self) -> JSON:
        """Return the context's schema with the new roots."""
        stored, new = decode(self._state.schema), self.new_roots()
        return {**_object(stored), "roots": _roots(stored) | new} if new else stored

    def is_newer(self, schema: bytes) -> bool:
        """Return whether a node's schema has more roots than the replica's. A node that is behind has fewer."""
        return len(_roots(decode(schema))) > len(_roots(decode(self._state.schema)))

    def settle(self) -> None:
        """Use the context's schema from now on, and log where it differs from the program's."""
        wanted, self._wanted = self._wanted, None
        if wanted is None:
            return
        stored = _object(decode(self._state.schema))
        different = [f"root {name!r}" for name, root in _roots(wanted).items() if _roots(stored).get(name) != root]
        if bool(wanted.get("strict")) != bool(stored.get("strict")):
            different.append('"strict"')
        if different:
            warn(
                logger,
                "context %r keeps its schema, which differs from the given one in: %s. Only valid new roots are added; "
                "for other changes use a new root or context",
                self._name,
                ", ".join(different),
                code=WarningCode.SCHEMA_KEPT,
            )


def _object(value: JSON) -> dict[str, JSON]:
    return value if isinstance(value, dict) else {}


def _roots(schema: JSON) -> dict[str, JSON]:
    return _object(_object(schema).get("roots"))
