"""OpenTelemetry spans for calls. Only a client with `tracing=True` imports this module.

A traced call has metadata of its own, so it is sent as a separate gRPC call (`call_stream`).
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any, Final

from opentelemetry import trace

from tallystick._common.spans import NO_SPANS, PROPAGATOR, start_span
from tallystick._connection.calls import Answer, Calls, Method
from tallystick._connection.endpoint import Endpoint
from tallystick._connection.retry import Retry
from tallystick._model.json import JSON
from tallystick._version import __version__
from tallystick.v1 import common_pb2, lease_pb2, state_pb2, step_pb2, team_pb2

IN_WORKER: Final = ContextVar("tallystick_in_worker", default=False)
"""Set in the tasks of a worker and its runs, whose calls would bury the spans of the steps."""
TRACE_BEGAN_UNIX_MS: Final = ContextVar("tallystick_trace_began", default=0)
"""When the first run of the current trace was started. Children inherit it, so that no trace is endless."""
BEGAN: Final = "began_unix_ms"

_MUTATING: Final = (
    *(state_pb2.AppendRequest, team_pb2.TransactRequest, team_pb2.TransactAndDeleteRequest),
    *(step_pb2.BeginStepRequest, step_pb2.EndStepRequest, step_pb2.CompleteStepRequest),
    *(step_pb2.BeginTurnRequest, step_pb2.EndTurnRequest),
)
_RENEWALS: Final = (lease_pb2.RenewLeaseRequest, lease_pb2.RenewLeasesRequest)
"""Sent in the background, for all leases of a client: they belong to no trace."""

_tracer: Final = trace.get_tracer("tallystick", __version__)


def client_tracer() -> trace.Tracer:
    """Return the tracer of all the client's spans."""
    return _tracer


class TracedCalls(Calls):
    """Calls that get a span, retries included, if they are made within a span that is being recorded."""

    is_tracing = True

    def trace_of_start(self, given: JSON = None) -> JSON:
        """Return the current span as it is stored with a run. Outside a span, return `given` or a new one."""
        carrier: dict[str, JSON] = {}
        PROPAGATOR.inject(carrier)
        if not (carrier or given):  # Otherwise each execution of the run would have a trace of its own.
            with start_span(_tracer, "tallystick.start", trace.SpanKind.PRODUCER):
                PROPAGATOR.inject(carrier)
        if carrier and (began_unix_ms := TRACE_BEGAN_UNIX_MS.get()):
            carrier[BEGAN] = began_unix_ms
        return carrier or given

    async def _unary[RequestT, AnswerT: Answer](
        self, method: Method[RequestT, AnswerT], request: RequestT, limit: Retry | float, **options: Any
    ) -> AnswerT:
        if not trace.get_current_span().is_recording() or isinstance(request, _RENEWALS):
            return await super()._unary(method, request, limit, **options)
        if IN_WORKER.get():
            method = _propagating(method, None) if isinstance(request, _MUTATING) else method
            return await super()._unary(method, request, limit, **options)
        operation = type(request).__name__.removesuffix("Request")
        with start_span(_tracer, f"tallystick.{operation}", trace.SpanKind.CLIENT) as span:
            span.set_attributes({"db.system.name": "tallystick", "db.operation.name": operation})
            if isinstance(agent := getattr(request, "agent", None), common_pb2.AgentRef):
                span.set_attributes({"db.namespace": agent.namespace, "tallystick.agent": agent.agent})
            answer = await super()._unary(_propagating(method, span), request, limit, **options)
            revision = getattr(answer, "revision", answer.header.revision)
            span.set_attribute("tallystick.revision", f"{revision.group}.{revision.position}")
            return answer


def _propagating[RequestT, AnswerT: Answer](
    method: Method[RequestT, AnswerT], span: trace.Span | None
) -> Method[RequestT, AnswerT]:
    """Return a method that sends the current trace context, and adds each attempt to the call's span, if any."""
    carrier = {NO_SPANS: "1"} if span is None else {}
    PROPAGATOR.inject(carrier)

    def at(endpoint: Endpoint) -> Any:
        if span is not None:
            span.add_event("attempt", {"server.address": endpoint.address})
        return lambda request, timeout, metadata: method(endpoint)(
            request, timeout=timeout, metadata=(*metadata, *carrier.items())
        )

    return at
