"""OpenTelemetry spans as the client and the node make them. It needs the extra `otel`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Final

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from tallystick.errors import TallystickError

PROPAGATOR: Final = TraceContextTextMapPropagator()
NO_SPANS: Final = "tallystick-no-spans"
"""With this metadata, a node stores the id of a call's trace, but makes no spans."""


def mark_failed(span: trace.Span, error: BaseException) -> None:
    """Record only the reason or the class of an error, since its message may quote a value."""
    ours = next((each for each in (error, error.__context__) if isinstance(each, TallystickError)), None)
    span.set_attribute("error.type", type(error).__name__ if ours is None else str(ours.reason))
    span.set_status(trace.StatusCode.ERROR)


@contextlib.contextmanager
def start_span(
    tracer: trace.Tracer, name: str, kind: trace.SpanKind, parent: Context | None = None
) -> Iterator[trace.Span]:
    """Run a block in a span, which records an error as `mark_failed` does."""
    with tracer.start_as_current_span(
        name, parent, kind, record_exception=False, set_status_on_exception=False
    ) as span:
        try:
            yield span
        except Exception as error:
            mark_failed(span, error)
            raise
