"""`agent.step`: run one named step from start to end. Each call of a `@tallystick.step` is stored in this way too.

The side effect runs only if this call was granted the attempt, and only once.
"""

from __future__ import annotations

import hashlib
import inspect
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from copy import replace
from typing import Final, Literal, NamedTuple, TypeAlias, cast

from msgspec import Struct

from tallystick._common.cancellation import Background
from tallystick._model.json import JSONLike, encode
from tallystick._model.shaped import decode_result, encode_result
from tallystick._model.step_names import readable_name
from tallystick._util.context_variables import setting
from tallystick._util.signatures import signature
from tallystick._warnings import WarningCode, warn
from tallystick.errors import Conflict, Invalid, Reason, Refused, TallystickError
from tallystick.runs.call_identity.identity import without_partial
from tallystick.runs.current import CURRENT, IN_NAMED_STEP
from tallystick.runs.step_decorator import outside_run
from tallystick.runs.step_function import StepFunction
from tallystick.runs.step_values import Happened, Step, StepError, StepStatus
from tallystick.runs.steps import BegunStep, StepChange, Steps

type Effect = Callable[..., "JSONLike | Awaitable[JSONLike]"]
"""A function that runs the side effect and returns JSON. If it has a parameter `effect_key`, it gets the step's key."""

Probe: TypeAlias = "Callable[[Step], Happened | Awaitable[Happened | None] | None]"
"""A function that checks whether a side effect happened. It returns `Happened(result)`, or None if it did not."""

OnAmbiguous: TypeAlias = "Literal['raise', 'retry', 'fail'] | Probe"
OnFailed: TypeAlias = Literal["raise", "retry"]

NOT_BEGUN: Final = StepError("NotStarted", "the side effect did not start")
"""Error of a step that may be started again, whatever `on_failed` says."""

_UNKNOWN: Final = StepError("Ambiguous", "the side effect of an earlier attempt may have happened")

RESULT_NOT_STORED: Final = "ResultNotStored"
"""Error type of a step whose effect happened, but whose result could not be stored. No retry runs it again."""

_EFFECT_KEY: Final = "effect_key"
_COLLECT: Final = "collect its values in the effect, and return them as a list"

REMEMBERED_STEPS: Final = 10_000
"""Maximum number of steps whose arguments an `Agent` object remembers."""

logger = logging.getLogger(__name__)


class StepPolicy(Struct, frozen=True):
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
    steps: Steps, name: str, effect: Effect, args: tuple[object, ...], policy: StepPolicy
) -> tuple[bytes, bool]:
    """Run the step, unless it is completed. Return the stored JSON text of its result, and whether the effect ran.

    Raises:
        Conflict: `STEP_AMBIGUOUS` or `STEP_FAILED`, if the policy says so.
        Invalid: the effect cannot be called with `args`, or its result cannot be stored.
        Refused: the change of the state was refused.
        Exception: any exception of the effect.
    """
    call = _checked_call(name, effect, args)
    if (scope := CURRENT.get()) is None:
        return await _run_step(steps, name, call, policy)
    with setting(IN_NAMED_STEP, scope):
        return await _run_step(steps, name, call, policy)


async def _run_step(steps: Steps, name: str, call: _EffectCall, policy: StepPolicy) -> tuple[bytes, bool]:
    if policy.change is not None:
        policy = replace(policy, change=await steps.changes.prepare(policy.change, policy.timeout_s))
    begun = await _start_step(steps, name, None, policy)
    if not begun.is_granted:
        resolved = await _resolve_started(steps, begun, policy)
        if isinstance(resolved, Happened):
            return steps.results.text(resolved.result), False
        begun = resolved
    if begun.step.status is StepStatus.COMPLETED:
        if policy.change is not None and begun.step.refused_change_json:
            await steps.changes.make_postponed(
                begun.step, policy.change, cause=policy.cause, timeout_s=policy.timeout_s
            )
        return begun.step.result_json, False
    return await _run_effect(steps, begun.step, call, policy), True


def warn_of_wait(step: tuple[str, str, str, str]) -> None:
    """Say why a call doesn't begin. `step` has its namespace, agent, branch and name."""
    _, agent, _, name = step
    warn(
        logger,
        "step %s of agent %s waits until the same call has ended in another task, so that it doesn't run twice at "
        "once. A run leaves such a task behind if it can't interrupt it, as on a thread or under asyncio.shield",
        readable_name(name).partition(":")[0],  # The values of `once_per` stay out of the log.
        agent,
        code=WarningCode.AGENT_BUSY,
    )


