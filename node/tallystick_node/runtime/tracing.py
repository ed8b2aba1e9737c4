"""OpenTelemetry spans of a node: one for each call of a sampled trace, and one for each of its commits.

Only a node with `otlp_endpoint` imports this module. Spans have names and numbers, never values or messages of errors.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final

import grpc
from opentelemetry import trace

from tallystick._common.spans import NO_SPANS, PROPAGATOR, start_span
from tallystick._version import __version__
from tallystick_node.api.calls import Context
from tallystick_node.config.values import ConfigError, NodeConfig
from tallystick_node.encoding.traces import with_trace_id
from tallystick_node.host.span_export import start_export
from tallystick_node.services.applier import Outcomes
from tallystick_node.services.replicated_log import ReplicatedLog

_PATH: Final = "/v1/traces"

_tracer: Final = trace.get_tracer("tallystick_node", __version__)


@contextlib.contextmanager
def export_spans(config: NodeConfig, endpoint: str) -> Iterator[None]:
    """Send the spans of this process to a collector, and add trace ids to its log. Called once."""
    names = {
        "service.name": "tallystick",
        "service.namespace": config.cluster_id,
        "service.instance.id": config.node_id,
        "service.version": __version__,
    }
    try:
        provider = start_export(names, endpoint.rstrip("/").removesuffix(_PATH) + _PATH)
    except ValueError as error:
        raise ConfigError("otlp_endpoint", f"{error}; change or remove that variable") from error
    for handler in logging.getLogger().handlers:
        handler.addFilter(add_trace_id)
    try:
        yield
    finally:
        provider.shutdown()


def add_trace_id(record: logging.LogRecord) -> bool:
    """Add the field `trace_id` to a record that is logged during a traced call."""
    if trace_id := _current_trace_id():
        record.trace_id = trace_id
    return True


def _current_trace_id() -> str:
    span = trace.get_current_span().get_span_context()
    return trace.format_trace_id(span.trace_id) if span.trace_flags.sampled else ""


class CallSpans(grpc.aio.ServerInterceptor):  # type: ignore[type-arg]  # it is generic in the stubs alone
    """Continues the traces of unary calls that have a sampled `traceparent`."""

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[grpc.RpcMethodHandler[Any, Any]]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> grpc.RpcMethodHandler[Any, Any]:
        """Return the handler of a call, with a span around it if the call is traced."""
        handler = await continuation(handler_call_details)
        handle: Any = getattr(handler, "unary_unary", None)
        metadata = dict(handler_call_details.invocation_metadata or ())
        parent = PROPAGATOR.extract(metadata)
        if handle is None or not trace.get_current_span(parent).get_span_context().trace_flags.sampled:
            return handler

        async def traced(request: object, context: Context) -> Any:
            if NO_SPANS in metadata:
                with trace.use_span(trace.get_current_span(parent)):
                    return await handle(request, context)
            with start_span(_tracer, handler_call_details.method.lstrip("/"), trace.SpanKind.SERVER, parent):
                return await handle(request, context)

        return grpc.unary_unary_rpc_method_handler(traced, handler.request_deserializer, handler.response_serializer)


class TracedLog(ReplicatedLog):
    """A replicated log that records the commits of traced calls, and stores the trace id in their mutations."""

    async def propose(self, data: bytes, timeout_s: float) -> Outcomes:
        """Propose commands as `ReplicatedLog` does. The span ends when they are committed and applied here."""
        trace_id = _current_trace_id()
        if not trace_id:
            return await super().propose(data, timeout_s)
        if not trace.get_current_span().is_recording():
            return await super().propose(with_trace_id(data, trace_id), timeout_s)
        with start_span(_tracer, "tallystick.commit", trace.SpanKind.INTERNAL) as span:
            span.set_attribute("tallystick.size_bytes", len(data))
            return await super().propose(with_trace_id(data, trace_id), timeout_s)
