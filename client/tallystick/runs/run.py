"""A run: a function whose steps keep their results until the run has ended.

- A call is found by its function and arguments, not by its position. So new code finds the results of the old one.
- A call that has an outcome returns or raises it again (`outcomes.py`).
- Equal calls are counted, so each happens. Calls inside a step belong to it, and each attempt counts from 1.
- A step that happens once for the agent's life, and whose outcome is unknown, is repeated with the arguments that it
  was begun with: services refuse a known key with other content.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import nullcontext
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING, Final, Protocol, TypeAlias, cast

from tallystick._blocking.caller_thread import Submit, run_with_callbacks, running_loop
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.log import Operation
from tallystick.causality.read_tracker import caller_thread
from tallystick.errors import Conflict, Invalid, Reason
from tallystick.leases.pause_gate import PauseGate
from tallystick.runs import pitfalls
from tallystick.runs.frames import calling_frame
from tallystick.runs.identity import (
    ASK,
    ONCE,
    call_digest,
    call_name,
    former_name,
    module_name,
    twin_modules,
)
from tallystick.runs.log import returning
from tallystick.runs.outcomes import Call, Outcomes
from tallystick.runs.questions import Question
from tallystick.runs.retry import GiveUp
from tallystick.runs.scope import CURRENT, Caller, Scope, outside_runs
from tallystick.runs.state import STATE, SpareCopies, StepState
from tallystick.runs.step_function import EFFECT_KEY, StepCall, StepFunction, has_other_closure

if TYPE_CHECKING:
    from tallystick.runs.log import RunLog
    from tallystick.secrets.guard import Guard

Invoke: TypeAlias = "Callable[[StepCall, Scope, Mapping[str, object]], Awaitable[JSON]]"
"""Calls the function of a step with the parameters that the run fills, and returns the result as JSON."""

_UNKNOWN: Final = frozenset({Reason.STEP_AMBIGUOUS, Reason.STEP_FAILED})
_ID_CHARS: Final = 10

logger = logging.getLogger(__name__)


class RunEnvironment(Protocol):
    """What a run needs of its machine."""

    @property
    def rng(self) -> Random:
        """Random numbers for pauses."""

    def unix_ms(self) -> int:
        """Return the wall clock time in milliseconds since 1970."""


class RunQuestions(Protocol):
    """Asks people for a run."""

    async def ask(self, question: Question, timeout_s: float | None) -> JSON:
        """Return the answer to a question.

        Raises:
            TimeoutError: there is none in time.
        """


class Run:
    """One run of a function.

    Args:
        agent: namespace, name and branch.
        name: the first part of the names of its steps.
        submit: starts a coroutine on the event loop of the client, from another thread.
        gate: holds back its steps during a pause.
        guard: that of the client, if it redacts secrets.
        module: that of its function.
        sleep: waits between two attempts.
    """

    def __init__(
        self,
        agent: tuple[str, str, str],
        name: str,
        log: RunLog,
        questions: RunQuestions,
        environment: RunEnvironment,
        submit: Submit[JSON],
        gate: PauseGate,
        guard: Guard | None = None,
        *,
        module: str = "",
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        outcomes: Outcomes | None = None,
    ) -> None:
        self.agent: Final = agent
        self.name: Final = name
        self.has_ended = False
        self.has_asked = False
        """Whether this execution may have stored a question."""
        self.threads: Final[dict[object, int]] = {}
        """The unfinished tasks of its pools, outside steps, each with the id of its thread; 0 before it has one."""
        self.outcomes: Final = outcomes or Outcomes(agent[1], name, module, log)
        self.loop: Final = asyncio.get_running_loop()
        self.submit: Final = submit
        self._log = log
        self._questions = questions
        self._environment = environment
        self._gate = gate
        self._guard = guard
        self._sleep = sleep
        self._once: dict[str, tuple[str, StepFunction, object]] = {}
        self._has_steps = False
        self._own_use = ""
        self._has_state = asyncio.Lock()
        self._spare_copies: SpareCopies = {}

    def call_from_thread(self, scope: Scope, call: StepCall) -> object:
        """Run a step whose function is a plain one, on this thread, and return its result.

        Raises:
            RuntimeError: this is the thread of the event loop, which the function would block.
        """
        if running_loop() is self.loop:
            raise RuntimeError(
                f"{call.step.label} is a plain function, which would block the event loop: "
                f"use `await asyncio.to_thread({call.step.label.rpartition('.')[2]}, ...)`"
            )
        caller = scope.caller(is_thread=True)
        result = run_with_callbacks(
            self.loop, self.submit, lambda here: self._call(caller, call, cast("Invoke", here(StepCall.run_plain)))
        )
        return call.step.types.convert("return", result)

    async def call_async(self, scope: Scope, call: StepCall) -> object:
        """Run a step whose function is a coroutine function, and return its result.

        Raises:
            RuntimeError: this is another event loop than that of the client.
        """
        if running_loop() is not self.loop:
            raise RuntimeError(
                f"{call.step.label} is a coroutine function, and this run is not on its event loop: "
                "use tallystick.connect and `async def`, or make it a plain function"
            )
        result = await self._call(scope.caller(is_thread=False), call, StepCall.run_async)
        return call.step.types.convert("return", result)

    def is_done_from_thread(self, scope: Scope, step: StepFunction, values: tuple[object, ...]) -> bool:
        """Do the same as `is_done`, on another thread than that of the event loop."""
        if running_loop() is self.loop:
            raise RuntimeError(f"{step.label}.done() would block the event loop: use `await asyncio.to_thread(...)`")
        is_done = bool(run_with_callbacks(self.loop, self.submit, lambda _: self.is_done(scope, step, values)))
        self._saw_done(scope, step, values, is_done=is_done)  # in the context of this thread too
        return is_done

    async def is_done(self, scope: Scope, step: StepFunction, values: tuple[object, ...]) -> bool:
        """Return whether a step that happens once for these values has happened."""
        self.check_running()
        name = step.once_name(values)
        with scope.order.looking():
            begun = await self._log.find(name)
        is_done = begun is not None and begun.is_completed
        self._saw_done(scope, step, values, is_done=is_done)
        return is_done

    async def record(self, scope: Scope, label: str, identity: JSON, effect: Callable[[str], Awaitable[JSON]]) -> JSON:
        """Make a call of the client once in this run, and return its kept result in later executions.

        Args:
            identity: distinguishes it from other calls with this label.
            effect: gets a key that is the same in every execution. It must be safe to repeat with that.
        """
        self.check_running()
        caller, calling_loop = scope.caller(is_thread=caller_thread.get() is not None), asyncio.get_running_loop()

        async def keyed(effect_key: str) -> JSON:
            return await _on_loop(calling_loop, lambda: effect(effect_key))

        async def remembered() -> JSON:
            call = await self.outcomes.recall(Call(caller, label, digest_of([label, scope.inside, identity])))
            if call.is_kept:
                return call.result
            async with self.outcomes.making(call):
                return await self.outcomes.store(call, keyed)

        return await self.on_own_loop(remembered)

    async def on_own_loop(self, work: Callable[[], Awaitable[JSON]]) -> JSON:
        """Do something for the run on its event loop. The code may have used another blocking client."""
        return await _on_loop(self.loop, work)

    async def ask(
        self, scope: Scope, value: JSON, response_schema: JSON, timeout_s: float | None, question_id: str | None = None
    ) -> JSON:
        """Ask a person, or return the answer if there is one.

        Equal questions are counted, as calls are. After a timeout, the next equal one waits for the same answer.
        """
        self.check_running()
        caller = scope.caller(is_thread=caller_thread.get() is not None)
        digest = digest_of([scope.inside, value, response_schema, *([] if question_id is None else [question_id])])
        with outside_runs():
            call = await self.outcomes.recall(Call(caller, ASK, digest, is_question=True))
            if call.is_kept:
                return call.result
            async with self.outcomes.making(call, is_poll=timeout_s == 0):
                asked = self._question(call.name, value, response_schema)
                if question_id is not None:
                    asked = self._named(asked, question_id)
                return await self.outcomes.keep(call, await self._answer(call, asked, timeout_s))

    def used_outside_steps(self) -> None:
        """Record that the run's code reads or writes its own agent, and warn if the run has steps."""
        if not (self._own_use or self.has_ended):
            frame = calling_frame()
            self._own_use = "a task of the run" if frame is None else f"{frame.f_code.co_filename}:{frame.f_lineno}"
            if self._has_steps:
                pitfalls.used_agent_outside_steps(self._own_use)

    def used_other_agent(self) -> None:
        """Record that the run's code reads or writes another agent. Only a workflow warns about that."""

    def check_running(self) -> None:
        """Raise `RuntimeError` if the run has ended, as in a thread or task that it left behind."""
        if self.has_ended:
            raise RuntimeError("the run has ended: wait for its threads and tasks before its function returns")

    async def _call(self, caller: Caller, step_call: StepCall, invoke: Invoke) -> JSON:
        """Run a step, or return its result if it is known."""
        self.check_running()
        step = step_call.step
        if step.takes_state and caller.scope.has_state:
            raise RuntimeError(f"{step.label} takes the state inside a step that has it: pass it on as an argument")
        self._has_steps = True
        if self._own_use:
            pitfalls.used_agent_outside_steps(self._own_use)
        with outside_runs():
            identify = self._once_call if step.once_per else self._plain_call
            call = await self.outcomes.recall(identify(caller, step_call))
            if call.is_kept:
                return call.result
            async with self.outcomes.making(call), self._has_state if step.takes_state else nullcontext():
                try:
                    return await self._make(call, step_call, invoke)
                except GiveUp as given_up:
                    error = given_up.error
                raise error

    def _plain_call(self, caller: Caller, call: StepCall) -> Call:
        step, inside = call.step, caller.scope.inside
        if step.name is not None:
            return Call(caller, step.label, call_digest(step.label, inside, call.given))
        label = step.label
        if (former := former_name(step.function)) and self.outcomes.origins.has(
            call_digest(former, inside, call.given)
        ):
            label = former
        digest = call_digest(label, inside, call.given)
        return Call(caller, label, digest, module=module_name(step.function), twins=twin_modules(step.function))

    def _once_call(self, caller: Caller, call: StepCall) -> Call:
        """Return the call of a step that happens once, unless it would get the result of another.

        Raises:
            Invalid: this execution has called it with other arguments, or with other captured values.
        """
        name, step, digest = call.once_name(), call.step, call.digest
        first_digest, first, first_owner = self._once.setdefault(name, (digest, step, call.owner))
        if first_digest != digest:
            raise Invalid(
                f"step {name!r} happens once, but this run has already called it with other arguments. "
                "If both calls are to happen, add the argument that differs to once_per",
                metadata={"step": name},
            )
        if has_other_closure(first.function, step.function):
            raise Invalid(
                f"step {name!r} happens once, but this run has already called another function under that name, which "
                "has captured other values. Give each its own name, or make those values arguments in once_per",
                metadata={"step": name},
            )
        if first_owner is not call.owner and (
            fields := pitfalls.differing(pitfalls.plain_fields(first_owner), pitfalls.plain_fields(call.owner))
        ):
            pitfalls.object_differs(f"the result of step {step.label}", fields)
        return Call(caller, step.label, digest_of([name, caller.scope.inside]), name)

    def _make(self, call: Call, step_call: StepCall, invoke: Invoke) -> Awaitable[JSON]:
        if not step_call.step.once_per:
            return self._repeat(step_call, lambda _: self._attempt(call, step_call, invoke))
        return (self._make_keyed if step_call.step.takes_key else self._make_unkeyed)(call, step_call, invoke)

    async def _make_keyed(self, call: Call, step_call: StepCall, invoke: Invoke) -> JSON:
        """Run a step whose service recognizes its key, so it can be repeated.

        If an earlier run began it with other arguments, these come first: the service may know them. They alternate
        with the new ones, since it may also have refused them.
        """
        turns, earlier = [step_call], call.found.arguments if call.found is not None else None
        if earlier is not None and digest_of(dict(earlier)) != step_call.digest:
            turns.insert(0, step_call.with_given(earlier))

        async def attempt(number: int) -> JSON:
            current = turns[number % len(turns)]
            try:
                return await self._attempt(call, current, invoke, keeps_arguments=True)
            except GiveUp:
                if current is step_call:
                    raise
            turns.remove(current)  # Nothing has happened with the old arguments, and the new ones may be accepted.
            return await self._attempt(call, step_call, invoke, keeps_arguments=True)

        return await self._repeat(step_call, attempt)

    async def _make_unkeyed(self, call: Call, step_call: StepCall, invoke: Invoke) -> JSON:
        """Run a step whose service has no keys. If it may have happened, a person says whether it did."""
        name = call.name
        try:
            return await self._repeat(
                step_call, lambda number: self._attempt(call, step_call, invoke, repeats=number > 0)
            )
        except Conflict as error:
            if error.reason not in _UNKNOWN or error.metadata.get("step") != name:
                raise
            unknown = error
        if unknown.metadata.get("error_type") == GiveUp.__name__:
            return await self._repeat(step_call, lambda _: self._attempt(call, step_call, invoke))
        asking = call_name(self.name, ASK, digest_of([name, unknown.metadata.get("attempt", "")]), 1)
        if (found := await self._log.find(asking)) is not None and found.is_completed:
            has_happened = found.result
        else:
            asked = self._question(asking, f"Did {name.removeprefix(ONCE)} happen? {unknown.message}", None)
            answer = await self._answer(call, asked, None)
            has_happened = await self._log.step(asking, returning(answer), repeats=True, cause=self.outcomes.cause)
        if has_happened:
            return await self._log.step(name, returning(None), repeats=True)
        return await self._attempt(call, step_call, invoke)

    def _question(self, name: str, value: JSON, response_schema: JSON) -> Question:
        """Return the question whose answer is kept under a name."""
        _, agent, branch = self.agent
        self.has_asked = True
        return Question(
            self._question_id(name), agent, branch, self.name, value, response_schema, self._environment.unix_ms()
        )

    # A workflow does the next five in its own way.

    def _named(self, question: Question, question_id: str) -> Question:
        """Return the question with an id that the code has chosen. It outlives the run."""
        return replace(question, id=question_id, run="")

    def _question_id(self, name: str) -> str:
        return digest_of([*self.agent[1:], name])[:_ID_CHARS]

    async def _answer(self, call: Call, question: Question, timeout_s: float | None) -> JSON:
        if call.is_question:
            timeout_s = await self.outcomes.time_left_s(call, timeout_s, self._environment.unix_ms())
        return await self._questions.ask(question, timeout_s)

    def _saw_done(self, scope: Scope, step: StepFunction, values: tuple[object, ...], *, is_done: bool) -> None:
        scope.record_done(step.label, step.once_name(values), is_done=is_done)

    def _invoke(
        self, invoke: Invoke, _call: Call, step: StepCall, scope: Scope, filled: Mapping[str, object]
    ) -> Awaitable[JSON]:
        return invoke(step, scope, filled)

    async def _attempt(
        self, call: Call, step_call: StepCall, invoke: Invoke, *, repeats: bool = True, keeps_arguments: bool = False
    ) -> JSON:
        scope, step = call.caller.scope, step_call.step
        has_state = step.takes_state
        made: list[Operation] | None = None

        async def run_function(filled: Mapping[str, object]) -> JSON:
            inner = Scope(self, call.name, has_state=has_state or scope.has_state)
            try:
                result = await self._invoke(invoke, call, step_call, inner, filled)
            except Exception as error:
                await self.outcomes.scope_ended(inner, error, call)
                raise
            self.outcomes.continues(inner)
            return result

        async def effect(effect_key: str) -> JSON:
            nonlocal made
            filled: dict[str, object] = {EFFECT_KEY: effect_key} if step.takes_key else {}
            if not has_state:
                return await run_function(filled)
            state = StepState(await self._log.state(), step.types, self._spare_copies)
            result = await run_function({**filled, STATE: state.value})
            made = state.operations(self._guard)
            return result

        # A running step may be waiting for this one, or for the state that it has locked.
        async with self._gate.step(may_join=bool(scope.inside) or has_state):
            self.check_running()
            await self.outcomes.notes.forget(call.to_forget)
            call.to_forget.clear()
            await self.outcomes.notes.write()
            return await self._log.step(
                call.name,
                effect,
                repeats=repeats,
                arguments=step_call.given if keeps_arguments else None,
                change=(lambda: made) if has_state else None,
                cause="" if step.once_per else call.cause,
                # The answer to a begin has the key, and shows whether the state in memory is still the newest.
                may_defer=not (step.once_per or step.takes_key or has_state or call.needs_origin),
                shown=step_call.given,
            )

    async def _repeat(self, call: StepCall, attempt: Callable[[int], Awaitable[JSON]]) -> JSON:
        """Return the result of the first attempt that succeeds, or raise the error after which there is no other."""
        retry = call.step.retry
        for number in itertools.count(1):
            try:
                return await attempt(number - 1)
            except Exception as error:
                pause_s = retry.pause_s(error, number, self._environment.rng)
                if pause_s is None:
                    raise
                logger.warning(
                    "step %s of agent %s failed (%s), attempt %d of %d: next one in %.1f s",
                    call.step.label,
                    self.agent[1],
                    type(error).__name__,
                    number,
                    retry.attempts,
                    pause_s,
                )
            await self._sleep(pause_s)
        raise AssertionError("the last attempt returns or raises")


async def recorded(label: str, identity: JSON, effect: Callable[[str], Awaitable[JSON]]) -> JSON:
    """Do the same as `Run.record` for the run of the calling code. Without a run, the effect gets the key ""."""
    scope = CURRENT.get()
    if scope is None or scope.run.has_ended:
        return await effect("")
    return await scope.run.record(scope, label, identity, effect)


async def _on_loop(loop: asyncio.AbstractEventLoop, work: Callable[[], Awaitable[JSON]]) -> JSON:
    async def outside() -> JSON:
        with outside_runs():
            return await work()

    if loop is asyncio.get_running_loop():
        return await outside()
    return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(outside(), loop))
