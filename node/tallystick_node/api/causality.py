"""Implements `tallystick.v1.CausalityService`: causal order of mutations, and changes since a client's last read."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

from tallystick.v1 import causality_pb2, causality_pb2_grpc, common_pb2
from tallystick_node.api import calls, messages
from tallystick_node.api.calls import Context, read_options
from tallystick_node.api.headers import Headers
from tallystick_node.core.types import Target
from tallystick_node.services.causality import CausalityService, Changes, ComparisonResult
from tallystick_node.storage.state.causality import ObservationEdge, QueriedMutation


class CausalityServicer(calls.Servicer, causality_pb2_grpc.CausalityServiceServicer):
    """Implements `tallystick.v1.CausalityService`."""

    add_to = causality_pb2_grpc.add_CausalityServiceServicer_to_server

    def __init__(self, causality: CausalityService, headers: Headers) -> None:
        self._causality = causality
        self._headers = headers

    @calls.unary
    async def Compare(self, request: causality_pb2.CompareRequest, context: Context) -> causality_pb2.CompareResponse:
        a, b = log_point(request.a), log_point(request.b)
        done = await self._causality.compare(a, b, read_options(request.options, context))
        return compared(done, self._headers.make())

    @calls.unary
    async def Changed(self, request: causality_pb2.ChangedRequest, context: Context) -> causality_pb2.ChangedResponse:
        how = read_options(request.options, context)
        changes = await self._causality.changed(request.namespace, request.observed, how)
        return changed(changes, self._headers.make())

    @calls.streaming
    async def WatchChanged(
        self, request: causality_pb2.WatchChangedRequest, context: Context
    ) -> AsyncIterator[causality_pb2.ChangedResponse]:
        how = read_options(request.options, context)
        watching = self._causality.watch_changed(request.namespace, request.observed, how, self._headers.is_cut_off)
        async with contextlib.aclosing(watching) as changes:
            async for each in changes:
                yield changed(each, self._headers.make())


def log_point(message: causality_pb2.LogPoint) -> tuple[Target, int]:
    """Return the log and sequence number of a message."""
    return messages.target(message.agent), message.seq


def compared(done: ComparisonResult, header: common_pb2.ResponseHeader) -> causality_pb2.CompareResponse:
    """Return the response to a comparison."""
    return causality_pb2.CompareResponse(
        header=header,
        relation=done.relation,
        a=_point(done.a),
        b=_point(done.b),
        path=[_evidence(edge) for edge in done.found.path],
        has_gaps=done.found.has_gaps,
    )


def changed(changes: Changes, header: common_pb2.ResponseHeader) -> causality_pb2.ChangedResponse:
    """Return the response with changed logs and contexts."""
    return causality_pb2.ChangedResponse(header=header, logs=changes.logs, contexts=changes.contexts)


def _point(asked: QueriedMutation) -> causality_pb2.CausalPoint:
    return causality_pb2.CausalPoint(
        agent=messages.agent_ref(asked.target),
        seq=asked.point.seq,
        hash=asked.point.hash,
        time_unix_ms=asked.point.time_unix_ms,
        revision=messages.revision(asked.point.position),
    )


def _evidence(edge: ObservationEdge) -> causality_pb2.Evidence:
    return causality_pb2.Evidence(
        at=causality_pb2.LogPoint(agent=messages.agent_ref(edge.target), seq=edge.seq),
        observed=causality_pb2.LogPoint(agent=messages.agent_ref(edge.other), seq=edge.other_seq),
    )
