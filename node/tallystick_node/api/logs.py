"""Implements `tallystick.v1.StateService`: appends, reads, checkpoints, deletes and watches agents' logs.

This is a good place to start reading the node. A write becomes a command, which is submitted to the replicated log.
Refusals that depend on the state come from `core` when the command is applied, and `submit` raises them. A read waits
until this node satisfies the requested consistency, and then queries the database.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from copy import replace
from functools import partial
from typing import Final

from tallystick._model.fields import Fields
from tallystick._model.names import QUESTIONS
from tallystick.errors import Invalid, Refused, TallystickError
from tallystick.v1 import common_pb2, state_pb2, state_pb2_grpc
from tallystick_node.api import calls, messages, watch_events
from tallystick_node.api.calls import Context, consistency_of, read_options
from tallystick_node.api.headers import Headers, has_reached, position_of, revisions_are_of
from tallystick_node.core import limits
from tallystick_node.core.checks import check_name, check_target
from tallystick_node.core.logs import (
    Append,
    AppendResult,
    Checkpoint,
    CheckpointEvent,
    CheckpointResult,
    DeleteAgent,
    DeleteResult,
    MutationEvent,
)
from tallystick_node.core.types import STATE_KIND, LogRecord, Target
from tallystick_node.encoding.mutations import admit_mutations
from tallystick_node.feed.feed import EventFilter, Feed
from tallystick_node.host.interface import Host
from tallystick_node.services import visible
from tallystick_node.services.replicated_log import (
    Consistency,
    ReadOptions,
    ReplicatedLog,
    deadline_in,
    page_items,
    remaining_s,
)
from tallystick_node.services.schema_checks import RequestedAppend, SchemaChecks, before_unchecked, is_unchecked
from tallystick_node.services.visible import VisibleLogs, visible_page
from tallystick_node.storage.errors import DatabaseDamagedError, DiskFailedError
from tallystick_node.storage.pages import NameRange, Page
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
from tallystick_node.versions import Since

WINDOW_REQUESTS: Final = 64
"""Maximum number of requests of a stream that wait here. HTTP/2 flow control delays further ones."""

GROUP_BYTES: Final = limits.COMMAND_BYTES // 2
"""Size at which a group is complete. With its last request, it usually still fits into one command."""

STREAM_TIMEOUT_S: Final = 5.0
"""Timeout for committing a group of `AppendStream`, since the stream itself has no deadline."""


class StateServicer(calls.StoreServicer, state_pb2_grpc.StateServiceServicer):
    """Implements `tallystick.v1.StateService`."""

    add_to = state_pb2_grpc.add_StateServiceServicer_to_server

    def __init__(
        self, log: ReplicatedLog, reads: StateQueries, headers: Headers, feed: Feed, checks: SchemaChecks, host: Host
    ) -> None:
        super().__init__(log, reads, headers)
        self._feed = feed
        self._checks = checks
        self._host = host
        self._visible = VisibleLogs(reads)

    def together(self) -> dict[str, calls.Together]:
        return {"/tallystick.v1.StateService/Read": calls.Together(self.read_key, self.read_together)}

    def writes(self) -> dict[str, calls.Prepare]:
        return {"/tallystick.v1.StateService/Append": self._plain_append}

    # Writes

    @calls.unary
    async def Append(self, request: state_pb2.AppendRequest, context: Context) -> state_pb2.AppendResponse:
        timeout_s = calls.timeout_s(context)
        if request.keeps_key:
            await self._log.wait_version(Since.ALWAYS, "writing", timeout_s)  # `_admit` needs to know the version.
        deadline = deadline_in(timeout_s)
        if (write := self._plain_append(request, context)) is not None:
            try:
                remaining_s(deadline)
                return await self._commit(write, context)
            except Refused as error:
                if not is_unchecked(error):  # else a schema was registered meanwhile, and the append needs a check
                    raise
        (done,) = await self._checks.append([self._admit(request, context)], deadline)
        if isinstance(done, Refused):
            raise done
        return _append_response(done, header=self._headers.make())

    def _plain_append(
        self, request: state_pb2.AppendRequest, context: Context
    ) -> calls.Write[AppendResult, state_pb2.AppendResponse] | None:
        """Return the write of an append to which no schema applies."""
        if (request.keeps_key and self._log.version < Since.ALWAYS) or not self._is_free_of_schemas(request):
            return None
        append = self._admit(request, context)
        return calls.Write(append.command, AppendResult, _respond_to_append, append.key)

    @calls.streaming
    async def AppendStream(
        self, requests: AsyncIterator[state_pb2.AppendRequest], context: Context
    ) -> AsyncIterator[state_pb2.AppendStreamResponse]:
        """Yield responses in the order of the requests. A refusal concerns one request; other errors end the stream.

        The requests that wait are one proposal, and the next one is proposed only after its commit. So requests are
        committed in order, without a round trip for each.
        """
        async with contextlib.aclosing(_groups(requests)) as groups:
            async for group in groups:
                for done in await self._append_in_order(group, context, STREAM_TIMEOUT_S):
                    if isinstance(done, Refused):
                        error = state_pb2.Error(reason=done.reason, message=done.message, metadata=done.metadata)
                        yield state_pb2.AppendStreamResponse(error=error)
                    else:
                        yield state_pb2.AppendStreamResponse(
                            response=_append_response(done, header=self._headers.make())
                        )

    async def _append_in_order(
        self, requests: Sequence[state_pb2.AppendRequest], context: Context, timeout_s: float
    ) -> list[AppendResult | Refused]:
        """Commit appends in order, and return a result or refusal for each."""
        if any(request.keeps_key for request in requests):
            await self._log.wait_version(Since.ALWAYS, "writing", timeout_s)
        admitted: list[RequestedAppend | Refused] = []
        for request in requests:
            try:
                admitted.append(self._admit(request, context))
            except Refused as error:
                admitted.append(error)
        appends = [each for each in admitted if isinstance(each, RequestedAppend)]
        deadline = deadline_in(timeout_s)
        done: list[AppendResult | Refused] = []
        # After a new schema, `core` refuses the remaining appends of its namespace, but would commit those of others.
        is_of_one_namespace = len({each.command.target.namespace for each in appends}) == 1
        if is_of_one_namespace and all(map(self._is_free_of_schemas, requests)):
            commands = [(each.command, each.key) for each in appends]
            done = before_unchecked(await self._log.submit_all(commands, remaining_s(deadline), AppendResult))
        if len(done) < len(appends):
            done = await self._checks.append(appends, deadline, done)
        rest = iter(done)
        return [next(rest) if isinstance(each, RequestedAppend) else each for each in admitted]

    def _admit(self, request: state_pb2.AppendRequest, context: Context) -> RequestedAppend:
        """Return the command of a request. Raises `Invalid` if its mutations break a rule."""
        target, now_ms, actor = messages.target(request.agent), self._log.unix_ms(), calls.actor(context, request.actor)
        checkpoint = None
        if request.HasField("checkpoint"):
            checkpoint = _checkpoint_command(request.checkpoint, time_unix_ms=now_ms, actor=actor)
            checkpoint = replace(checkpoint, target=target, expected_seq=None, expected_hash=b"", epoch=0)
        command = Append(
            time_unix_ms=now_ms,
            target=target,
            mutations=admit_mutations(request.mutations),
            expected_seq=request.expected_seq if request.HasField("expected_seq") else None,
            epoch=request.epoch,
            actor=actor,
            schemas=self._reads.registry.position(target.namespace),  # `core` refuses it if there are newer ones
            checkpoint=checkpoint,
            for_run=request.for_run,
            expected_hash=request.expected_hash,
            keeps_key=request.keeps_key and self._log.version >= Since.KEPT_KEYS,
        )
        return RequestedAppend(command, request.mutations, request.idempotency_key)

    def _is_free_of_schemas(self, request: state_pb2.AppendRequest) -> bool:
        """Return whether no schema that this node knows can apply to an append."""
        schemas, read = self._reads.registry, self._log.read_or_stop
        if not read(partial(schemas.position, request.agent.namespace)):
            return True
        has_events = any(mutation.kind not in {"", STATE_KIND} for mutation in request.mutations)
        return not has_events and read(partial(schemas.schema_for_agent, messages.target(request.agent))) is None

    @calls.unary
    async def Checkpoint(self, request: state_pb2.CheckpointRequest, context: Context) -> state_pb2.CheckpointResponse:
        command = _checkpoint_command(
            request, time_unix_ms=self._log.unix_ms(), actor=calls.actor(context, request.actor)
        )
        done = await self._log.submit(command, calls.timeout_s(context), CheckpointResult, key=request.idempotency_key)
        info = messages.checkpoint(done.checkpoint)
        return state_pb2.CheckpointResponse(header=self._headers.make(), checkpoint=info, replayed=done.replayed)

    @calls.unary
    async def DeleteAgent(
        self, request: state_pb2.DeleteAgentRequest, context: Context
    ) -> state_pb2.DeleteAgentResponse:
        command = DeleteAgent(
            time_unix_ms=self._log.unix_ms(),
            target=messages.target(request.agent),
            expected_seq=request.expected_seq if request.HasField("expected_seq") else None,
            actor=calls.actor(context, request.actor),
            epoch=request.epoch,
        )
        # Deletions are counted by their keys, for the effects of steps.
        key = request.idempotency_key or self._host.random_bytes(16).hex()
        deleted = await self._log.submit(command, calls.timeout_s(context), DeleteResult, key=key)
        return state_pb2.DeleteAgentResponse(
            header=self._headers.make(), revision=messages.revision(deleted.position), replayed=deleted.replayed
        )

    # Reads

    @calls.unary
    async def Read(self, request: state_pb2.ReadRequest, context: Context) -> state_pb2.ReadResponse:
        return await self._read(request, read_options(request.options, context))

    def read_key(self, request: state_pb2.ReadRequest, _client: object) -> common_pb2.Consistency.ValueType | None:
        """Return the consistency of a read of a newest state that is read quickly, and None for others.

        A session read is like a local one if this node has applied enough, and else waits alone.
        """
        is_of_head = request.WhichOneof("at") is None and not request.tail_limit
        if not is_of_head or not self._log.read_or_stop(
            lambda: self._reads.is_head_quick(messages.target(request.agent))
        ):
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
        await self._log.ready(replace(local, consistency=Consistency.LINEARIZABLE) if is_linearizable else local)
        header = self._headers.make()
        answers: list[state_pb2.ReadResponse | TallystickError] = []
        for request in requests:
            try:
                found = self._log.read_or_stop(partial(self._quick_state, messages.target(request.agent)))
                if found is None:
                    answers.append(await self._read(request, local))
                else:
                    answers.append(self._read_response(request, header, *found))
            except TallystickError as error:
                answers.append(error)
        return answers

    def _quick_state(self, target: Target) -> tuple[StateRead, int] | None:
        """Return the newest state with the version of its schema if it is read quickly, else None."""
        check_target(target)
        log = self._reads.log(target)
        state = self._reads.quick_state(log)
        return None if state is None else (state, self._reads.registry.version_at_head(log))

    async def _read(self, request: state_pb2.ReadRequest, how: ReadOptions) -> state_pb2.ReadResponse:
        """Return the state at a point of the log, with the newest checkpoint before it and the mutations since."""
        target, at = messages.target(request.agent), _at(request)
        check_target(target)
        tail_limit = page_items("tail_limit", request.tail_limit) if request.tail_limit else 0
        await self._log.ready(how)
        state = await self._log.read_or_stop_async(lambda: self._reads.state(target, at))
        state_version = self._log.read_or_stop(lambda: self._reads.registry.version_at(target, state.seq))
        response = self._read_response(request, self._headers.make(), state, state_version)
        if isinstance(at, AtLastTurn):
            tail, response.open_turn = self._log.read_or_stop(lambda: self._since_turn(target, state, tail_limit))
        else:
            tail = self._since_checkpoint(target, state, tail_limit)
        response.tail.extend(messages.mutation(mutation) for mutation in tail.items)
        response.tail_truncated = tail.more
        return response

    def _since_checkpoint(self, target: Target, state: StateRead, limit: int) -> Page[MutationEvent]:
        """Return the mutations from the newest checkpoint to a state, without those that retention removed."""
        if not limit:
            return Page([], more=False)
        first = state.checkpoint.seq if state.checkpoint is not None else 0
        if state.seq < state.oldest_seq:  # only the state is left; its mutations were removed
            return Page([], more=first < state.seq)
        first = max(first, state.oldest_seq)
        page = self._log.read_or_stop(lambda: self._reads.mutations(target, first, limit))
        tail = [mutation for mutation in page.items if mutation.seq <= state.seq]
        return Page(tail, more=(tail[-1].seq if tail else first) < state.seq)

    def _since_turn(self, target: Target, state: StateRead, limit: int) -> tuple[Page[MutationEvent], int]:
        """Return the mutations after the end of the last turn, and the seq that began the open turn, or 0."""
        log = self._reads.log(target)
        page = self._reads.mutations(target, state.seq, limit) if limit else Page([], more=log.seq > state.seq)
        return page, self._reads.steps.open_turn(log)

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
            can_expect_hash=request.digest_only,
        )
        if state.checkpoint is not None:
            response.checkpoint.CopyFrom(checkpoint_infos(self._log, self._reads, [state.checkpoint])[0])
        return response

    @calls.unary
    async def ListMutations(
        self, request: state_pb2.ListMutationsRequest, context: Context
    ) -> state_pb2.ListMutationsResponse:
        target = messages.target(request.agent)
        check_target(target)
        await self._log.ready(read_options(request.options, context))
        items = page_items("limit", request.limit)
        page = self._log.read_or_stop(lambda: self._reads.mutations(target, request.after_seq, items))
        listed = [messages.mutation(mutation, raw=request.raw) for mutation in page.items]
        return state_pb2.ListMutationsResponse(header=self._headers.make(), mutations=listed, more=page.more)

    @calls.unary
    async def GetCheckpoint(
        self, request: state_pb2.GetCheckpointRequest, context: Context
    ) -> state_pb2.GetCheckpointResponse:
        target = messages.target(request.agent)
        check_target(target)
        check_name("name", request.name)
        await self._log.ready(read_options(request.options, context))
        taken = self._log.read_or_stop(lambda: self._reads.checkpoint(target, request.name))
        (info,) = checkpoint_infos(self._log, self._reads, [taken])
        return state_pb2.GetCheckpointResponse(header=self._headers.make(), checkpoint=info)

    @calls.unary
    async def ListCheckpoints(
        self, request: state_pb2.ListCheckpointsRequest, context: Context
    ) -> state_pb2.ListCheckpointsResponse:
        target = messages.target(request.agent)
        check_target(target)
        await self._log.ready(read_options(request.options, context))
        items = page_items("limit", request.limit)
        page = self._log.read_or_stop(lambda: self._reads.checkpoints(target, request.after_revision, items))
        listed = checkpoint_infos(self._log, self._reads, page.items)
        return state_pb2.ListCheckpointsResponse(header=self._headers.make(), checkpoints=listed, more=page.more)

    @calls.unary
    async def ListAgents(self, request: state_pb2.ListAgentsRequest, context: Context) -> state_pb2.ListAgentsResponse:
        check_name("namespace", request.namespace)
        if request.prefix:
            check_name("prefix", request.prefix)
        await self._log.ready(read_options(request.options, context))
        narrow = self._visible.agents(partial(calls.permissions, context), request.namespace, request.prefix)
        if request.asker_prefix:
            narrow = await self._visible.asked_by(self._log, request.namespace, request.asker_prefix, narrow)
        if request.newest_first:
            page = await self._newest_agents(request, narrow)
        else:
            read = partial(self._reads.agents, request.namespace, request.prefix, request.after)
            page = await visible_page(self._log, request.prefix, request.after, request.limit, narrow, read)
        listed = self._log.read_or_stop(lambda: [self._agent_info(log) for log in page.items])
        if request.prefix.startswith(QUESTIONS):  # so that the client can name the owner when it reads them
            for info, log in zip(listed, page.items, strict=True):
                if asker := self._visible.known_asker(log.target.agent):
                    info.agent.owner.agent = asker
        response = state_pb2.ListAgentsResponse(
            header=self._headers.make(), agents=listed, more=page.more, is_newest_first=request.newest_first
        )
        if request.counts_ended and any(log.target.agent == request.prefix for log in page.items):
            find = partial(self._reads.ended_questions, request.namespace, request.prefix)
            response.ended, others = self._log.read_or_stop(find)
            shown = (not narrow(NameRange.of_name(each)).is_empty for each in others)
            response.has_ended_of_others = self._log.read_or_stop(lambda: any(shown))
        return response

    async def _newest_agents(self, request: state_pb2.ListAgentsRequest, narrow: visible.Narrow) -> Page[LogRecord]:
        if request.after:
            raise Invalid("after is for the order by name; use before with newest_first", metadata={"field": "after"})
        before = position_of(request.before) if request.HasField("before") else None
        read = partial(self._reads.newest_agents, request.namespace, before)
        return await visible.newest_page(self._log, request.prefix, request.limit, narrow, read)

    def _agent_info(self, log: LogRecord) -> state_pb2.AgentInfo:
        lease, anchor = self._reads.leases.lease(log.target), self._reads.retention.anchor(log)
        return messages.agent(log, lease, anchor, self._reads.registry.version_at_head(log))

    @calls.unary
    async def ListNamespaces(
        self, request: state_pb2.ListNamespacesRequest, context: Context
    ) -> state_pb2.ListNamespacesResponse:
        await self._log.ready(read_options(request.options, context))
        narrow = visible.namespaces(partial(calls.permissions, context))
        read = partial(self._reads.log_lists.namespaces, request.after)
        page = await visible_page(self._log, "", request.after, request.limit, narrow, read)
        return state_pb2.ListNamespacesResponse(header=self._headers.make(), namespaces=page.items, more=page.more)

    @calls.streaming
    async def Watch(self, request: state_pb2.WatchRequest, context: Context) -> AsyncIterator[state_pb2.WatchResponse]:
        """Yield the events committed after a revision, or from now on, each once and in order."""
        agent = request.agent if request.HasField("agent") else None
        prefix = request.agent_prefix if request.HasField("agent_prefix") else None
        after = position_of(request.after) if request.HasField("after") else None
        timeout_s = calls.timeout_s(context)
        check_name("namespace", request.namespace)
        for field, name in (("agent", agent), ("agent_prefix", prefix)):
            if name:
                check_name(field, name)
        watched = EventFilter(request.namespace, agent, prefix)
        if agent is None:  # the watch has the events that the caller may read when they are sent
            rights = partial(calls.permissions, context)
            watched = replace(watched, visible=partial(self._visible.events, rights, request.namespace, prefix or ""))
        report_at = position_of(request.report_at) if request.HasField("report_at") else None
        for position in (after, report_at):
            if position is not None:
                await self._log.reach(position, timeout_s)
        async with contextlib.aclosing(self._feed.watch(watched, after, report_at)) as batches:
            try:
                async for batch in batches:
                    events = watch_events.event_messages(batch.events)
                    header = None if events else self._headers.make()
                    yield state_pb2.WatchResponse(events=events, cursor=messages.revision(batch.cursor), header=header)
            except (DatabaseDamagedError, DiskFailedError) as error:
                raise self._log.stop_for_damage(error) from error


def checkpoint_infos(
    log: ReplicatedLog, reads: StateQueries, taken: Sequence[CheckpointEvent]
) -> list[state_pb2.CheckpointInfo]:
    """Return the messages of checkpoints, which say whether they are pinned now."""
    pinned = log.read_or_stop(lambda: reads.retention.pinned(taken)) if taken else frozenset()
    infos = [messages.checkpoint(each) for each in taken]
    for info, each in zip(infos, taken, strict=True):
        info.is_pinned = each.position in pinned
    return infos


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


async def _groups(
    requests: AsyncIterator[state_pb2.AppendRequest],
) -> AsyncGenerator[list[state_pb2.AppendRequest]]:
    """Yield the requests received since the last group, at least one each time."""
    waiting: asyncio.Queue[state_pb2.AppendRequest | None] = asyncio.Queue(WINDOW_REQUESTS)
    reading = asyncio.create_task(_receive(requests, waiting))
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


async def _receive(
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


def _respond_to_append(done: AppendResult, header: common_pb2.ResponseHeader) -> state_pb2.AppendResponse:
    return _append_response.compiled(done, header=header)
