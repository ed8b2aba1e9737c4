"""Implements `tallystick.v1.ReadService`: parts of states, many states, selected checkpoints, and summaries.

Each state of a page is looked up as a read of its own would be, and other calls are served in between. A page ends at a
limit of bytes or of work, so that it is answered within a client's attempt.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from tallystick._model.selection import CheckpointFilter, Selection
from tallystick.errors import Compacted, Invalid, NotFound, Overloaded, Reason, TallystickError, Unavailable
from tallystick.v1 import common_pb2, reads_pb2, reads_pb2_grpc, step_pb2
from tallystick_node.api import calls, messages
from tallystick_node.api.calls import Context, consistency_of, read_options
from tallystick_node.api.headers import Headers, has_reached, revisions_are_of
from tallystick_node.api.logs import checkpoint_infos
from tallystick_node.core import limits
from tallystick_node.core.checks import check_name, check_target
from tallystick_node.core.leases import LeaseChange
from tallystick_node.core.steps import StepRecord, StepStatus
from tallystick_node.core.types import Target
from tallystick_node.services.replicated_log import Consistency, ReadOptions, ReplicatedLog, page_items
from tallystick_node.services.visible import Rights, VisibleLogs, visible_page
from tallystick_node.storage import limits as storage_limits
from tallystick_node.storage.sqlite import MAX_INTEGER
from tallystick_node.storage.state.checkpoint_search import Range, Search
from tallystick_node.storage.state.events import event_bytes
from tallystick_node.storage.state.queries import At, AtCheckpoint, AtSeq, AtTime, Head, StateQueries, StateRead
from tallystick_node.storage.state.replays import StateReader, Wanted
from tallystick_node.storage.state.timelines import Span, Timeline

if TYPE_CHECKING:
    from tallystick_node.services.overviews import Overviews

_ATTEMPTS: Final = 2
"""A state that was removed before it could be rebuilt is looked up again."""
_LOOKUP_COST: Final = 2048
"""Cost of looking up a state, in the unit of `rebuild_cost`."""
_PATH_COST: Final = 32
_PATH_BYTES: Final = 8
"""Size of a part in a response, in addition to its content."""
_COPIED_PER_COST: Final = 8
"""Bytes that are serialized in the time in which one is replayed."""


class ReadServicer(calls.StoreServicer, reads_pb2_grpc.ReadServiceServicer):
    """Implements `tallystick.v1.ReadService`."""

    add_to = reads_pb2_grpc.add_ReadServiceServicer_to_server

    def __init__(self, log: ReplicatedLog, reads: StateQueries, headers: Headers) -> None:
        super().__init__(log, reads, headers)
        self._visible = VisibleLogs(reads)
        self._overviews: Overviews | None = None

    def together(self) -> dict[str, calls.Together]:
        return {"/tallystick.v1.ReadService/ReadStates": calls.Together(self.read_key, self.read_together)}

    @calls.unary
    async def ReadStates(self, request: reads_pb2.ReadStatesRequest, context: Context) -> reads_pb2.ReadStatesResponse:
        await self._log.ready(read_options(request.options, context))
        return await self._states(request)

    def read_key(self, request: reads_pb2.ReadStatesRequest, _client: object) -> Consistency | None:
        """Return the consistency of a read of only a newest state that is read quickly, and None for others.

        A session read is like a local one if this node has applied enough, and else waits alone.
        """
        is_of_head = len(request.points) == 1 and request.points[0].WhichOneof("at") is None
        if not is_of_head or not self._log.read_or_stop(
            lambda: self._reads.is_head_quick(messages.target(request.agent))
        ):
            return None
        if request.options.consistency == common_pb2.CONSISTENCY_SESSION:
            return Consistency.LOCAL if has_reached(self._headers.history, request.options.session) else None
        return consistency_of(request.options)

    async def read_together(
        self, requests: Sequence[reads_pb2.ReadStatesRequest], contexts: Sequence[Context]
    ) -> list[reads_pb2.ReadStatesResponse | TallystickError]:
        """Serve reads with the same `read_key` after one wait; return a response or an error for each."""
        revisions_are_of(self._headers.history)
        is_linearizable = consistency_of(requests[0].options) is Consistency.LINEARIZABLE
        consistency = Consistency.LINEARIZABLE if is_linearizable else Consistency.LOCAL
        await self._log.ready(ReadOptions(consistency, 0, calls.timeout_s(contexts[0])))
        answers: list[reads_pb2.ReadStatesResponse | TallystickError] = []
        for request in requests:
            try:
                answers.append(await self._states(request))
            except TallystickError as error:
                answers.append(error)
        return answers

    @calls.unary
    async def ListStates(self, request: reads_pb2.ListStatesRequest, context: Context) -> reads_pb2.ListStatesResponse:
        selection = Selection(request.selection)
        await self._log.ready(read_options(request.options, context))
        found, next_after = await self._newest_states(request, selection, partial(calls.permissions, context))
        response = reads_pb2.ListStatesResponse(header=self._headers.make(), next_after=next_after)
        for selected in found:
            _fill(response.states.add(agent=selected.agent), selected)
        return response

    @calls.unary
    async def FindCheckpoints(
        self, request: reads_pb2.FindCheckpointsRequest, context: Context
    ) -> reads_pb2.FindCheckpointsResponse:
        within = Range(request.range.after, request.range.before or MAX_INTEGER)
        matches = CheckpointFilter(request.prefix, request.where).matches
        await self._log.ready(read_options(request.options, context))
        target = messages.target(request.agent)
        check_target(target)
        if request.before:
            check_name("name", request.before)
        search = Search(within, request.newest_first, matches, page_items("limit", request.limit))
        found, rest = self._log.read_or_stop(lambda: self._reads.search_checkpoints(target, request.before, search))
        return reads_pb2.FindCheckpointsResponse(
            header=self._headers.make(),
            checkpoints=checkpoint_infos(self._log, self._reads, found),
            rest=None if rest is None else reads_pb2.CheckpointRange(after=rest.after, before=rest.before),
        )

    @calls.unary
    async def GetOverview(
        self, request: reads_pb2.GetOverviewRequest, context: Context
    ) -> reads_pb2.GetOverviewResponse:
        # These modules load much of the client's data model, which would make each start of a node slower.
        from tallystick_node.api.overviews import overview_response, requested_listing
        from tallystick_node.services.overviews import Overviews

        if self._overviews is None:
            self._overviews = Overviews(self._log, self._reads)
        listing = requested_listing(request)
        await self._log.ready(read_options(request.options, context))
        overview = await self._overviews.read(listing, partial(calls.permissions, context))
        return overview_response(overview, self._headers.make())

    @calls.unary
    async def GetTimeline(
        self, request: reads_pb2.GetTimelineRequest, context: Context
    ) -> reads_pb2.GetTimelineResponse:
        last_seq = request.last_seq if request.HasField("last_seq") else MAX_INTEGER
        span = Span(min(request.first_seq, MAX_INTEGER), last_seq, request.samples, request.limit)
        await self._log.ready(read_options(request.options, context))
        header = self._headers.make()  # of the moment at which the log's end is looked up
        return _timeline_response(await self._timeline(messages.target(request.agent), span), header)

    async def _states(self, request: reads_pb2.ReadStatesRequest) -> reads_pb2.ReadStatesResponse:
        page_items("points", len(request.points))
        selection = Selection(request.selection)
        found = await self._page_of_states(messages.target(request.agent), map(_at, request.points), selection)
        infos = iter(
            checkpoint_infos(
                self._log, self._reads, [each.point.checkpoint for each in found if each.point.checkpoint is not None]
            )
        )
        response = reads_pb2.ReadStatesResponse(header=self._headers.make())
        for selected in found:
            _fill(response.states.add(checkpoint=next(infos) if selected.point.checkpoint else None), selected)
        return response

    async def _page_of_states(self, target: Target, points: Iterable[At], selection: Selection) -> list[_Selected]:
        """Return a page of the states at the first of these points. It ends before one that cannot be read."""
        check_target(target)
        with self._reads.replays.reader() as reader:
            page = _Page(reader)
            for at in points:
                if page.states and not await page.may_continue(selection.path_count):
                    break
                try:
                    if not page.add(await self._select(reader, target, at, selection)):
                        break
                except NotFound, Compacted, Invalid, Overloaded:
                    if not page.states:
                        raise
                    break
        return page.states

    async def _newest_states(
        self, request: reads_pb2.ListStatesRequest, selection: Selection, rights: Rights
    ) -> tuple[list[_Selected], str]:
        """Return a page of agents that have any of the paths, and the name to continue after; "" at the end."""
        namespace, prefix, after = request.namespace, request.prefix, request.after
        check_name("namespace", namespace)
        if prefix:
            check_name("prefix", prefix)
        limit = page_items("limit", request.limit)
        narrow = self._visible.agents(rights, namespace, prefix)
        read = partial(self._reads.agent_names, namespace, prefix, after)
        granted = rights()
        names = await visible_page(self._log, prefix, after, limits.PAGE_ITEMS, narrow, read)
        with self._reads.replays.reader() as reader:
            page = _Page(reader)
            for number, name in enumerate(names.items):
                if number and (len(page.states) == limit or not await page.may_continue(selection.path_count)):
                    return page.states, after
                selected = await self._newest(reader, Target(namespace, name), selection)
                if rights() is not granted:  # the state may be newer than the rules that chose its name
                    if number:
                        return page.states, after
                    raise Unavailable("the access rules have changed during this read; retry", reason=Reason.BEHIND)
                if selected is not None and not page.add(selected):
                    return page.states, after
                after = name
        return page.states, after if names.more else ""

    async def _timeline(self, target: Target, span: Span) -> Timeline:
        """Return the summary of a range of a log. Other calls are served in between."""
        check_target(target)
        span = span._replace(samples=page_items("samples", span.samples), limit=page_items("limit", span.limit))
        log = self._log.read_or_stop(partial(self._reads.log, target))
        timeline, work = self._log.read_or_stop(partial(self._reads.timelines.begin, log, span))

        async def fill() -> Timeline:
            for _ in work:
                await asyncio.sleep(0)
            return timeline

        return await self._log.read_or_stop_async(fill)

    async def _newest(self, reader: StateReader, target: Target, selection: Selection) -> _Selected | None:
        """Return an agent's newest state, or None if it has none of the paths or was deleted meanwhile."""
        try:
            selected = await self._select(reader, target, Head(), selection)
        except NotFound:
            return None
        if selected.parts and not any(selected.parts):
            return None
        return selected._replace(point=selected.point._replace(checkpoint=None))

    async def _select(self, reader: StateReader, target: Target, at: At, selection: Selection) -> _Selected:
        return await self._log.read_or_stop_async(lambda: self._look_up(reader, target, at, selection))

    async def _look_up(self, reader: StateReader, target: Target, at: At, selection: Selection) -> _Selected:
        for _ in range(_ATTEMPTS):
            log, position = self._reads.log(target), self._log.position
            point = self._reads.point(log, at)
            version = self._reads.registry.version_at(target, point.seq)
            if not selection.path_count:
                return _Selected(target.agent, point, [], version, position)
            document = await reader.document(Wanted(log, point.seq, point.hash, point.oldest_seq))
            if document is not None:
                return _Selected(target.agent, point, selection.parts_of(document.root), version, position)
        raise Unavailable("this node is installing a copy of the state; retry", reason=Reason.BEHIND)


