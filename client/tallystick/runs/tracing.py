"""OpenTelemetry spans for the executions of runs and the attempts at steps. Only `tracing=True` imports this module."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from opentelemetry import trace
from opentelemetry.context import Context

from tallystick._common.spans import mark_failed
from tallystick._connection.tracing import client_tracer
from tallystick._model.json import JSON
from tallystick.runs.call import Call
from tallystick.runs.replay import Replay
from tallystick.runs.retry import GiveUp
from tallystick.runs.scope import Scope


class TracedReplay(Replay):
    """Gives each attempt at a step a span. A step whose result is stored makes no attempt."""

    async def _call_function(self, call: Call, inner: Scope, function: Callable[[], Awaitable[JSON]]) -> JSON:
        async def traced() -> JSON:
            with span_of("step", call.label, inner.run.agent, {"tallystick.attempt": inner.attempt}):
                return await function()

        return await super()._call_function(call, inner, traced)


@contextmanager
def span_of(
    kind: str,
    name: str,
    agent: Sequence[str],
    attributes: Mapping[str, str | int] | None = None,
    parent: Context | None = None,
    links: Sequence[trace.Link] = (),
) -> Iterator[trace.Span]:
    """Run a block in the span of a run or a step. A cancel or a suspension is no `Exception`, and so no error."""
    attributes = {"db.namespace": agent[0], "tallystick.agent": agent[1], **(attributes or {})}
    span = client_tracer().start_span(f"{kind} {name}", parent, attributes=attributes, links=links)
    with trace.use_span(span, end_on_exit=True, record_exception=False, set_status_on_exception=False):
        try:
            yield span
        except Exception as error:
            mark_failed(span, error.error if isinstance(error, GiveUp) else error)
            raise
