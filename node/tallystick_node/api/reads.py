"""Implements `tallystick.v1.ReadService`: parts of states, many states, selected checkpoints, and summaries."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from tallystick._rpc.selection import CheckpointFilter, Selection
from tallystick.errors import TallystickError
from tallystick.v1 import common_pb2, reads_pb2, reads_pb2_grpc, state_pb2
from tallystick_node.api import calls, messages, summaries
from tallystick_node.api.calls import Context, consistency_of, read_options
from tallystick_node.api.headers import Headers, has_reached, revisions_are_of
from tallystick_node.core.logs import CheckpointEvent
from tallystick_node.services.reads import ReadService, Selected
from tallystick_node.services.replicated_log import Consistency, ReadOptions, page_items
from tallystick_node.services.retention.service import RetentionService
from tallystick_node.storage.sqlite import MAX_INTEGER
from tallystick_node.storage.state.checkpoint_search import Range, Search
from tallystick_node.storage.state.queries import At, AtCheckpoint, AtSeq, AtTime, Head
from tallystick_node.storage.state.timelines import Span


class ReadServicer(calls.Servicer, reads_pb2_grpc.ReadServiceServicer):
    """Implements `tallystick.v1.ReadService`."""

    add_to = reads_pb2_grpc.add_ReadServiceServicer_to_server

    def __init__(self, reads: ReadService, retention: RetentionService, headers: Headers) -> None:
        self._reads = reads
        self._retention = retention
        self._headers = headers

    def together(self) -> dict[str, calls.Together]:
        return {"/tallystick.v1.ReadService/ReadStates": calls.Together(self.read_key, self.read_together)}

    @calls.unary
    async def ReadStates(self, request: reads_pb2.ReadStatesRequest, context: Context) -> reads_pb2.ReadStatesResponse:
        await self._reads.ready(read_options(request.options, context))
        return await self._states(request)

    def read_key(self, request: reads_pb2.ReadStatesRequest, _client: object) -> Consistency | None:
        """Return the consistency of a read of only a newest state that is read quickly, and None for others.

        A session read is like a local one if this node has applied enough, and else waits alone.
        """
        is_of_head = len(request.points) == 1 and request.points[0].WhichOneof("at") is None
        if not is_of_head or not self._reads.is_head_quick(messages.target(request.agent)):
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
        await self._reads.ready(ReadOptions(consistency, 0, calls.timeout_s(contexts[0])))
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
        await self._reads.ready(read_options(request.options, context))
        found, next_after = await self._reads.newest_states(
            request.namespace,
            request.prefix,
            request.after,
            request.limit,
            selection,
            partial(calls.permissions, context),
        )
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
        search = Search(within, request.newest_first, matches, request.limit)
        await self._reads.ready(read_options(request.options, context))
        found, rest = self._reads.checkpoints(messages.target(request.agent), request.before, search)
        return reads_pb2.FindCheckpointsResponse(
            header=self._headers.make(),
            checkpoints=self._checkpoints(found),
            rest=None if rest is None else reads_pb2.CheckpointRange(after=rest.after, before=rest.before),
        )

    @calls.unary
    async def GetOverview(
        self, request: reads_pb2.GetOverviewRequest, context: Context
    ) -> reads_pb2.GetOverviewResponse:
        listing = summaries.listing(request)
        await self._reads.ready(read_options(request.options, context))
        overview = await self._reads.overviews.read(listing, partial(calls.permissions, context))
        return summaries.overview_response(overview, self._headers.make())

    @calls.unary
    async def GetTimeline(
        self, request: reads_pb2.GetTimelineRequest, context: Context
    ) -> reads_pb2.GetTimelineResponse:
        last_seq = request.last_seq if request.HasField("last_seq") else MAX_INTEGER
        span = Span(min(request.first_seq, MAX_INTEGER), last_seq, request.samples, request.limit)
        await self._reads.ready(read_options(request.options, context))
        header = self._headers.make()  # of the moment at which the log's end is looked up
        return summaries.timeline_response(await self._reads.timeline(messages.target(request.agent), span), header)

    async def _states(self, request: reads_pb2.ReadStatesRequest) -> reads_pb2.ReadStatesResponse:
        page_items("points", len(request.points))
        selection = Selection(request.selection)
        found = await self._reads.states(messages.target(request.agent), map(_at, request.points), selection)
        infos = iter(self._checkpoints([each.point.checkpoint for each in found if each.point.checkpoint is not None]))
        response = reads_pb2.ReadStatesResponse(header=self._headers.make())
        for selected in found:
            _fill(response.states.add(checkpoint=next(infos) if selected.point.checkpoint else None), selected)
        return response

    def _checkpoints(self, taken: Sequence[CheckpointEvent]) -> list[state_pb2.CheckpointInfo]:
        pinned = self._retention.pinned_positions(taken) if taken else frozenset()
        infos = [messages.checkpoint(each) for each in taken]
        for info, each in zip(infos, taken, strict=True):
            info.is_pinned = each.position in pinned
        return infos


def _fill(message: reads_pb2.SelectedState, selected: Selected) -> None:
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
