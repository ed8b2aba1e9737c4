"""Decide which remembered failures are forgotten, and so tried again, when an error ends an execution.

| the execution ends by                      | forgotten                                                  |
| a kill, a cancellation, Tallystick's error | nothing                                                    |
| the error of a step or question            | that error, its chain, and failures that no call followed |
| an error of the code itself                | all                                                        |

The same holds for an attempt at a step that calls steps. But a fallback must not happen beside the call that it has
replaced, so a failure stays if its handler has done work, and a later error has come from there or from further on.
So does the failure of a call that was running beside the replaced one.
An attempt that is cancelled, as by a failed sibling, forgets the failures that no call followed.
"""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from types import UnionType
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from tallystick._inspection.stacks import is_from_signal_handler
from tallystick._model.json import JSON
from tallystick._util.task_cancels import cancels_of
from tallystick.errors import TallystickError
from tallystick.runs.call_identity.identity import STEP
from tallystick.runs.notes import Note

if TYPE_CHECKING:
    from tallystick.runs.call import Call

EFFECT_AFTER: Final = "cleanup"
"""The field of a stored failure that names an effect which has followed its error."""
STEP_AFTER: Final = "step_after"
"""The same for any step, since nobody can know whether a step without a key is an effect."""
FALLBACK_IN: Final = "fallback_in"
"""The same for a step whose next attempt repeats a call that a fallback may have replaced."""

_TASKS_OF_HANDLERS: Final = 1000
"""A scope remembers this many of the newest tasks that `except` and `finally` blocks have started."""


type _ByError = dict[int, tuple[BaseException | None, int, str]]


class Failure(Struct, eq=False):
    """The failure of a call, as it was raised in this execution.

    Attributes:
        notes: those that remember it.
        is_waiting: it is the timeout of a question.
        calls_before: the number of calls that the scope had begun by then.
        call_number: the place of its own call among those.
        work_begun: how many pieces of work had begun by then.
        last_work: the number of the newest of those that hadn't failed without an effect.
        number: how many failures came before it.
    """

    error: BaseException
    notes: list[Note]
    is_waiting: bool
    calls_before: int
    call_number: int
    work_begun: int
    last_work: int
    number: int

    @property
    def stored_seq(self) -> int:
        """Where an earlier execution has stored it, or 0 if it is new."""
        return self.notes[0].seq

    def is_raised_as(self, error: BaseException | None) -> bool:
        """Return whether this is the error. asyncio copies a `TimeoutError` on its way between threads."""
        own = self.error
        return error is own or (type(error) is type(own) is TimeoutError and error.args == own.args)


