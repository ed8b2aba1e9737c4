"""Run a step from start to end: `agent.step`.

- The side effect runs only if this call was granted the attempt, and only once.
- If the caller is cancelled before the effect starts, the step is recorded as failed (`NOT_BEGUN`), and the next call
  starts it again. After an earlier attempt that may have happened, it fails for the reason of that one.
- An `Exception` of the effect is recorded and raised again. Other exceptions, such as cancellation, are not recorded:
  whether the effect happened is then unknown.
- If the caller is cancelled while the result or the failure is sent, that finishes in the background.
- An exception such as a timeout does not say whether the effect happened, so a retry asks an `on_ambiguous` function
  first.
- If the effect happened and its result cannot be stored, no retry runs it again (`RESULT_NOT_STORED`).
- The result is encoded and decoded as JSON, so a resumed program gets an equal one.
- A change of the state is made in the entry that completes the step (`change.py`).
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from typing import Final, Literal, NamedTuple, TypeAlias

from tallystick._model.json import JSON, JSONLike, decode, encode
from tallystick._model.step_names import is_bookkeeping
from tallystick._rpc.background import Background
from tallystick._util.signatures import signature
from tallystick.errors import Conflict, Invalid, Reason, Refused, TallystickError
from tallystick.steps.change import StepChange, nodes_too_old
from tallystick.steps.steps import BegunStep, Steps
from tallystick.steps.values import Happened, Step, StepError, StepStatus

Effect: TypeAlias = Callable[..., "JSONLike | Awaitable[JSONLike]"]
"""A function that runs the side effect and returns JSON. If it has a parameter `effect_key`, it gets the step's key."""

Probe: TypeAlias = "Callable[[Step], Happened | Awaitable[Happened | None] | None]"
"""A function that checks whether a side effect happened. It returns `Happened(result)`, or None if it did not."""

OnAmbiguous: TypeAlias = "Literal['raise', 'retry', 'fail'] | Probe"
OnFailed: TypeAlias = Literal["raise", "retry"]

NOT_BEGUN: Final = StepError("NotStarted", "the side effect did not start")
"""Error of a step that may be started again, whatever `on_failed` says."""

_UNKNOWN: Final = StepError("Ambiguous", "the side effect of an earlier attempt may have happened")

RESULT_NOT_STORED: Final = "ResultNotStored"
"""Error type of a step whose effect happened, but whose result could not be stored."""

_EFFECT_KEY: Final = "effect_key"
_COLLECT: Final = "collect its values in the effect, and return them as a list"


@dataclass(frozen=True, slots=True)
class StepPolicy:
    """What to do with a step that was started before, and the cause that is recorded.

    Attributes:
        change: the change of the state that belongs to the step.
        block: entered while a plain function runs as the effect, which blocks the event loop.
    """

    on_ambiguous: OnAmbiguous
    on_failed: OnFailed
    cause: str
    timeout_s: float | None
    background: Background
    agent: str
    change: StepChange | None = None
    block: Callable[[], AbstractContextManager[None]] = nullcontext

    def refuses(self, step: Step) -> bool:
        """Return whether a failed step must not be started again."""
        if step.error == NOT_BEGUN:
            return False
        if step.error is not None and step.error.type == RESULT_NOT_STORED:
            return not callable(self.on_ambiguous)
        return self.on_failed == "raise"


