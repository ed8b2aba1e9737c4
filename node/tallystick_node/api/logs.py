"""Implements `tallystick.v1.StateService`: appends, reads, checkpoints, deletes and watches agents' logs.

`AppendStream` combines waiting requests of a stream into groups. A group is one proposal, and the next one is proposed
only after its commit. So requests are committed in order, without a round trip for each.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Hashable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from tallystick._model.fields import Fields
from tallystick._model.listings import QUESTIONS
from tallystick.errors import Refused, TallystickError
from tallystick.v1 import common_pb2, state_pb2, state_pb2_grpc
from tallystick_node.api import calls, event_versions, messages, watch_events
from tallystick_node.api.calls import Context, consistency_of, read_options
from tallystick_node.api.headers import Headers, has_reached, position_of, revisions_are_of
from tallystick_node.core import limits
from tallystick_node.core.logs import AppendResult, Checkpoint, CheckpointEvent
from tallystick_node.feed.feed import EventFilter
from tallystick_node.services.logs import LogService, WriteOptions
from tallystick_node.services.replicated_log import Consistency, ReadOptions
from tallystick_node.services.retention.service import RetentionService
from tallystick_node.storage.state.queries import (
    At,
    AtCheckpoint,
    AtLastTurn,
    AtSeq,
    AtTime,
    Head,
    StateQueries,
    StateRead,
)

WINDOW_REQUESTS: Final = 64
"""Maximum number of requests of a stream that wait here. HTTP/2 flow control delays further ones."""

GROUP_BYTES: Final = limits.COMMAND_BYTES // 2
"""Size at which a group is complete. With its last request, it usually still fits into one command."""


async def groups(
    requests: AsyncIterator[state_pb2.AppendRequest],
) -> AsyncGenerator[list[state_pb2.AppendRequest], None]:
    """Yield the requests received since the last group, at least one each time."""
    waiting: asyncio.Queue[state_pb2.AppendRequest | None] = asyncio.Queue(WINDOW_REQUESTS)
    reading = asyncio.create_task(_read(requests, waiting))
    try:
        ended = False
        while not ended:
            group, ended = await _take(waiting)
            if group:
                yield group
        await reading
    finally:
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)


async def _read(
    requests: AsyncIterator[state_pb2.AppendRequest], waiting: asyncio.Queue[state_pb2.AppendRequest | None]
) -> None:
    try:
        async for request in requests:
            await waiting.put(request)
    finally:
        if not _is_cancelled():
            await waiting.put(None)


def _is_cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


async def _take(
    waiting: asyncio.Queue[state_pb2.AppendRequest | None],
) -> tuple[list[state_pb2.AppendRequest], bool]:
    """Return the next group, and whether the stream ended with it."""
    first = await waiting.get()
    if first is None:
        return [], True
    group, size_bytes = [first], first.ByteSize()
    while size_bytes < GROUP_BYTES and not waiting.empty():
        request = waiting.get_nowait()
        if request is None:
            return group, True
        group.append(request)
        size_bytes += request.ByteSize()
    return group, False


STREAM_TIMEOUT_S: Final = 5.0
"""Timeout for committing a group of `AppendStream`, since the stream itself has no deadline."""

WriteRequest = state_pb2.AppendRequest | state_pb2.DeleteAgentRequest


class StateServicer(calls.Servicer, state_pb2_grpc.StateServiceServicer):
    """Implements `tallystick.v1.StateService`."""

    add_to = state_pb2_grpc.add_StateServiceServicer_to_server

    def __init__(self, store: LogService, reads: StateQueries, retention: RetentionService, headers: Headers) -> None:
        self._store = store
        self._reads = reads
        self._retention = retention
        self._headers = headers

    def together(self) -> dict[str, calls.Together]:
        return {
            "/tallystick.v1.StateService/Append": calls.Together(self.append_key, self.append_together),
            "/tallystick.v1.StateService/Read": calls.Together(self.read_key, self.read_together),
        }

    @calls.unary
    async def Append(self, request: state_pb2.AppendRequest, context: Context) -> state_pb2.AppendResponse:
        write = _append(request, context, calls.timeout_s(context))
        return self._appended(await self._store.append(write, request.mutations, request.epoch))

    def append_key(self, request: state_pb2.AppendRequest, client: object) -> Hashable | None:
        """Return the namespace, whose appends are proposed together, or None if the state has a schema.

        Events with schemas are checked one after the other, so these appends are not combined with other clients'.
        """
        namespace = request.agent.namespace
        if not self._store.has_schemas(namespace):
            return namespace
        return None if self._store.has_schema(messages.target(request.agent)) else (namespace, client)

    async def append_together(
        self, requests: Sequence[state_pb2.AppendRequest], contexts: Sequence[Context]
    ) -> list[state_pb2.AppendResponse | Refused]:
        """Commit appends as one proposal; return a response or refusal for each."""
        revisions_are_of(self._headers.history)
        limit_s = calls.timeout_s(contexts[0])
        asked = zip(requests, contexts, strict=True)
        appends = [(_append(each, context, limit_s), each.mutations, each.epoch) for each, context in asked]
        decided = await self._store.append_in_order(appends, limit_s)
        header = self._headers.make()
        return [done if isinstance(done, Refused) else _append_response(done, header=header) for done in decided]

    @calls.streaming
    async def AppendStream(
        self, requests: AsyncIterator[state_pb2.AppendRequest], context: Context
    ) -> AsyncIterator[state_pb2.AppendStreamResponse]:
        """Yield responses in the order of the requests. A refusal concerns one request; other errors end the stream."""
        async with contextlib.aclosing(groups(requests)) as gathered:
            async for group in gathered:
                appends = [(_append(each, context, STREAM_TIMEOUT_S), each.mutations, each.epoch) for each in group]
                for done in await self._store.append_in_order(appends, STREAM_TIMEOUT_S):
                    if isinstance(done, Refused):
                        yield state_pb2.AppendStreamResponse(error=_stream_error(done))
                    else:
                        yield state_pb2.AppendStreamResponse(response=self._appended(done))

    @calls.unary
    async def Read(self, request: state_pb2.ReadRequest, context: Context) -> state_pb2.ReadResponse:
        return await self._read(request, read_options(request.options, context), event_versions.version_read(context))

    def read_key(self, request: state_pb2.ReadRequest, _client: object) -> common_pb2.Consistency.ValueType | None:
        """Return the consistency of a read of a newest state that is read quickly, and None for others.

        A session read is like a local one if this node has applied enough, and else waits alone.
        """
        is_of_head = request.WhichOneof("at") is None and not request.tail_limit
        if not is_of_head or not self._store.is_head_quick(messages.target(request.agent)):
            return None
        options = request.options
        if options.consistency == common_pb2.CONSISTENCY_SESSION:
            return common_pb2.CONSISTENCY_LOCAL if has_reached(self._headers.history, options.session) else None
        is_local = options.consistency == common_pb2.CONSISTENCY_LOCAL
        return common_pb2.CONSISTENCY_LOCAL if is_local else common_pb2.CONSISTENCY_LINEARIZABLE

    async def read_together(
        self, requests: Sequence[state_pb2.ReadRequest], contexts: Sequence[Context]
    ) -> list[state_pb2.ReadResponse | TallystickError]:
        """Serve reads with the same `read_key` after one wait; return a response or an error for each."""
        revisions_are_of(self._headers.history)
        is_linearizable = consistency_of(requests[0].options) is Consistency.LINEARIZABLE
        local = ReadOptions(Consistency.LOCAL, 0, calls.timeout_s(contexts[0]))
        await self._store.ready(replace(local, consistency=Consistency.LINEARIZABLE) if is_linearizable else local)
        header = self._headers.make()
        answers: list[state_pb2.ReadResponse | TallystickError] = []
        for request, context in zip(requests, contexts, strict=True):
            try:
                found = self._store.quick_state(messages.target(request.agent))
                if found is None:
                    answers.append(await self._read(request, local, event_versions.version_read(context)))
                else:
                    answers.append(self._read_response(request, header, *found))
            except TallystickError as error:
                answers.append(error)
        return answers

    async def _read(self, request: state_pb2.ReadRequest, how: ReadOptions, version: int) -> state_pb2.ReadResponse:
        named = messages.target(request.agent)
        found = await self._store.read(named, _at(request), how, request.tail_limit)
        response = self._read_response(request, self._headers.make(), found.state, found.state_version)
        response.tail.extend(messages.mutation(mutation, version) for mutation in found.tail)
        response.tail_truncated = found.tail_truncated
        response.open_turn = found.open_turn
        return response

    def _read_response(
        self, request: state_pb2.ReadRequest, header: common_pb2.ResponseHeader, state: StateRead, state_version: int
    ) -> state_pb2.ReadResponse:
        """Return the response with a state, without its mutations."""
        response = state_pb2.ReadResponse(
            header=header,
            seq=state.seq,
            state=b"" if request.digest_only else state.state,
            state_digest=state.digest if request.digest_only else b"",
            hash=state.hash,
            time_unix_ms=state.time_unix_ms,
            state_version=state_version,
        )
        if state.checkpoint is not None:
            response.checkpoint.CopyFrom(self._checkpoints([state.checkpoint])[0])
        return response

    @calls.unary
    async def ListMutations(
        self, request: state_pb2.ListMutationsRequest, context: Context
    ) -> state_pb2.ListMutationsResponse:
        named = messages.target(request.agent)
        how = read_options(request.options, context)
        page = await self._store.mutations(named, request.after_seq, request.limit, how)
        version = event_versions.version_read(context)
        listed = [messages.mutation(mutation, version, raw=request.raw) for mutation in page.items]
        return state_pb2.ListMutationsResponse(header=self._headers.make(), mutations=listed, more=page.more)

    @calls.unary
    async def Checkpoint(self, request: state_pb2.CheckpointRequest, context: Context) -> state_pb2.CheckpointResponse:
        command = _checkpoint_command(request, time_unix_ms=0, actor=calls.actor(context, request.actor))
        done = await self._store.checkpoint(command, request.idempotency_key, calls.timeout_s(context))
        info = messages.checkpoint(done.checkpoint)
        return state_pb2.CheckpointResponse(header=self._headers.make(), checkpoint=info, replayed=done.replayed)

    @calls.unary
    async def GetCheckpoint(
        self, request: state_pb2.GetCheckpointRequest, context: Context
    ) -> state_pb2.GetCheckpointResponse:
        named = messages.target(request.agent)
        taken = await self._store.get_checkpoint(named, request.name, read_options(request.options, context))
        (info,) = self._checkpoints([taken])
        return state_pb2.GetCheckpointResponse(header=self._headers.make(), checkpoint=info)

    @calls.unary
    async def ListCheckpoints(
        self, request: state_pb2.ListCheckpointsRequest, context: Context
    ) -> state_pb2.ListCheckpointsResponse:
        named = messages.target(request.agent)
        how = read_options(request.options, context)
        page = await self._store.checkpoints(named, request.after_revision, request.limit, how)
        listed = self._checkpoints(page.items)
        return state_pb2.ListCheckpointsResponse(header=self._headers.make(), checkpoints=listed, more=page.more)

    @calls.streaming
    async def Watch(self, request: state_pb2.WatchRequest, context: Context) -> AsyncIterator[state_pb2.WatchResponse]:
        watched = EventFilter(
            request.namespace,
            request.agent if request.HasField("agent") else None,
            request.agent_prefix if request.HasField("agent_prefix") else None,
        )
        after = position_of(request.after) if request.HasField("after") else None
        version = event_versions.version_read(context)
        async for batch in self._store.watch(
            watched, after, calls.timeout_s(context), partial(calls.permissions, context)
        ):
            events = watch_events.event_messages(batch.events, version)
            header = None if events else self._headers.make()
            yield state_pb2.WatchResponse(events=events, cursor=messages.revision(batch.cursor), header=header)

    @calls.unary
    async def ListAgents(self, request: state_pb2.ListAgentsRequest, context: Context) -> state_pb2.ListAgentsResponse:
        how = read_options(request.options, context)
        rights = partial(calls.permissions, context)
        page = await self._store.agents(request.namespace, request.prefix, request.after, request.limit, how, rights)
        listed = [
            messages.agent(
                log,
                self._store._log.read_or_stop(partial(self._reads.leases.lease, log.target)),  # noqa: SLF001
                self._retention.anchor(log),
                self._store.state_version(log),
            )
            for log in page.items
        ]
        if request.prefix.startswith(QUESTIONS):  # so that the client can name the owner when it reads them
            for info, log in zip(listed, page.items, strict=True):
                if asker := self._store.asker(log):
                    info.agent.owner.agent = asker
        return state_pb2.ListAgentsResponse(header=self._headers.make(), agents=listed, more=page.more)

    @calls.unary
    async def ListNamespaces(
        self, request: state_pb2.ListNamespacesRequest, context: Context
    ) -> state_pb2.ListNamespacesResponse:
        how = read_options(request.options, context)
        page = await self._store.namespaces(request.after, request.limit, how, partial(calls.permissions, context))
        return state_pb2.ListNamespacesResponse(header=self._headers.make(), namespaces=page.items, more=page.more)

    @calls.unary
    async def DeleteAgent(
        self, request: state_pb2.DeleteAgentRequest, context: Context
    ) -> state_pb2.DeleteAgentResponse:
        deleted = await self._store.delete_agent(_write(request, context, calls.timeout_s(context)), request.epoch)
        return state_pb2.DeleteAgentResponse(
            header=self._headers.make(), revision=messages.revision(deleted.position), replayed=deleted.replayed
        )

    def _checkpoints(self, taken: Sequence[CheckpointEvent]) -> list[state_pb2.CheckpointInfo]:
        pinned = self._retention.pinned_positions(taken)
        infos = [messages.checkpoint(each) for each in taken]
        for info, each in zip(infos, taken, strict=True):
            info.is_pinned = each.position in pinned
        return infos

    def _appended(self, appended: AppendResult) -> state_pb2.AppendResponse:
        return _append_response(appended, header=self._headers.make())


_append_response: Final = messages.fields(
    AppendResult, state_pb2.AppendResponse, given=("header",), checkpoint=messages.checkpoint
)


_checkpoint_command: Final = Fields(target=("agent", messages.target))(
    state_pb2.CheckpointRequest,
    Checkpoint,
    given=("time_unix_ms", "actor"),
    observed=lambda observed: observed.SerializeToString(deterministic=True),
    omit=("idempotency_key", "idempotency", "payloads"),
)


def _append(request: state_pb2.AppendRequest, context: Context, timeout_s: float) -> WriteOptions:
    write = _write(request, context, timeout_s)
    if not request.HasField("checkpoint"):
        return write
    return write._replace(checkpoint=_checkpoint_command(request.checkpoint, time_unix_ms=0, actor=write.actor))


def _write(request: WriteRequest, context: Context, timeout_s: float) -> WriteOptions:
    return WriteOptions(
        target=messages.target(request.agent),
        key=request.idempotency_key,
        expected_seq=request.expected_seq if request.HasField("expected_seq") else None,
        actor=calls.actor(context, request.actor),
        timeout_s=timeout_s,
    )


def _at(request: state_pb2.ReadRequest) -> At:
    match request.WhichOneof("at"):
        case "seq":
            return AtSeq(request.seq)
        case "checkpoint":
            return AtCheckpoint(request.checkpoint)
        case "time_unix_ms":
            return AtTime(request.time_unix_ms)
        case "last_turn" if request.last_turn:
            return AtLastTurn()
        case _:
            return Head()


def _stream_error(error: TallystickError) -> state_pb2.Error:
    return state_pb2.Error(reason=error.reason, message=error.message, metadata=error.metadata)
