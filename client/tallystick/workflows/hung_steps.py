"""Ends a step for an operator: the request, and what the worker does about it.

The worker cancels the step's task, as a timeout would, and the step fails with `StepEnded`. That failure is stored like
any other, so replays need no rule of their own. A thread can't be cancelled, and the code around the step is stuck on
it. So the worker then gives the run back, and the next execution gets the stored failure on a new thread.
The old thread may belong to the event loop's default pool, where another then takes its place.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from tallystick._model.step_names import number_of_step
from tallystick._warnings import WarningCode, warn
from tallystick.errors import Conflict, Invalid, Reason, TallystickError
from tallystick.runs.call import Call
from tallystick.runs.limits.spare_threads import spare_threads
from tallystick.runs.retry import mark_final
from tallystick.runs.scope import Scope
from tallystick.v1 import workflow_pb2
from tallystick.workflows.ending import Ending
from tallystick.workflows.run_calls import CallReader, RunCall, chosen_call
from tallystick.workflows.store import WorkflowStore
from tallystick.workflows.suspension import Suspension
from tallystick.workflows.values import StepEnded

_LOOK_AGAIN_S: Final = 0.05
_NAMED_STEPS: Final = 5

logger = logging.getLogger(__name__)


async def end_step(store: WorkflowStore, agent: str, run_id: str, choice: RunCall | int | str | None) -> str:
    """Ask a run's worker to end a step, and return the step's id. See `RunHandle.end_step`."""
    run = (await store.get(agent, run_id, is_brief=True)).run
    reader = CallReader(store, run)
    calls = await reader.calls()
    is_running = run.status == workflow_pb2.RUN_STATUS_RUNNING
    found = [each for each in calls if is_running and _can_end(each) and reader.steps[each.id].epoch == run.epoch]
    if choice is None:
        outer = {each.parent for each in found}
        found = [each for each in found if each.id not in outer]
    else:
        found = [chosen] if (chosen := chosen_call(calls, choice)) in found else []
    if not found:
        raise Conflict(
            f"run {run_id!r} is not executing {'a' if choice is None else 'that call as a'} step now",
            reason=Reason.RUN_CONFLICT,
            metadata={"run": run_id},
            advice="Look at `tallystick run calls`. To end a run that waits or that hangs outside steps, cancel it.",
        )
    if len(found) > 1:
        names = ", ".join(f"{each.index} ({each.name})" for each in found[:_NAMED_STEPS])
        raise Invalid(f"run {run_id!r} is in {len(found)} steps, so choose one: {names}", metadata={"field": "call"})
    attempt = (choice if isinstance(choice, RunCall) else found[0]).attempts  # A later one than was seen may be fine.
    request = workflow_pb2.EndHungStepRequest(agent=store.ref(agent), id=run_id, step=found[0].id, attempt=attempt)
    await store.write(lambda stub: stub.EndHungStep, request)
    return request.step


def _can_end(call: RunCall) -> bool:
    has_function = call.kind in ("step", "model", "tool") or call.name == "graph.run"
    return call.is_step and call.status == "open" and has_function


class HungSteps:
    """Ends the steps of one execution.

    Args:
        stop: interrupts the execution, and gives its run back.
    """

    def __init__(self, epoch: int, ending: Ending, suspension: Suspension, stop: Callable[[], None]) -> None:
        self._epoch, self._ending, self._suspension, self._stop = epoch, ending, suspension, stop
        self._ended: set[tuple[int, int]] = set()

    def end(self, asked: workflow_pb2.HungStep) -> None:
        """End a step if it is at work. The node repeats a request with all its news, so each counts only once."""
        if asked.epoch != self._epoch or (asked.step, asked.attempt) in self._ended:
            return
        for call, scope in self._ending.scopes.items():
            if number_of_step(call.name) != asked.step or call.has_returned:
                continue
            error = StepEnded(f"step {call.label} was ended by an operator; its effect may have happened")
            mark_final(error)
            if self._suspension.end_step(scope, error):
                self._ended.add((asked.step, asked.attempt))
                spare_threads(scope.run.loop).replace_threads_of(scope.run)
                if call.caller.is_thread:
                    leaving = asyncio.create_task(self._leave_thread(call, scope))
                    self._suspension.over.add_done_callback(lambda _, task=leaving: task.cancel())  # type: ignore[misc]
            return

    async def _leave_thread(self, call: Call, scope: Scope) -> None:
        text = "step %s of agent %s was ended, but nothing can stop its thread, so its effect may still happen"
        warn(logger, text, call.label, scope.run.agent[1], code=WarningCode.WORK_OUTLASTED)
        while call in call.caller.scope.calling:  # noqa: ASYNC110 - an event would cost every call something
            await asyncio.sleep(_LOOK_AGAIN_S)
        if not self._suspension.is_ending:  # Otherwise the function has ended, and needs the thread no longer.
            self._suspension.hold_around(scope, *(each for each in self._ending.scopes.values() if scope in each.chain))
            with suppress(TallystickError):  # The step is then made again, as after a crash.
                await scope.run.replay.notes.write()
            await self._suspension.steps_have_ended()
            self._stop()
