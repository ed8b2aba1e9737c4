"""Let every execution of a run learn what the first one learned: the same results and failures, in the same order.

Steps, questions and child runs all pass through here: `recall` finds the outcome of a call, and if there is none, the
call is made within `making`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Final

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.errors import TallystickError
from tallystick.runs import pitfalls
from tallystick.runs.equal_calls import Origin, Origins, Wanted
from tallystick.runs.identity import call_name, call_parts
from tallystick.runs.log import EarlierStep, Effect, RunLog, StoredStep, returning
from tallystick.runs.notes import FAILURE, WAIT, Note, Notes
from tallystick.runs.retry import mark_final
from tallystick.runs.scope import Caller, Scope
from tallystick.runs.stored_errors import rebuilt_error, stored_error

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Call:
    """One call in a run: of a step, a question or a child run.

    Attributes:
        digest: the same for equal calls.
        name: that of its stored step. It is set from the start only for a step that happens once in the agent's life.
        module, twins: the module of its function, and others that have a function of the same stored name.
        count: distinguishes it from equal calls.
        key: that of its notes. Each wait for one question has its own.
        found: its stored step, or None.
        began: its mark in the order of its scope.
        to_forget: the notes of the inner calls whose failure ended its last attempt. They hold until the next attempt
            begins or its own failure is stored, so that a kill before that doesn't give it another attempt.
    """

    caller: Caller
    label: str
    digest: str
    name: str = ""
    is_question: bool = False
    module: str = ""
    twins: frozenset[str] = frozenset()
    count: int = 0
    key: str = ""
    cause: str = ""
    found: StoredStep | None = None
    began: int = 0
    to_forget: list[Note] = field(default_factory=list)

    @property
    def is_kept(self) -> bool:
        """Whether it has a result, and nothing is left to do."""
        return self.found is not None and self.found.is_completed and not self.found.has_refused_change

    @property
    def needs_origin(self) -> bool:
        """Whether a later execution needs its origin to give equal calls their counts, even if it has no result."""
        return bool(self.caller.made_for or self.caller.within or self.twins)

    @property
    def result(self) -> JSON:
        """The kept result."""
        return None if self.found is None else self.found.result


class Outcomes:
    """The outcomes of the calls of one run.

    Args:
        module: that of the run's function.
    """

    def __init__(self, agent: str, run: str, module: str, log: RunLog) -> None:
        self.notes: Final = Notes(run, log)
        self.origins: Final = Origins(log)
        self.cause: Final = Origin(run_module=module).cause
        self._agent = agent
        self._run = run
        self._module = module
        self._log = log
        self._completed: dict[str, int] = {}

    async def load(self, steps: Sequence[EarlierStep]) -> None:
        """Learn what earlier executions have stored."""
        for step in steps:
            _, digest, count = call_parts(step.name)
            self.origins.add(digest, count, step.begun_seq)
            if step.is_completed:
                self._completed[step.name] = step.ended_seq
        for note in await self.notes.load(steps):
            if note.kind in (FAILURE, WAIT):
                self.origins.add(note.value["digest"], note.value["count"], Origin.of(note.value["origin"]))

    async def recall(self, call: Call) -> Call:
        """Return a call with its count and its stored step. Raise its failure, if the run remembers one."""
        caller, scope = call.caller, call.caller.scope
        scope.failures.call_begins(call.label, caller.handling)
        self.continues(scope)
        with scope.order.looking():
            call = await self._counted(call)
            if scope.inside:
                await self._log.store_begin(scope.inside)
            if self._is_void(call):
                return replace(call, began=scope.order.now())
            failure = self.notes.get(FAILURE, call.key)
            if failure is None and (call.name in self._completed or not call.name.startswith(self._run)):
                call = replace(call, found=await self._log.find(call.name))
        if not caller.is_thread and (failure is not None or call.is_kept):
            kept_seq = self._completed.get(call.name) or (call.found.ended_seq if call.found else 0)
            await scope.order.turn(kept_seq if failure is None else failure.seq)
        if failure is not None:
            error = rebuilt_error(failure.value["error"])
            self._raising(call, error, failure)
            raise error
        return replace(call, began=scope.order.now())

    @asynccontextmanager
    async def making(self, call: Call, *, is_poll: bool = False) -> AsyncGenerator[None]:
        """Make a call within the block. If it fails, the failure is stored before the caller sees it."""
        try:
            yield
        except BaseException as error:
            await self.ended(call, error, is_poll=is_poll)
            raise
        await self.ended(call, None)

    async def ended(self, call: Call, error: BaseException | None, *, is_poll: bool = False) -> None:
        """Record how a call that was really made has ended, and wait until the caller may see that."""
        scope = call.caller.scope
        if scope.failures.has_ended or scope.run.has_ended:
            return
        if isinstance(error, Exception):
            value = self._about(call) | {"step": call.label, "error": stored_error(error)}
            if names := self.notes.drop(call.to_forget):
                value["names"] = list(names)
            self._raising(call, error, self.notes.add(FAILURE, call.key, value, self.cause))
            # These two usually end the execution, so they are stored only if the code goes on to another call.
            if not (is_poll or isinstance(error, TallystickError)):
                with suppress(TallystickError):  # The note stays unwritten, and no call begins before it is stored.
                    await self.notes.write()
        elif error is not None:
            if isinstance(error, asyncio.CancelledError) and not call.caller.is_thread:
                scope.cancelled = call.label
            return
        if not call.caller.is_thread:
            await scope.order.after_kept(call.began)

    async def keep(self, call: Call, result: JSON) -> JSON:
        """Store the result of a question or a child run, and return it as it is stored."""
        return await self.store(call, returning(result), may_defer=True)

    async def store(self, call: Call, effect: Effect, *, may_defer: bool = False) -> JSON:
        """Run an effect that is safe to repeat with its key, and store its result."""
        await self.notes.write()
        stored = await self._log.step(call.name, effect, repeats=True, cause=call.cause, may_defer=may_defer)
        self.was_kept(call)
        return stored

    def was_kept(self, call: Call) -> None:
        """Record that the result of a call is stored. The next attempt at an outer step looks for it."""
        self._completed[call.name] = 0

    def name_of(self, label: str, digest: str, count: int) -> str:
        """Return the name of the step that stores a call."""
        return call_name(self._run, label, digest, count)

    async def time_left_s(self, call: Call, timeout_s: float | None, now_ms: int) -> float | None:
        """Return what is left of a wait for an answer, which may have begun in an earlier execution."""
        wait = self.notes.get(WAIT, call.key)
        if wait is None and (timeout_s or call.caller.made_for or call.caller.within):
            wait = self.notes.add(WAIT, call.key, self._about(call) | {"since_unix_ms": now_ms}, self.cause)
        await self.notes.write()
        if wait is None or not timeout_s:
            return timeout_s
        waited_s: float = max(0, now_ms - wait.value["since_unix_ms"]) / 1000
        return max(0.0, timeout_s - waited_s)

    def stored_deadline(self, call: Call) -> int | None:
        """Return the time at which a wait ends, if `store_deadline` was called for it in any execution."""
        wait = self.notes.get(WAIT, call.key)
        return None if wait is None else int(wait.value["until_unix_ms"])

    async def store_deadline(self, call: Call, unix_ms: int) -> None:
        """Store the time at which a wait of a workflow ends."""
        self.notes.add(WAIT, call.key, self._about(call) | {"until_unix_ms": unix_ms}, self.cause)
        await self.notes.write()

    def continues(self, scope: Scope) -> None:
        """Warn if the code continues after one of its calls was cancelled, since a run does not remember that."""
        task = asyncio.current_task()
        if scope.cancelled and not (task is not None and task.cancelling()):
            pitfalls.call_was_cancelled(scope.cancelled)
            scope.cancelled = ""

    async def scope_ended(self, scope: Scope, error: BaseException, call: Call | None = None) -> None:
        """Forget the failures that are to be tried again, after an error has ended an execution or an attempt."""
        failures = scope.failures
        failures.has_ended = True
        forgotten = failures.forgotten_by(error)
        if failures.is_of_calls(error):
            mark_final(error)  # It may be a copy of the one that was marked.
        elif forgotten and not scope.inside:
            logger.warning(
                "the run of agent %s ended with its own %s, so its next execution tries its %d failed calls again",
                self._agent,
                type(error).__name__,
                len(forgotten),
            )
        if cleanup := failures.cleanup_while_waiting(error):
            pitfalls.cleaned_up_while_waiting(cleanup)
        notes = [note for failure in forgotten for note in failure.notes]
        if call is not None:
            call.to_forget[:] = notes
            return
        with suppress(TallystickError):  # The next execution then raises the failure once more, and forgets it.
            await self.notes.forget(notes)

    def _is_void(self, _call: Call) -> bool:
        """Return whether the code never got the outcome that is stored for a call. Only a workflow knows that."""
        return False

    async def _counted(self, call: Call) -> Call:
        caller, scope = call.caller, call.caller.scope
        count = call.count or scope.open_questions.pop((call.digest, caller.made_for), 0)
        if not count and (scope.asked_done or call.twins):
            wanted = Wanted(caller.asked, caller.is_done, caller.site, call.twins, caller.within)
            count = await scope.counts.choose(call.digest, wanted, self.origins)
        count = count or scope.counts.next(call.digest)
        if caller.made_for:
            _check_asked_ahead(call, count)
        site = caller.site if caller.made_for or caller.within else ""
        origin = Origin(caller.made_for, site, call.module, self._module, caller.within)
        if scope.inside and (caller.made_for or caller.within):  # The next attempt at the outer step needs it.
            self.origins.add(call.digest, count, origin)
        wait = scope.counts.next(f"{call.digest}:{count}") if call.is_question else 1
        name = call.name or self.name_of(call.label, call.digest, count)
        return replace(call, name=name, count=count, key=digest_of([call.digest, count, wait]), cause=origin.cause)

    def _raising(self, call: Call, error: Exception, failure: Note) -> None:
        scope, wait = call.caller.scope, self.notes.get(WAIT, call.key)
        is_waiting = call.is_question and isinstance(error, TimeoutError)
        if is_waiting:
            scope.open_questions[call.digest, call.caller.made_for] = call.count
        mark_final(error)
        notes = [failure, *call.to_forget, *([] if wait is None else [wait])]
        scope.failures.add(error, notes, is_waiting=is_waiting)

    @staticmethod
    def _about(call: Call) -> dict[str, JSON]:
        return {"digest": call.digest, "count": call.count, "origin": call.cause}


def _check_asked_ahead(call: Call, count: int) -> None:
    """Warn about equal calls in a loop over a list that was filtered by `done()`: nothing says whose each one is."""
    scope, made_for = call.caller.scope, call.caller.made_for
    if call.name and (step := digest_of(call.name)) != made_for and step in scope.asked_done:
        scope.asked_ahead = made_for
    elif count > 1 and scope.asked_ahead == made_for:
        pitfalls.asked_done_ahead(call.label)
