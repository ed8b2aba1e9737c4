"""Notice that a tool has changed its agent's context, or that a framework's timeout has counted one of its waits."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any, Final, cast

from tallystick._model.json import JSON
from tallystick.integrations._loops.agent_context import check_skipped, find_change, snapshot
from tallystick.integrations._loops.missed_answers import has_open_question
from tallystick.integrations._loops.tool_variables import ToolVariables, check_skipped_tool
from tallystick.runs.current import CURRENT
from tallystick.runs.scope import Scope
from tallystick.runs.step_clock import StepClock

HOOK_WARNING: Final = "hooks get the result of the tool {!r} as stored JSON or text, not as its object. Return JSON"


class _PermitWatch(StepClock):
    """Stands in for a tool's clock, if it has one, since each wait for a permit stops the clocks around it."""

    def __init__(self, clock: StepClock | None) -> None:
        super().__init__(0, lambda _left_s: None, stops_for_questions=True)
        self._clock, self.has_waited = clock, False

    @contextmanager
    def stopped(self, *, restarts: bool = False) -> Iterator[None]:
        self.has_waited |= not restarts  # Only a question restarts a clock.
        with self._clock.stopped(restarts=restarts) if self._clock else nullcontext():
            yield


@contextmanager
def checked_tool(name: str, function: object, context: object, timeout_s: float | None) -> Iterator[dict[str, JSON]]:
    """Warn if a tool changes the agent's context or its own variables, or if a framework's timeout counts its waits.

    The caller stores the yielded dict with the tool's result, for `check_replayed_tool`.
    """
    scope, found = cast("Scope", CURRENT.get()), dict[str, JSON]()
    before, began_s = snapshot(context, scope), scope.run.loop.time()
    scope.clock = watch = _PermitWatch(scope.clock)
    variables = ToolVariables(scope, [function])
    yield found
    found |= variables.find_change(f"the tool {name!r}")
    found |= find_change(scope, f"the tool {name!r}", context, before)
    is_late = timeout_s is not None and scope.run.loop.time() >= began_s + timeout_s
    if is_late and ((asks := has_open_question(scope)) or watch.has_waited):
        when = "before its question was answered" if asks else "and has counted its wait for a permit of a limit"
        scope.run.warn(
            f"the framework's timeout has ended the tool {name!r} {when}. "
            'Use tool_calls={"timeout_s": ...} instead, which leaves out the waits for people and permits'
        )


def check_replayed_tool(function: object, context: object, stored: Mapping[str, Any]) -> None:
    """Give the run a warning if a replay has skipped a tool whose changes are missing now."""
    check_skipped(context, stored)
    check_skipped_tool(cast("Scope", CURRENT.get()), function, stored)