async def _start_step(steps: Steps, name: str, before: Step | None, policy: StepPolicy) -> BegunStep:
    """Start the first attempt, or the one after `before`. If its effect does not start, it failed as that one did."""

    async def not_begun(begun: BegunStep) -> None:
        if begun.is_granted:
            error = NOT_BEGUN if before is None else before.error or _UNKNOWN
            await steps.fail(name, begun.step.attempt, error, cause=policy.cause, timeout_s=policy.timeout_s)

    retry_of = 0 if before is None else before.attempt
    request = steps.begin(name, retry_of=retry_of, cause=policy.cause, timeout_s=policy.timeout_s)
    # If the caller is cancelled meanwhile, the step is recorded as failed, and the next call starts it again.
    begun = await policy.background.finish(request, not_begun, policy.agent)
    if (
        policy.change is not None
        and policy.change.refusal is not None
        and begun.step.status is not StepStatus.COMPLETED
    ):
        await not_begun(begun)
        raise policy.change.refusal
    return begun


async def _resolve_started(steps: Steps, begun: BegunStep, policy: StepPolicy) -> BegunStep | Happened:
    """Return the completed step, a new attempt, or the result found by a probe. Otherwise raise `Conflict`."""
    step = begun.step
    if step.status is StepStatus.COMPLETED:
        return begun
    if step.status is StepStatus.FAILED:
        if policy.refuses(step):
            raise _failed_error(step)
    elif policy.on_ambiguous == "raise":
        raise _ambiguous_error(step)
    elif policy.on_ambiguous == "fail":
        abandoned = StepError(
            "Ambiguous", f"attempt {step.attempt} was started by {step.actor or 'another client'} and abandoned"
        )
        raise _failed_error(
            await steps.fail(step.name, step.attempt, abandoned, cause=policy.cause, timeout_s=policy.timeout_s)
        )
    # An exception such as a timeout does not say whether the effect happened, so a failed step is probed too.
    found = await _probe(policy.on_ambiguous, step) if step.error != NOT_BEGUN else None
    if found is not None and step.status is StepStatus.BEGUN:
        return await _complete_found(steps, step, found, policy)
    again = await _start_step(steps, step.name, step, policy)
    if not again.is_granted and again.step.status is not StepStatus.COMPLETED:  # another call retried it too
        raise _ambiguous_error(again.step) if again.is_ambiguous else _failed_error(again.step)
    if found is not None and again.is_granted:
        return await _complete_found(steps, again.step, found, policy)
    return again


async def _complete_found(steps: Steps, step: Step, found: Happened, policy: StepPolicy) -> Happened:
    refused = await _complete(steps, step, found.result, policy)
    if refused is not None:
        raise refused
    return found


async def _probe(on_ambiguous: OnAmbiguous, step: Step) -> Happened | None:
    """Return the result that the function of the caller found, or None if the effect did not happen."""
    if not callable(on_ambiguous):
        return None
    found = on_ambiguous(step)
    return await found if inspect.isawaitable(found) else found


async def _run_effect(steps: Steps, step: Step, call: _EffectCall, policy: StepPolicy) -> bytes:
    try:
        result = await _call_effect(call, step, policy)
    except Exception as error:  # A cancellation is not recorded, since nobody knows whether the effect happened.
        await _record_failure(steps, step, error, policy)
        raise
    try:
        text = steps.results.text(result)
        refused = await _complete(steps, step, result, policy)
    except Refused as error:
        await _record_failure(steps, step, error, policy, not_stored(step.name, error))
        raise
    if refused is not None:
        raise refused
    return text  # The result passes through JSON, so a resumed program gets an equal one.


def not_stored(name: str, refused: Refused) -> StepError:
    """Return the failure of a step whose result was refused, and add a note to the refusal."""
    refused.add_note(f"the side effect of step {name!r} happened, but its result cannot be stored")
    return StepError(RESULT_NOT_STORED, f"the side effect happened, but its result cannot be stored: {refused}")


@contextmanager
def recording_failure(name: str, error: Exception) -> Iterator[None]:
    """Store a step's failure within the block. If that fails, its outcome stays unknown, and the error gets a note."""
    try:
        yield
    except TallystickError as refused:
        error.add_note(f"could not record that step {name!r} failed: {refused}")


