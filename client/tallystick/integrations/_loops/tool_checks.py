"""Notice that a tool has changed its agent's context, or that a framework's timeout has counted one of its waits."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import fields, is_dataclass
from datetime import date
from enum import Enum
from itertools import islice
from numbers import Number
from pathlib import PurePath
from types import SimpleNamespace
from typing import Final, cast
from uuid import UUID

from pydantic import BaseModel

from tallystick._model.digests import digest_of
from tallystick.integrations._loops.missed_answers import has_open_question
from tallystick.runs.call import Call
from tallystick.runs.current import CURRENT
from tallystick.runs.identity import call_name
from tallystick.runs.notes import BEGUN
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.races.contestants import contestants_in
from tallystick.runs.scope import Scope, outside_runs
from tallystick.runs.step_clock import StepClock
from tallystick.runs.stored_calls import StoredCall
from tallystick.workflows.execution import execution_of

HOOK_WARNING: Final = "hooks get the result of the tool {!r} as stored JSON or text, not as its object. Return JSON"
_CHANGED_CONTEXT: Final = "tallystick_changed_context"
_CONTEXT_WARNING: Final = (
    "the agent's context or dependencies have changed during the tool {!r}. A replay skips a finished "
    "tool, so its change is gone after an approval or a restart. Return the data, or write it to the state"
)
_OUTLINED_VALUES: Final = 2000
_SCALARS: Final = (str, Number, Enum, UUID, date, PurePath)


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
def checked_tool(name: str, context: object, timeout_s: float | None) -> Iterator[dict[str, str]]:
    """Warn if the agent's context changes during a tool, or if the framework's timeout counts one of its waits.

    The caller stores the yielded dict with the tool's result, for `check_skipped_tool`.
    """
    scope, before, found = cast("Scope", CURRENT.get()), outline(context), dict[str, str]()
    began_s = scope.run.loop.time()
    scope.clock = watch = _PermitWatch(scope.clock)
    yield found
    if (after := outline(context)) != before:
        found[_CHANGED_CONTEXT] = digest_of(repr(after))
        warn_once(_CONTEXT_WARNING.format(name))
    is_late = timeout_s is not None and scope.run.loop.time() >= began_s + timeout_s
    if is_late and ((asks := has_open_question(scope)) or watch.has_waited):
        when = "before its question was answered" if asks else "and has counted its wait for a permit of a limit"
        scope.run.warn(
            f"the framework's timeout has ended the tool {name!r} {when}. "
            'Use tool_calls={"timeout_s": ...} instead, which leaves out the waits for people and permits'
        )


def check_skipped_tool(name: str, context: object, stored: Mapping[str, object]) -> None:
    """Give the run a warning if a replay has skipped a tool whose change to the agent's context is missing now."""
    if _CHANGED_CONTEXT in stored and stored[_CHANGED_CONTEXT] != digest_of(repr(outline(context))):
        run = cast("Scope", CURRENT.get()).run
        run.warn(_CONTEXT_WARNING.format(name))
        run.replay.divergence.lost_changes[id(context)] = name, context


async def check_context(scope: Scope, label: str, context: object) -> None:
    """Hold a strict run before a tool gets a context that lacks such a change."""
    notes, divergence, execution = scope.run.replay.notes, scope.run.replay.divergence, execution_of(scope)
    if not (execution and divergence.is_strict and divergence.decide and id(context) in divergence.lost_changes):
        return
    skipped, _ = divergence.lost_changes[id(context)]
    key = digest_of([_CHANGED_CONTEXT, skipped])  # One decision covers all changes of that tool.
    if (
        notes.get(BEGUN, key)
        or execution.cancellation.is_wanted
        or any(each.has_lost for each in contestants_in(scope))
    ):
        return
    problem = (
        f"it calls {label} with a context or dependencies that lack what the finished tool {skipped!r} had changed in "
        "them. For later runs, let that tool return its data or write it to the state"
    )
    call = Call(scope.caller(), label, "", name=key, key=key, remedy="Cancel this run")
    passed = StoredCall(call_name(scope.run.name, f"tool/{skipped}", key, 1), key, can_be_kept=False)
    with execution.suspension.calling(scope), outside_runs():
        if decision := await divergence.decide(call, [passed], problem):
            notes.replace(BEGUN, key, {}, [decision.hold])


def outline(context: object) -> list[str]:
    """Describe the plain data in an agent's context or dependencies, from the top down. Connections aren't entered."""
    values, found = [getattr(context, "__dict__", context)], []
    for value in values:
        is_record = is_dataclass(value) or isinstance(value, BaseModel | SimpleNamespace)
        data = getattr(value, "__dict__", value) if is_record else value
        if is_dataclass(data):  # It has slots.
            data = [getattr(data, each.name, None) for each in fields(data)]
        if isinstance(data, dict | list | tuple | set | deque):
            found.append(f"{len(data)} items")
            if not isinstance(data, set):  # Its order differs between processes.
                parts = data.items() if isinstance(data, dict) else data
                values.extend(islice(parts, _OUTLINED_VALUES - len(values)))
        else:
            found.append(str(data) if isinstance(data, _SCALARS) else type(data).__name__)
    return found