class Failures:
    """The failures that the code of one scope has seen, and the calls that it made around them.

    Args:
        around: the error that the caller of its step is handling.
    """

    def __init__(self, around: BaseException | None = None) -> None:
        self._around = around
        self.has_ended = False
        self.has_keyed_effect = False
        """A step with an effect key and without `once_per` may have had its effect in this scope."""
        self.interruption: TimeoutError | None = None
        """asyncio's error, if the time limit of its step has cancelled the code. The step then raises another one."""
        self.fallback_in = ""
        """The name of its step, or of one inside it, if `FALLBACK_IN` applies to that."""
        self.on_their_way: dict[str, Note] = {}
        """By name, the stored failures that wait for their turn to be raised in this replay."""
        self._raised: list[Failure] = []
        self._by_error: dict[int, list[Failure]] = {}
        self._with_effects: set[Failure] = set()
        """Those whose handlers have made an effect."""
        self._failed_effects: dict[Failure, str] = {}
        """For a failure, an effect in its handler that has failed too, but may have happened."""
        self._calls = self._work_begun = self._passed = 0
        self._work: dict[int, None] = {}
        """The numbers of the pieces of work that have happened, or may have."""
        self._last_calls: _ByError = {}
        """The number and name of the last call that was made while each exception, or none, was being handled."""
        self._last_effects: _ByError = {}
        """The same for the last effect that has finished, with the number of calls that had begun by then."""
        self._last_steps: _ByError = {}
        """The same for the last step that has begun or got its stored outcome, with or without a key."""
        self._tasks_of_handlers: deque[tuple[BaseException, int]] = deque(maxlen=_TASKS_OF_HANDLERS)

    def own(self, handling: BaseException | None) -> BaseException | None:
        """Return the error that the code is handling, unless it only sees that error because its caller does."""
        return None if handling is self._around else handling

    def call_begins(self, label: str, handling: BaseException | None) -> int:
        """Record that the code makes a call, and return its number."""
        if handling is not None:
            handling = self.own(handling)
        self._calls += 1
        self._last_calls[id(handling)] = (handling, self._calls, label)
        return self._calls

    def count_work(self) -> int:
        """Record that a step, a child or a write begins, or that a wait has got a reply. Return its number."""
        self._work_begun += 1
        self._work[self._work_begun] = None
        return self._work_begun

    def take_back_work(self, number: int) -> None:
        """Record that a piece of work has failed without an effect."""
        self._work.pop(number, None)

    @property
    def _last_work(self) -> int:
        return next(reversed(self._work), 0)

    @property
    def has_work(self) -> bool:
        """Whether a piece of work has happened, or may have."""
        return bool(self._work)

    def effect_ends(self, call: Call, error: BaseException | None) -> None:
        """Record that an effect has ended, in this scope or in one of its steps."""
        label, handling = call.label, self.own(call.caller.handling)
        if call.effect == STEP and call.once_per is None and not call.has_given_up:
            # A step with `state` is an effect too, but its change is never in doubt.
            takes_key = call.step is None or call.step.step.takes_key
            self.has_keyed_effect |= takes_key or call.caller.scope.run.replay.reads_key(label)
        if error is None and handling is None:
            self._passed = len(self._raised)
        elif error is None and handling is not None:
            self._with_effects.update(self._failures_in(handling))
        elif handling is None or not isinstance(error, Exception):
            return
        elif not call.has_given_up:
            self._failed_effects.update(dict.fromkeys(self._members_of(handling), label))
        self._last_effects[id(handling)] = self._entry(call)  # A failed cleanup may have happened too.

    def failed_effect_after(self, failures: Iterable[Failure]) -> str:
        """Return the name of an effect that may have happened in a handler of these failures, and has failed; or ""."""
        return next(filter(None, map(self._failed_effects.get, failures)), "")

    def is_passed(self, failure: Failure) -> bool:
        """Return whether an effect outside handlers has finished since a failure."""
        return failure.number < self._passed

    def has_work_after(self, failure: Failure) -> bool:
        """Return whether a step, a child or a write has followed a failure, with or without a key."""
        return failure.work_begun < self._last_work

    def step_runs(self, call: Call) -> None:
        """Record that a step of the program, a child or a write begins, or gets its stored outcome."""
        entry = self._entry(call)
        self._last_steps[id(entry[0])] = entry

    def _entry(self, call: Call) -> tuple[BaseException | None, int, str]:
        if (handling := call.caller.handling) is not None:
            handling = self.own(handling)
        # A cleanup after a cancel counts as one more call, since it may follow the error of a sibling.
        follows_error = isinstance(handling, asyncio.CancelledError) and not call.is_in_loser
        return handling, self._calls + follows_error, call.label

    def task_begins(self, handling: BaseException | None) -> None:
        """Record that the code starts a task or a thread. Any thread may call this."""
        if (handling := self.own(handling)) is not None:
            self._tasks_of_handlers.append((handling, self._calls))

    def cleanups(self, error: BaseException) -> dict[str, str]:
        """Name the calls that were made while this error was on its way out, as a saga's are, also in failed steps.

        The keys are `EFFECT_AFTER`, `STEP_AFTER` and `FALLBACK_IN`. Each is left out if there was no such call.
        """
        error = self.interruption or error
        chain, failures = {id(each) for each in self.chain(error)}, self._failures_in(error)
        # Other tasks and threads don't see which error is being handled, so all calls count once it is known.
        known = [calls for handled, calls in self._tasks_of_handlers.copy() if id(handled) in chain]
        since = min([self._calls, *known, *(failure.calls_before for failure in failures)])
        notes = [note for failure in self._raised if failure in failures for note in failure.notes]
        found = {FALLBACK_IN: self.fallback_in} if self.fallback_in else {}
        for kind, last in ((EFFECT_AFTER, self._last_effects), (STEP_AFTER, self._last_steps)):
            labels = [label for key, (_, calls, label) in last.items() if key in chain or calls > since]
            labels += [note.value[kind] for note in notes if kind in note.value]
            if labels:
                found[kind] = labels[0]
        return found

    def add(self, error: BaseException, notes: list[Note], *, is_waiting: bool, call: Call | None = None) -> None:
        """Record the failure of a call."""
        calls, work = (self._calls, call.number if call else self._calls), (self._work_begun, self._last_work)
        self._raised.append(failure := Failure(error, notes, is_waiting, *calls, *work, len(self._raised)))
        self._by_error.setdefault(id(error), []).append(failure)

    def retry_together(self, unseen: BaseException, raised: BaseException) -> None:
        """Forget a failure that the code never gets whenever the one that it gets instead is forgotten."""
        for failure in self._matching(raised):
            failure.notes += [note for each in self._matching(unseen) for note in each.notes]

    def returned_together(self, outcomes: Iterable[object]) -> None:
        """Record that the code gets these outcomes only now, so no call so far can depend on the errors among them."""
        for each in outcomes:
            for failure in self._by_error.get(id(each), ()):
                failure.calls_before = self._calls

    def is_of_calls(self, error: BaseException) -> bool:
        """Return whether an error is the failure of a call, or a group of nothing else."""
        if self._matching(error):
            return True
        return isinstance(error, BaseExceptionGroup) and all(map(self.is_of_calls, error.exceptions))

    def is_own_error(self, error: BaseException | None) -> bool:
        """Return whether the code itself has raised an error, so that nothing stored makes a replay raise it again."""
        # AnyIO's streams and locks do their ordinary waiting in an `except WouldBlock` block.
        if error is not None and type(error) is getattr(sys.modules.get("anyio"), "WouldBlock", None):
            error = error.__context__
        return isinstance(error := self.own(error), Exception) and not (self.is_of_calls(error) or is_timeout(error))

    def is_replayed(self, error: BaseException) -> bool:
        """Return whether an error is, or has come from, a failure that an earlier execution has stored."""
        return any(each.stored_seq for each in self._failures_in(error))

    def has_led_to(self, error: BaseException) -> bool:
        """Return whether an error is the failure of a call, or has one among its causes."""
        return bool(self._failures_in(error))

    def forgotten_by(self, error: BaseException, *, is_strict: bool = False) -> list[Failure]:
        """Return the failures to forget if this error ends the execution."""
        if is_own_cancel(error) and not self._matching(error):  # A task has replaced the error of its step.
            error = next((each.error for each in reversed(self._raised) if is_own_cancel(each.error)), error)
        if not self._raised or self.interruption or (_is_kill(error) and not self._matching(error)):
            return []
        if isinstance(error, TallystickError):
            return self._matching(error)
        kept = self.replaced(error, by_own_errors=is_strict)
        if not self.is_of_calls(error):
            kept |= self._with_effects.difference(self._failures_in(error))
            kept |= self._beside(kept, self._calls + 1).difference(self._failures_in(error))
            return [each for each in self._raised if each not in kept]
        return self._ended_together(error, error, kept)

    def _ended_together(self, error: BaseException, of_calls: BaseException, kept: set[Failure]) -> list[Failure]:
        """Return the failures to forget after an error that is that of calls, or only wraps it."""
        chain, ending = {id(each) for each in self.chain(error)}, self._failures_in(error)
        # `gather` raises one of several failures. Nothing can depend on the others if no call has followed them.
        last = max((number for key, (_, number, _) in self._last_calls.items() if key not in chain), default=0)
        stay = kept | {each for each in self._raised if each.calls_before < last and each not in ending}
        stay |= self._beside(stay, max((each.call_number for each in self._members_of(of_calls)), default=0)) - ending
        return [each for each in self._raised if each not in stay]

    def _beside(self, handled: set[Failure], before_call: int) -> set[Failure]:
        """Return the failures whose calls were running when one of these led to work, before the call with a number.

        After the first error of `gather`, its other calls run on, although the fallback has replaced them too.
        """
        found, running_until = set[Failure](), 0
        for each in self._raised:
            if each.call_number <= running_until:
                found.add(each)
            if each in handled and each.calls_before < before_call and self.has_work_after(each):
                running_until = max(running_until, each.calls_before)
        return found

    def without_later_call(self) -> list[Failure]:
        """Return the failures that no call has followed, so that nothing stored depends on them."""
        return [each for each in self._raised if each.calls_before == self._calls and not each.is_waiting]

    def that_ended(self, error: BaseException, *, is_strict: bool = False) -> list[Failure]:
        """Return the failures that a workflow forgets when it is retried after this error. It keeps the others."""
        if self.is_of_calls(error):
            return self.forgotten_by(error, is_strict=is_strict)
        kept = self.replaced(error, by_own_errors=is_strict)
        if isinstance(error, Exception) and error.__cause__ and self.is_of_calls(error.__cause__):
            return self._ended_together(error, error.__cause__, kept)
        ending = self._failures_in(error) - kept
        return [each for each in self._raised if each in ending]

    def replaced(self, error: BaseException, *, by_own_errors: bool) -> set[Failure]:
        """Return the failures behind an error whose handlers have done work, and have then met another error.

        Args:
            by_own_errors: that may be an error of the code itself, unless it was raised with `from`.
        """
        found: set[Failure] = set()
        for each in self.chain(error):
            # `except*` and a `TaskGroup` raise a group while they handle its members.
            # An error from another task has the handled one as its context, and the failure there only as its cause.
            members = self._members_of(each) or (self._failures_in(each.__cause__) if each.__cause__ else set())
            if members:
                work = max(failure.last_work for failure in members)
            elif by_own_errors and isinstance(each, Exception) and not only_wraps(each):
                work = self._last_work
            else:
                continue
            earlier = self._failures_in(each.__context__) - members if each.__context__ else set()
            found.update(first for first in earlier if first.work_begun < work)
        return found

    def _failures_in(self, error: BaseException) -> set[Failure]:
        return {failure for each in self.chain(error) for failure in self._matching(each)}

    def _members_of(self, error: BaseException) -> set[Failure]:
        """Return the failure that an error is, or those in its group, but not the ones that have led to them."""
        inner = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        return set(self._matching(error)).union(*map(self._members_of, inner))

    def cleanup_while_waiting(self, error: BaseException) -> str:
        """Return the name of a call that was made while this error, a question's timeout, was on its way out; or ""."""
        if not any(each.is_waiting for each in self._matching(error)):
            return ""
        return self._last_calls.get(id(error), (None, 0, ""))[2]

    def _matching(self, error: BaseException) -> list[Failure]:
        # Two waits for one question raise equal timeouts, so only a copy is found by its arguments.
        if type(error) is not TimeoutError or id(error) in self._by_error:
            return self._by_error.get(id(error), [])[:]
        return [each for each in self._raised if each.is_raised_as(error)]

    def chain(self, error: BaseException) -> Iterator[BaseException]:
        """Yield an error and those that have led to it."""
        seen: set[int] = set()
        left: list[BaseException | None] = [error]
        while left:
            each = left.pop()
            if each is None or id(each) in seen:
                continue
            seen.add(id(each))
            yield each
            if isinstance(each, BaseExceptionGroup):
                left += each.exceptions
            # A question in an `except` block only waits, so the failure that led to it still holds.
            if not any(failure.is_waiting for failure in self._matching(each)):
                left += [each.__cause__, each.__context__]


