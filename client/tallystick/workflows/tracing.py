"""Continues the trace in which a run was started. Only a worker with `tracing=True` imports this module."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Any, Final

from opentelemetry import trace
from opentelemetry.context import Context

from tallystick._common.spans import PROPAGATOR, mark_failed
from tallystick._connection.tracing import BEGAN, IN_WORKER, TRACE_BEGAN_UNIX_MS
from tallystick._model.json import JSON, decode
from tallystick.errors import Refused
from tallystick.runs.retry import GiveUp
from tallystick.runs.scope import Scope
from tallystick.runs.tracing import TracedReplay, span_of
from tallystick.v1 import workflow_pb2
from tallystick.workflows.arguments import TRACE
from tallystick.workflows.execution import Execution
from tallystick.workflows.values import STATUSES

if TYPE_CHECKING:
    from tallystick.runs.agent_step import Effect

TRACE_S: Final = 3600
"""An execution that begins this long after the first run of its trace was started gets a trace of its own."""

_OUTCOME: Final = "tallystick.run.outcome"


def trace_worker() -> type[Execution]:
    """Leave the calls of the current task and of those it starts without spans, and return the class of executions."""
    IN_WORKER.set(True)
    return TracedExecution


class TracedExecution(Execution):
    """An execution with a span, which begins once the run is loaded, since its arguments name the trace."""

    replay_class = TracedReplay
    _span: trace.Span = trace.INVALID_SPAN

    async def execute(self) -> None:
        with ExitStack() as self._until_end:
            await super().execute()

    async def named_step(self, name: str, effect: Effect, run: Callable[[str, Effect], Awaitable[JSON]]) -> JSON:
        @functools.wraps(effect)
        async def traced(*args: Any, **kwargs: Any) -> Any:
            with span_of("step", name, self.agent):
                result = effect(*args, **kwargs)
                return await result if inspect.isawaitable(result) else result

        return await super().named_step(name, traced, run)

    async def _load(self) -> None:
        await super()._load()
        stored, carrier, now_unix_ms = self._stored, await self._carrier(), self._calls.runtime.unix_ms()
        parent = PROPAGATOR.extract({key: each for key, each in carrier.items() if isinstance(each, str)}, Context())
        origin, links = trace.get_current_span(parent).get_span_context(), []
        began_unix_ms = began if isinstance(began := carrier.get(BEGAN), int) else stored.created_unix_ms
        is_successor = stored.link.number or stored.parent.agent == stored.agent
        if is_successor or stored.schedule or now_unix_ms - began_unix_ms > TRACE_S * 1000:
            parent, links, began_unix_ms = Context(), [trace.Link(origin)] if origin.is_valid else [], now_unix_ms
        TRACE_BEGAN_UNIX_MS.set(began_unix_ms)
        attributes = {"tallystick.run.id": stored.id, "tallystick.worker": stored.holder, _OUTCOME: "abandoned"}
        span = span_of("run", stored.workflow, self.agent, attributes, parent, links)
        self._span = self._until_end.enter_context(span)

    async def _carrier(self) -> dict[str, JSON]:
        with suppress(Refused):  # The run fails with this when it reads its arguments.
            arguments = decode(await self.store.values.load(self._stored.arguments, None))
            if isinstance(arguments, dict) and isinstance(carrier := arguments.get(TRACE), dict):
                return carrier
        return {}

    async def _failure(self, scope: Scope, error: BaseException) -> JSON:
        mark_failed(self._span, error.error if isinstance(error, GiveUp) else error)
        return await super()._failure(scope, error)

    async def _store_end(self, status: workflow_pb2.RunStatus.ValueType, result: JSON) -> None:
        await super()._store_end(status, result)
        self._span.set_attribute(_OUTCOME, STATUSES[status].value)
        if status == workflow_pb2.RUN_STATUS_FAILED:  # The store may have refused the result of a function.
            self._span.set_status(trace.StatusCode.ERROR)

    async def _store_suspension(self, request: workflow_pb2.SuspendRunRequest) -> None:
        await super()._store_suspension(request)
        self._span.set_attribute(_OUTCOME, "suspended")