class _Selected(NamedTuple):
    """Parts of a state.

    Attributes:
        point: the point of the log, without its state.
        parts: JSON text for each path; empty where the state has none.
        position: global position that this node had applied when it looked up the point.
    """

    agent: str
    point: StateRead
    parts: list[bytes]
    state_version: int
    position: int


class _Page:
    """Collects states up to the limits of a page."""

    def __init__(self, reader: StateReader) -> None:
        self.states: list[_Selected] = []
        self._reader = reader
        self._size_bytes = 0
        self._newest_bytes = 0
        self._cost_bytes = 0
        self._paused_at_bytes = 0

    def add(self, selected: _Selected) -> bool:
        """Add a state, or return False if it does not fit."""
        taken = selected.point.checkpoint
        size_bytes = sum([len(part) + _PATH_BYTES for part in selected.parts]) + (event_bytes(taken) if taken else 0)
        if self.states and self._size_bytes + size_bytes > limits.PAGE_BYTES:
            return False
        self.states.append(selected)
        self._size_bytes += size_bytes
        self._newest_bytes = size_bytes
        return True

    async def may_continue(self, paths: int) -> bool:
        """Count a lookup, and return whether another may follow. Lets other calls run after some milliseconds."""
        self._cost_bytes += _LOOKUP_COST + paths * _PATH_COST
        cost_bytes = self._cost_bytes + self._reader.cost_bytes + self._size_bytes // _COPIED_PER_COST
        if cost_bytes >= storage_limits.PAGE_WORK_BYTES:
            return False
        if self._size_bytes + self._newest_bytes > limits.PAGE_BYTES:  # the next one would likely be read in vain
            return False
        if cost_bytes - self._paused_at_bytes >= storage_limits.REBUILT_AT_ONCE_BYTES:
            self._paused_at_bytes = cost_bytes
            await asyncio.sleep(0)
        return True