def call_after(cleanups: Mapping[str, JSON]) -> str:
    """Return the name of a call that has followed an error, or "". An undo often has no effect key."""
    return str(cleanups.get(EFFECT_AFTER) or cleanups.get(STEP_AFTER, ""))


def cancels_of_task() -> int:
    """Return how often the current task has been cancelled. A failed `TaskGroup` can leave a cancel in that count."""
    return cancels_of(task) if (task := asyncio.current_task()) else 0


def is_own_cancel(error: BaseException, cancels_before: int = 0) -> bool:
    """Return whether an error is a `CancelledError`, although nobody has cancelled the current task since."""
    return isinstance(error, asyncio.CancelledError) and cancels_of_task() <= cancels_before


def replaces_cancel(error: BaseException, cancels: type[BaseException] | UnionType = asyncio.CancelledError) -> bool:
    """Return whether a cleanup has raised an error while it handled a cancel.

    `asyncio.timeout` and a `TaskGroup` do that too, but only with their own cancels.
    """
    seen: set[int] = set()  # Code can set the context of an error to itself.
    while (context := error.__context__) is not None and id(error) not in seen:
        if isinstance(context, cancels):
            return not ((is_timeout(error) and error.__cause__ is context) or isinstance(error, BaseExceptionGroup))
        seen.add(id(error))
        error = context
    return False


def is_timeout(error: BaseException) -> bool:
    """Return whether an error is that of `asyncio.timeout` or `wait_for`."""
    return isinstance(error, TimeoutError) and isinstance(error.__cause__, asyncio.CancelledError)


def only_wraps(error: BaseException) -> bool:
    """Return whether an error was raised with `from`, or has the handled one as an argument, as `GiveUp` does."""
    return error.__suppress_context__ or any(each is error.__context__ for each in error.args)


def _is_kill(error: BaseException) -> bool:
    """Return whether the code was stopped from outside. `sys.exit` is its own decision, unless a signal led to it."""
    if not isinstance(error, SystemExit):
        return not isinstance(error, Exception)
    return is_from_signal_handler(error)
