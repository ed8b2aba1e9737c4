"""Store the failure of a call, raise it in each replay, and forget it when its error ends an execution or attempt."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._warnings import WarningCode, warn
from tallystick.errors import Invalid, TallystickError
from tallystick.runs import pitfalls
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import CHILD, function_in
from tallystick.runs.call_identity.lanes import LANE
from tallystick.runs.call_identity.origin import OWN_ERROR, STORED_ERROR
from tallystick.runs.errors.stored_errors import (
    add_local_bases,
    class_warning,
    marker_warning,
    rebuilt_error,
    size_warning,
    stored_error,
)
from tallystick.runs.notes import BEGUN, FAILURE, WAIT, Note
from tallystick.runs.refusals import refuse
from tallystick.runs.retries.failures import FALLBACK_IN, Failure, call_after, is_timeout, only_wraps
from tallystick.runs.retry import mark_final
from tallystick.runs.scope import Caller, Scope
from tallystick.runs.step_function import EFFECTS

if TYPE_CHECKING:
    from tallystick.runs.run import Run

FALLBACK_WARNING: Final = (
    "step {} has failed after it had handled the error of a call and done further work. Another attempt repeats that "
    "call, so check whether both the call and a fallback for it have happened"
)

_UNDOING: Final = frozenset({
    "run.cancel", "run.retry", "run.resolve", "run.end_step", "agent.schedule", "agent.unschedule",
    "agent.pause_schedule", "agent.resume_schedule", "agent.trigger_schedule",
})  # fmt: skip

logger = logging.getLogger(__name__)


def may_undo(call: Call) -> bool:
    """Return whether a call may undo earlier work. An adapter's own steps don't, such as one that saves a turn."""
    if call.step and not call.effect:
        return call.is_own_step
    return call.does_work or call.label in _UNDOING


async def store_failure(call: Call, error: BaseException) -> Note:
    """Remember the error of a call that was really made, before its caller gets that error."""
    replay = call.caller.scope.run.replay
    shown = error if isinstance(error, Exception) else RuntimeError("the step raised CancelledError")
    value: dict[str, JSON] = {"error": stored_error(shown, replay.guard), **call.cleanups}
    if shown is not error:
        value["is_cancel"] = True
    if call.has_given_up:
        value["has_given_up"] = True
    if names := replay.notes.drop(call.to_forget):
        value["names"] = list(names)
    _record(call, error, note := replay.add_note(FAILURE, call, **value))
    replay.journal.call_has_failed(call, note)
    # These two usually end the execution, so they are stored only if the code goes on to another call.
    if call.caller.scope.is_parallel or not (call.is_poll or isinstance(error, TallystickError)):
        with suppress(TallystickError):  # The note stays unwritten, and no call begins before it is stored.
            await replay.notes.write()
    return note


async def forget_inner_failures(call: Call) -> None:
    """Forget the errors inside a failed step that the code has left behind, so that its next attempt starts afresh."""
    run = call.caller.scope.run
    if call.to_forget and not run.has_ended:
        warn_before_attempt(call)
        with suppress(TallystickError):
            await run.replay.notes.forget(call.to_forget)


def forget_after_cancel(attempt: Scope) -> None:
    """Let a cancelled step repeat the inner calls that had just failed, unless its own key may stand for a fallback."""
    failures = attempt.failures.without_later_call()
    if failures and not (attempt.has_taken_key or attempt.run.has_ended):
        attempt.run.replay.notes.withdraw([note for failure in failures for note in failure.notes])


def replayed_error(call: Call, failure: Note) -> BaseException:
    """Return the error to raise for a call whose failure is stored."""
    is_cancel = failure.value.get("is_cancel")
    error = asyncio.CancelledError() if is_cancel else remembered_error(call.caller.scope.run, failure.value["error"])
    call.has_given_up = bool(failure.value.get("has_given_up"))
    _record(call, error, failure)
    return error


def remembered_error(run: Run, stored: dict[str, Any]) -> Exception:
    """Rebuild an error for a replay, and warn if the code may handle it in another way. Any thread may call this."""
    error = rebuilt_error(stored, keeps_names=True)
    if warning := add_local_bases(error, run.replay.earlier_error_classes) or class_warning(stored):
        run.replay.class_problem = warning
        run.warn(warning, code=WarningCode.ERROR_DIFFERS)
    for warning in filter(None, (size_warning(stored), marker_warning(stored))):
        run.warn(warning, code=WarningCode.ERROR_DIFFERS)
    return error


def _record(call: Call, error: BaseException, failure: Note) -> None:
    """Record that the code gets the failure of a call."""
    scope = call.caller.scope
    replay = scope.run.replay
    is_waiting = call.is_question and isinstance(error, TimeoutError)
    if is_waiting:
        scope.open_questions[call.digest] = call.count
    mark_final(error)
    may_have_happened = replay.is_effect(call) or call.label.startswith(CHILD)
    if call.has_given_up or not may_have_happened:
        for each, number in zip(scope.chain, call.work_numbers, strict=False):
            each.failures.take_back_work(number)
    scope.failures.on_their_way.pop(failure.name, None)
    wait = replay.notes.get(WAIT, call.key)
    scope.failures.add(
        error, [failure, *call.to_forget, *([] if wait is None else [wait])], is_waiting=is_waiting, call=call
    )


def record_end(scope: Scope, error: BaseException) -> None:
    """Record that an error has ended the code of a scope, so that the calls which it has left store no failures."""
    scope.failures.has_ended = True
    if cleanup := scope.failures.cleanup_while_waiting(error):
        pitfalls.warn_once(
            f"{cleanup} ran in a `finally` or `except` block after a wait for an answer had timed out. If the run is "
            "continued or retried and then gets the answer, that has already happened. Ask before the `try`, or wait "
            "for the answer without timeout_s",
            code=WarningCode.STEPS_UNDONE,
        )


def to_try_again(scope: Scope, error: BaseException) -> list[Note]:
    """Return the notes to forget after an error has ended a plain run or an attempt. `failures.py` says which."""
    record_end(scope, error)
    forgotten = scope.failures.forgotten_by(error, is_strict=bool(scope.run.workflow))
    forgotten = scope.run.replay.journal.without_handled(scope, forgotten)
    if scope.failures.is_of_calls(error):
        mark_final(error)  # It may be a copy of the one that was marked.
    elif scope.inside and isinstance(error, Exception):
        check_next_attempt(scope, error, forgotten)
    if not scope.inside and isinstance(error, Exception) and not scope.failures.cleanup_while_waiting(error):
        _warn_of_undo(scope, error)
    notes = [note for failure in forgotten for note in failure.notes]
    if step := fallback_among(notes):
        scope.failures.fallback_in = step
        if not scope.inside:
            pitfalls.warn_once(FALLBACK_WARNING.format(step), code=WarningCode.FALLBACK_REPEATED)
    return notes + cuts_behind(scope, error)


def cuts_behind(scope: Scope, error: BaseException) -> list[Note]:
    """Return the notes about the calls whose timeout has ended the code, since a retry makes those again."""
    ending = error.exceptions if isinstance(error, BaseExceptionGroup) else [error, error.__cause__]
    return scope.last_cuts[:] if any(each and is_timeout(each) for each in ending) else []


def handler_mark(caller: Caller) -> str:
    """Return `Origin.in_handler` for a call."""
    scope, lane = caller.scope, LANE.get()
    if (handling := scope.failures.own(caller.handling)) is None:
        # A task doesn't see the error that was being handled when it was started.
        handling = lane.handling if lane else None
        if handling is None or (scope.lane and scope.lane.handling is handling):
            return ""
    return STORED_ERROR if scope.failures.is_of_calls(handling) or is_timeout(handling) else OWN_ERROR


def _warn_of_undo(scope: Scope, error: Exception) -> None:
    if cleanup := call_after(scope.failures.cleanups(error)):
        pitfalls.warn_once(
            f"a run of agent {scope.run.agent[1]} has called {cleanup} after the error that ended it. If that undid "
            "earlier steps, a continued run still counts them as done. To try a saga again, pass resume=False, or end "
            "it with GiveUp",
            code=WarningCode.STEPS_UNDONE,
        )


def forget_behind_result(scope: Scope) -> None:
    """Let a retry repeat the failed calls of a tool whose error a framework has turned into a result."""
    notes, failures = scope.run.replay.notes, scope.failures
    forgotten = failures.forgotten_by(Exception())  # Any error of the tool's own code has this effect.
    forgotten = scope.run.replay.journal.without_handled(scope, forgotten)
    failed = [note for failure in forgotten for note in failure.notes]
    has_fallback = fallback_among(failed) or any(map(failures.has_work_after, forgotten))
    if has_fallback and not notes.get(BEGUN, key := _fallback_key(scope)):
        notes.add(BEGUN, key, {})
    notes.withdraw(failed)


def warn_before_repeat(scope: Scope) -> None:
    """Check a tool that a retry calls again after `forget_behind_result`."""
    if (notes := scope.run.replay.notes).get(BEGUN, _fallback_key(scope)):
        notes.warn(FALLBACK_WARNING.format(function_in(scope.inside)), code=WarningCode.FALLBACK_REPEATED)


def _fallback_key(scope: Scope) -> str:
    return digest_of([FALLBACK_IN, scope.identity])


def fallback_among(forgotten: Iterable[Note]) -> str:
    """Return the name of a failed step that may repeat a call beside its fallback when it is tried again, or ""."""
    return next((note.value[FALLBACK_IN] for note in forgotten if FALLBACK_IN in note.value), "")


async def end_attempts(call: Call, error: Exception) -> None:
    """Make this the last error of a step whose next attempt would skip undone steps, or run beside a fallback."""
    what = f"called {after} after" if (after := call_after(call.cleanups)) else "done further work after a call's"
    problem = Invalid(
        f"step {call.label} gets no further attempt, since it has {what} {'its ' if after else ''}error, which may "
        "have undone or replaced earlier calls",
        metadata={"step": call.label},
        advice="Move such handlers out of the step, and give the attempts to the steps inside it.",
    )
    with suppress(Invalid):  # The code gets the step's own error.
        await refuse(call.caller.scope, problem)
    warn(logger, problem.message, code=WarningCode.ATTEMPT_FAILED)
    mark_final(error)


def warn_before_attempt(call: Call) -> None:
    """Check a step that gets another attempt. That attempt finds the results of the inner steps, even undone ones."""
    for warning, code in cleanup_warnings(f"step {call.label}", call.cleanups):
        call.caller.scope.run.replay.notes.warn(warning, code=code)


def cleanup_warnings(label: str, cleanups: Mapping[str, str]) -> Iterator[tuple[str, WarningCode]]:
    """Yield the warnings for another attempt at a step, given the `Failures.cleanups` of its last error."""
    if step := cleanups.get(FALLBACK_IN):
        yield FALLBACK_WARNING.format(step), WarningCode.FALLBACK_REPEATED
    if cleanup := call_after(cleanups):
        warning = (
            f"{label} is tried again, although it has called {cleanup} after its error. If that has undone earlier "
            "steps, they aren't made again, and if it was a fallback, both ways may have taken effect. Check the "
            "result, and move such calls into the workflow"
        )
        yield warning, WarningCode.STEPS_UNDONE


def check_next_attempt(scope: Scope, error: Exception, forgotten: list[Failure]) -> None:
    """Nothing says whether a step's own error has come from a failure that its code had handled."""
    step, failures = function_in(scope.inside), scope.failures
    kept = failures.replaced(error, by_own_errors=True)
    # A step with a key of its own can be the fallback for an effect without making any call.
    may_be_fallback = bool(scope.effect_key or scope.has_read_key) and not only_wraps(error)
    is_replaced = may_be_fallback and any(map(_is_of_effect, forgotten))
    if is_replaced or not kept.isdisjoint(forgotten) or any(map(failures.is_passed, forgotten)):
        failures.fallback_in = step


def _is_of_effect(failure: Failure) -> bool:
    """The note of a graph's tool, `@task` or subgraph names no step, and says itself whether a key was used."""
    value = failure.notes[0].value
    return value.get("step") in EFFECTS or bool(value.get("has_key"))
