"""Warn where a cancel or an error may have kept a cleanup from being made.

Nothing shows whether a call is in a `finally` block that the code has entered without an error. So these warnings name
what was left out, and a person decides whether that was a cleanup.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from tallystick._model.digests import digest_of
from tallystick._warnings import WarningCode, warn
from tallystick.runs.call import Call
from tallystick.runs.call_identity.lanes import LANE, Lane
from tallystick.runs.current import FRAMEWORK_LOOPS
from tallystick.runs.replay import Replay
from tallystick.runs.scope import Scope
from tallystick.workflows.values import Cancelled

logger = logging.getLogger(__name__)

LEFT_TASKS_KEY: Final = digest_of(["left tasks"])
"""The key of the warning about a failed run's unfinished tasks. A retry withdraws it, since it continues them."""


class SkippedCleanups:
    """Follows the calls of one execution."""

    def __init__(self) -> None:
        self._interrupted: set[str] = set()
        """The effects that the run's cancel has interrupted, and the calls in the handlers of errors."""
        self._outer_lane = LANE.get()
        self._with_effects: dict[Lane, str] = {}
        """For each task or thread, the last effect that it or one of its children has finished."""
        self._replayed: dict[Lane | None, list[str]] = defaultdict(list)
        """For each task or thread, the names of the stored steps that it has passed. They may contain effects."""

    def call_returns(self, call: Call) -> None:
        """Record a call that has returned its result."""
        if call.caller.scope.run.replay.is_effect(call):
            self._with_effects.update(dict.fromkeys(self._lanes_around(LANE.get()), call.label))
        elif call.step and not call.attempts:
            self._replayed[LANE.get()].append(call.name)

    def call_is_cancelled(self, call: Call, error: BaseException, *, may_undo: bool) -> None:
        """Record a call that the run's cancel has ended. A thread can't get that during a step, only before one."""
        replay = call.caller.scope.run.replay
        has_begun = bool(call.attempts or replay.stored.get(call.name) or replay.has_result(call.name))
        if isinstance(error, Cancelled) and may_undo:
            if not has_begun:
                replay.notes.warn(
                    f"blocking code has got a cancel in its call of {call.label}, so that call wasn't made. If it is a "
                    "cleanup in a `finally` block, make it by hand, and end the `try` block with a call such as "
                    "agent.now(). Any other call is meant to be left out",
                    code=WarningCode.CLEANUP_SKIPPED,
                )
        elif _handles_error(call) and (may_undo or not FRAMEWORK_LOOPS.get()):
            self._interrupted.add(call.label)
        elif has_begun and (call.step or call.once_step) and replay.is_effect(call) and not _stands_for_effects(call):
            self.effect_is_interrupted(call.label)

    def effect_is_interrupted(self, label: str) -> None:
        """Record that an effect was in progress at the run's cancel."""
        self._interrupted.add(label)

    def log_interruptions(self, agent: str, run_id: str) -> None:
        """Call this if the run ends as cancelled. Most such calls are no cleanup, so the run itself gets no warning."""
        if self._interrupted:
            text = (
                "the cancel of run %s of agent %s has interrupted %s, so check whether that has taken effect. If it is "
                "a cleanup in an `except` or `finally` block, finish the block by hand"
            )
            warn(logger, text, run_id, agent, " and ".join(sorted(self._interrupted)), code=WarningCode.CLEANUP_SKIPPED)

    async def warn_of_left_tasks(self, scope: Scope) -> None:
        """Call this if the run fails, once its last attempts have ended."""
        if self._left_effect(scope.run.replay):
            await scope.order.wait(math.inf)  # A task may be about to return the result of such an attempt.
        if effect := self._left_effect(scope.run.replay):
            scope.run.replay.notes.warn(
                f"workflow {scope.run.workflow} has failed while a task that had called {effect} was unfinished, so "
                "any cleanup of that task hasn't run. A retry continues the task. To let it clean up at once, use "
                "asyncio.TaskGroup, or give `gather` the argument return_exceptions=True",
                LEFT_TASKS_KEY,
                code=WarningCode.CLEANUP_SKIPPED,
            )

    def _left_effect(self, replay: Replay) -> str:
        """Return the name of an effect of an unfinished task or thread, or ""."""
        if effect := next((label for lane, label in self._with_effects.items() if lane.ended == math.inf), ""):
            return effect
        left = [lane for lane in self._replayed if any(each.ended == math.inf for each in self._lanes_around(lane))]
        inner = replay.stored.made_in([name for lane in left for name in self._replayed[lane]])
        return next((each.label for each in inner if each.origin.effect or replay.reads_key(each.label)), "")

    def _lanes_around(self, lane: Lane | None) -> Iterator[Lane]:
        """Yield a lane and those that have started it, as far as they belong to this execution."""
        while lane and lane is not self._outer_lane:
            yield lane
            lane = lane.start.lane if lane.start else None


def _stands_for_effects(call: Call) -> bool:
    """Return whether an adapter checks this call as an effect, although only its later calls have any."""
    return bool(call.step and call.step.step.is_effect and not call.step.step.is_tool)


def _handles_error(call: Call) -> bool:
    scope, lane = call.caller.scope, LANE.get()
    if (handling := scope.failures.own(call.caller.handling)) is not None:
        return isinstance(handling, Exception)
    return not scope.inside and lane is not None and lane.handling is not None