async def run_step(
    steps: Steps, name: str, effect: Effect, args: tuple[object, ...], rules: StepPolicy
) -> tuple[JSON, bool]:
    """Run the step, unless it is completed. Return its result as it is stored, and whether the effect ran.

    Raises:
        Conflict: `STEP_AMBIGUOUS` or `STEP_FAILED`, if the policy says so.
        Invalid: the effect cannot be called with `args`, or its result cannot be stored.
        Refused: the change of the state was refused.
        Exception: any exception of the effect.
    """
    call = _prepare(name, effect, args)
    if rules.change is not None:
        rules = replace(rules, change=await steps.changes.prepare(rules.change, rules.timeout_s))
    begun = await _start_step(steps, name, None, rules)
    if not begun.is_granted:
        settled = await _resolve_started(steps, begun, rules)
        if isinstance(settled, Happened):
            return decode(steps.results.text(settled.result)), False
        begun = settled
    if begun.step.status is StepStatus.COMPLETED:
        if rules.change is not None and begun.step.refused_change_json:
            await steps.changes.make_postponed(begun.step, rules.change, cause=rules.cause, timeout_s=rules.timeout_s)
        return begun.step.result, False
    return await _run_effect(steps, begun.step, call, rules), True


async def _start_step(steps: Steps, name: str, before: Step | None, rules: StepPolicy) -> BegunStep:
    """Start the first attempt, or the one after `before`. If its effect does not start, it failed as that one did."""

    async def not_begun(begun: BegunStep) -> None:
        if begun.is_granted:
            error = NOT_BEGUN if before is None else before.error or _UNKNOWN
            await steps.fail(name, begun.step.attempt, error, cause=rules.cause, timeout_s=rules.timeout_s)

    retry_of = 0 if before is None else before.attempt
    request = steps.begin(name, retry_of=retry_of, cause=rules.cause, timeout_s=rules.timeout_s)
    begun = await rules.background.finish(request, not_begun, rules.agent)
    if rules.change is not None and begun.step.status is not StepStatus.COMPLETED:
        problem = rules.change.refusal or (None if begun.may_change_state else nodes_too_old())
        if problem is not None:
            await not_begun(begun)
            raise problem
    return begun


async def _resolve_started(steps: Steps, begun: BegunStep, rules: StepPolicy) -> BegunStep | Happened:
    """Return the completed step, a new attempt, or the result found by a probe. Otherwise raise `Conflict`."""
    step = begun.step
    if step.status is StepStatus.COMPLETED:
        return begun
    if step.status is StepStatus.FAILED:
        if rules.refuses(step):
            error = failed_error(step)
            steps.failed(step.name, error)
            raise error
    elif rules.on_ambiguous == "raise":
        raise ambiguous(step)
    elif rules.on_ambiguous == "fail":
        abandoned = StepError(
            "Ambiguous", f"attempt {step.attempt} was started by {step.actor or 'another client'} and abandoned"
        )
        raise failed_error(
            await steps.fail(step.name, step.attempt, abandoned, cause=rules.cause, timeout_s=rules.timeout_s)
        )
    found = await _ask(rules.on_ambiguous, step) if step.error != NOT_BEGUN else None
    if found is not None and step.status is StepStatus.BEGUN:
        return await _complete_found(steps, step, found, rules)
    again = await _start_step(steps, step.name, step, rules)
    if not again.is_granted and again.step.status is not StepStatus.COMPLETED:  # another call retried it too
        raise ambiguous(again.step) if again.is_ambiguous else failed_error(again.step)
    if found is not None and again.is_granted:
        return await _complete_found(steps, again.step, found, rules)
    return again


async def _complete_found(steps: Steps, step: Step, found: Happened, rules: StepPolicy) -> Happened:
    refusal = await _complete(steps, step, found.result, rules)
    if refusal is not None:
        raise refusal
    return found


async def _ask(on_ambiguous: OnAmbiguous, step: Step) -> Happened | None:
    """Return the result that the function of the caller found, or None if the effect did not happen."""
    if not callable(on_ambiguous):
        return None
    found = on_ambiguous(step)
    return await found if inspect.isawaitable(found) else found


