"""Checks a tool while it runs: its effect keys, its changes to the agent's context, and its framework's timeout."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any, Final, cast

from tallystick._model.json import JSON
from tallystick._warnings import WarningCode
from tallystick.errors import Invalid, Reason
from tallystick.integrations._adapter.agent_context import change_error, check_skipped, find_change, snapshot
from tallystick.integrations._adapter.moved_keys import check_first_key, check_own_key
from tallystick.integrations._adapter.tool_variables import ToolVariables, check_skipped_tool
from tallystick.runs.call_identity.identity import ASK, EVENT_WAITS
from tallystick.runs.current import CURRENT
from tallystick.runs.limits.limit_block import AROUND
from tallystick.runs.refusals import refusal as new_refusal
from tallystick.runs.scope import Action, Scope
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
    """Refuse a tool that changes the agent's context, and warn if a framework's timeout counts its waits.

    The caller stores the yielded dict with the tool's result, for `check_replayed_tool`.
    """
    scope, found = cast("Scope", CURRENT.get()), dict[str, JSON]()
    before, began_s = snapshot(context, scope), scope.run.loop.time()
    scope.clock = watch = _PermitWatch(scope.clock)
    variables = ToolVariables(scope, [function])
    yield found
    during, after = f"the tool {name!r}", snapshot(context, scope)
    if error := change_error(during, before, after):
        raise new_refusal(scope, error)
    found |= variables.find_change(during) | find_change(during, before, after)
    is_late = timeout_s is not None and scope.run.loop.time() >= began_s + timeout_s
    if is_late and ((asks := _has_open_question(scope)) or watch.has_waited):
        when = "before its question was answered" if asks else "and has counted its wait for a permit of a limit"
        scope.run.warn(
            f"the framework's timeout has ended the tool {name!r} {when}. "
            'Use tool_calls={"timeout_s": ...} instead, which leaves out the waits for people and permits',
            code=WarningCode.ATTEMPT_FAILED,
        )


def _has_open_question(tool: Scope) -> bool:
    replay = tool.run.replay
    return any(each.label == ASK and not replay.has_result(each.name) for each in replay.stored.made_in([tool.inside]))


async def check_replayed_tool(function: object, context: object, stored: Mapping[str, Any]) -> None:
    """Hold the run if a replay has skipped a tool whose changes are missing now."""
    await check_skipped(context, stored)
    await check_skipped_tool(cast("Scope", CURRENT.get()), function, stored)


async def call_checked(
    scope: Scope, tool: str, body: Callable[[], Awaitable[object]], check_rerun: Callable[[Action], Invalid | None]
) -> object:
    """Make one attempt at a tool. Stop it before it acts without an answer, or repeats an effect with another key."""
    has_used_key = False
    refusal: Invalid | None = None

    def check(action: Action) -> None:
        nonlocal refusal, has_used_key
        if action.uses_key and action.scope is scope:
            is_own = action.name == scope.inside
            refusal = refusal or check_rerun(action) or (check_own_key(scope, tool) if is_own else None)
            if not (has_used_key or refusal):
                has_used_key, refusal = True, check_first_key(scope, tool, is_own=is_own)
        if refusal:
            raise refusal
        handling = scope.failures.own(action.handling) if action.label in EVENT_WAITS else None
        if isinstance(handling, Exception) and scope.has_taken_key and not scope.failures.has_led_to(handling):
            refusal = Invalid(
                f"{tool} can't wait after an error that isn't stored, since it would make the failed call again when "
                "it continues, whatever the answer is",
                reason=Reason.NOT_RECORDED,
                metadata={"loop": ""},
                advice="Move the call that can fail into a step, and wait in the `except` block around that step.",
            )
            raise new_refusal(scope, refusal)

    scope.run.replay.journal.cursor(scope)  # A plain function reads it on another thread.
    scope.on_call = check
    result = await body()
    if refusal:  # The tool or its framework has caught it.
        raise refusal
    return result


async def end_failed_tool(tool: Scope) -> None:
    """End a tool whose error or timeout its framework gives to the model, so that its step succeeds.

    It leaves its key to the next equal call, and keeps its permit while its threads work, as a failed step would.
    """
    tool.run.replay.keys.tool_has_failed(tool)
    if (around := AROUND.get()) and around[-1].name == tool.inside:
        await around[-1].owner.wait_for_threads()