async def _call_effect(call: _EffectCall, step: Step, policy: StepPolicy) -> JSONLike:
    keyed = {_EFFECT_KEY: step.effect_key} if call.wants_key else {}
    with nullcontext() if inspect.iscoroutinefunction(call.effect) else policy.block():
        returned = call.effect(*call.args, **keyed)
    if inspect.isgenerator(returned) or inspect.isasyncgen(returned):
        raise Invalid(f"the effect of step {step.name!r} returned a generator, which did not run; {_COLLECT}")
    return await returned if inspect.isawaitable(returned) else returned


async def _complete(steps: Steps, step: Step, result: JSONLike, policy: StepPolicy) -> Exception | None:
    """Complete a step. Return the refusal of its change, or None."""
    if policy.change is not None:
        result = decode_result(encode_result(result))
        return await steps.changes.complete_or_postpone(
            step, result, policy.change, cause=policy.cause, timeout_s=policy.timeout_s
        )
    await steps.complete(step.name, step.attempt, result, cause=policy.cause, timeout_s=policy.timeout_s)
    return None


async def _record_failure(
    steps: Steps, step: Step, error: Exception, policy: StepPolicy, reason: StepError | None = None
) -> None:
    """Record why the step failed: the exception, or this reason."""
    with recording_failure(step.name, error):
        await steps.fail(step.name, step.attempt, reason or error, cause=policy.cause, timeout_s=policy.timeout_s)


class _EffectCall(NamedTuple):
    """The call of an effect. `wants_key` says whether it has a parameter for the step's key."""

    effect: Effect
    args: tuple[object, ...]
    wants_key: bool


def _checked_call(name: str, effect: Effect, args: tuple[object, ...]) -> _EffectCall:
    """Return the call of an effect, or refuse one that cannot run, before the step is started.

    Raises:
        Invalid: it is a generator function, a decorated step outside a run, or does not accept the arguments.
    """
    function = inspect.unwrap(effect)
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise Invalid(f"the effect of step {name!r} is a generator function, which would not run; {_COLLECT}")
    step = getattr(without_partial(effect), "_step", None)
    if isinstance(step, StepFunction) and CURRENT.get() is None:
        raise outside_run(step.label)
    try:
        accepted = signature(effect)
    except TypeError, ValueError:  # a builtin without a signature
        return _EffectCall(effect, args, wants_key=False)
    wants_key = _EFFECT_KEY in accepted.parameters
    try:
        accepted.bind(*args, **({_EFFECT_KEY: ""} if wants_key else {}))
    except TypeError as error:
        raise Invalid(f"the effect of step {name!r} cannot be called with these arguments: {error}") from None
    return _EffectCall(effect, args, wants_key)


def _ambiguous_error(step: Step) -> Conflict:
    """Return the error of a step that was started and has no recorded result."""
    who = step.actor or "another call"
    return Conflict(
        f"step {step.name!r} was started by {who} at {step.begun} and has no recorded result; its "
        "side effect may have happened",
        reason=Reason.STEP_AMBIGUOUS,
        metadata={"step": step.name, "attempt": str(step.attempt), "effect_key": step.effect_key},
    )


def _failed_error(step: Step) -> Conflict:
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


class StepArguments:
    """Refuses a completed step that is called again with other arguments, since each needs its own name.

    It knows the calls of one `Agent` object. A later run of the program may pass others.
    """

    def __init__(self, redact: Callable[[bytes], bytes] = bytes) -> None:
        self._redact = redact
        self._known: dict[str, bytes] = {}

    def record(self, name: str, args: tuple[object, ...]) -> None:
        """Record the arguments with which a step ran."""
        if len(self._known) < REMEMBERED_STEPS or name in self._known:
            self._known[name] = self._digest(args)

    def check(self, name: str, args: tuple[object, ...]) -> None:
        """Raise `Invalid` if a completed step had other arguments. Those that are not JSON are not compared."""
        if (before := self._known.get(name)) is None:
            self.record(name, args)
        elif before and self._digest(args) not in (before, b""):
            from tallystick.runs.refusals import refusal  # It needs the log of a run, which needs this module.

            error = Invalid(
                f"step {name!r} was completed with other arguments, so this call would get that call's result",
                reason=Reason.KEY_REUSED,
                metadata={"step": name},
                advice="If both calls are to happen, give each a name of its own.",
            )
            raise refusal(scope, error) if (scope := CURRENT.get()) else error

    def _digest(self, args: tuple[object, ...]) -> bytes:
        try:
            return hashlib.sha256(self._redact(encode(cast("JSONLike", args)))).digest() if args else b"[]"
        except Invalid:
            return b""