async def _run_effect(steps: Steps, step: Step, call: _Call, rules: StepPolicy) -> JSON:
    try:
        result = await _run(call, step, rules)
    except Exception as error:
        await _record_failure(steps, step, error, rules)
        steps.failed(step.name, error)
        raise
    try:
        text = steps.results.text(result)
        refusal = await _complete(steps, step, result, rules)
    except Refused as error:
        error.add_note(f"the side effect of step {step.name!r} happened, but its result cannot be stored")
        not_stored = StepError(RESULT_NOT_STORED, f"the side effect happened, but its result cannot be stored: {error}")
        await _record_failure(steps, step, error, rules, not_stored)
        raise
    if refusal is not None:
        raise refusal
    steps.completions += not is_bookkeeping(step.name)  # a supervisor must not take a noted failure for progress
    return decode(text)


async def _run(call: _Call, step: Step, rules: StepPolicy) -> JSONLike:
    keyed = {_EFFECT_KEY: step.effect_key} if call.wants_key else {}
    with nullcontext() if inspect.iscoroutinefunction(call.effect) else rules.block():
        returned = call.effect(*call.args, **keyed)
    if inspect.isgenerator(returned) or inspect.isasyncgen(returned):
        raise Invalid(f"the effect of step {step.name!r} returned a generator, which did not run; {_COLLECT}")
    return await returned if inspect.isawaitable(returned) else returned


async def _complete(steps: Steps, step: Step, result: JSONLike, rules: StepPolicy) -> Exception | None:
    """Complete a step. Return the refusal of its change, or None."""
    if rules.change is not None:
        result = decode(encode(result))
        return await steps.changes.complete_or_postpone(
            step, result, rules.change, cause=rules.cause, timeout_s=rules.timeout_s
        )
    await steps.complete(step.name, step.attempt, result, cause=rules.cause, timeout_s=rules.timeout_s)
    return None


async def _record_failure(
    steps: Steps, step: Step, error: Exception, rules: StepPolicy, reason: StepError | None = None
) -> None:
    """Record why the step failed: the exception, or this reason.

    If that is impossible, its outcome stays unknown, and the exception gets a note.
    """
    try:
        await steps.fail(step.name, step.attempt, reason or error, cause=rules.cause, timeout_s=rules.timeout_s)
    except TallystickError as refused:
        error.add_note(f"could not record that step {step.name!r} failed: {refused}")


class _Call(NamedTuple):
    """The call of an effect. `wants_key` says whether it has a parameter for the step's key."""

    effect: Effect
    args: tuple[object, ...]
    wants_key: bool


def _prepare(name: str, effect: Effect, args: tuple[object, ...]) -> _Call:
    """Return the call of an effect, or refuse one that cannot run, before the step is started.

    Raises:
        Invalid: it is a generator function, or does not accept the arguments.
    """
    function = inspect.unwrap(effect)
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise Invalid(f"the effect of step {name!r} is a generator function, which would not run; {_COLLECT}")
    try:
        accepted = signature(effect)
    except (TypeError, ValueError):  # a builtin without a signature
        return _Call(effect, args, wants_key=False)
    wants_key = _EFFECT_KEY in accepted.parameters
    try:
        accepted.bind(*args, **({_EFFECT_KEY: ""} if wants_key else {}))
    except TypeError as error:
        raise Invalid(f"the effect of step {name!r} cannot be called with these arguments: {error}") from None
    return _Call(effect, args, wants_key)


def ambiguous(step: Step) -> Conflict:
    """Return the error of a step that was started and has no recorded result."""
    who = step.actor or "another call"
    return Conflict(
        f"step {step.name!r} was started by {who} at {step.begun} and has no recorded result; its "
        "side effect may have happened",
        reason=Reason.STEP_AMBIGUOUS,
        metadata={"step": step.name, "attempt": str(step.attempt), "effect_key": step.effect_key},
    )


def failed_error(step: Step) -> Conflict:
    """Return the error of a step that failed before."""
    return Conflict(
        f"step {step.name!r} failed: {step.error}",
        reason=Reason.STEP_FAILED,
        metadata={
            "step": step.name,
            "attempt": str(step.attempt),
            "error_type": step.error.type if step.error is not None else "",
        },
    )