def _fill(message: reads_pb2.SelectedState, selected: _Selected) -> None:
    point = selected.point
    message.parts.extend(selected.parts)
    message.seq, message.hash, message.time_unix_ms = point.seq, point.hash, point.time_unix_ms
    message.state_version = selected.state_version
    message.revision.CopyFrom(messages.revision(selected.position))


def _at(point: reads_pb2.ReadPoint) -> At:
    match point.WhichOneof("at"):
        case "seq":
            return AtSeq(point.seq)
        case "checkpoint":
            return AtCheckpoint(point.checkpoint)
        case "time_unix_ms":
            return AtTime(point.time_unix_ms)
        case _:
            return Head()


def _timeline_response(timeline: Timeline, header: common_pb2.ResponseHeader) -> reads_pb2.GetTimelineResponse:
    response = reads_pb2.GetTimelineResponse(
        header=header,
        first_seq=timeline.first_seq,
        last_seq=timeline.last_seq,
        oldest_seq=timeline.oldest_seq,
        head_seq=timeline.head_seq,
        steps=map(_step, timeline.steps),
        open_steps=map(_step, timeline.open_steps),
        partial=sorted(timeline.partial),
    )
    for seq, time_unix_ms, actor in timeline.samples:
        response.samples.add(seq=seq, time_unix_ms=time_unix_ms, actor=actor)
    for seq, name, time_unix_ms in timeline.checkpoints:
        response.checkpoints.add(seq=seq, name=name, time_unix_ms=time_unix_ms)
    for begun_seq, ended_seq in timeline.turns:
        response.turns.add(begun_seq=begun_seq, ended_seq=ended_seq)
    for seq, event in timeline.leases:
        change = LeaseChange.RELEASED if event.change is LeaseChange.DONE else event.change
        response.leases.add(
            seq=seq,
            change=f"LEASE_CHANGE_{change.name}",
            epoch=event.epoch,
            holder=event.holder,
            time_unix_ms=event.time_unix_ms,
        )
    for seq, branch in timeline.forks:
        response.forks.add(seq=seq, branch=branch)
    return response


def _step(step: StepRecord) -> reads_pb2.TimelineStep:
    status = StepStatus.COMPLETED if step.status.is_completed else step.status
    return reads_pb2.TimelineStep(
        name=step.name,
        attempt=step.attempt,
        status=step_pb2.StepStatus.Value(f"STEP_STATUS_{status.name}"),
        begun_seq=step.begun_seq,
        ended_seq=step.ended_seq,
        begun_unix_ms=step.begun_unix_ms,
        ended_unix_ms=step.ended_unix_ms,
    )
