"""A run: a function whose steps keep their results until the run has ended.

- A call is found by its function and arguments, not by its position. So new code finds the results of the old one.
- Equal calls are counted, so each happens. Calls inside a step belong to it, and each attempt counts from 1.
- A step that happens once for the agent's life, and whose outcome is unknown, is repeated with the arguments that it
  was begun with: services refuse a known key with other content.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from random import Random
from typing import TYPE_CHECKING, Final, Protocol, TypeAlias, cast

from tallystick._caller_thread import Submit, run_with_callbacks
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.log import Operation
from tallystick.errors import Conflict, Invalid, Reason
from tallystick.leases.pause_gate import PauseGate
from tallystick.runs.calls import EFFECT_KEY, STATE, StepCall, StepFunction
from tallystick.runs.final_errors import is_final, mark_final
from tallystick.runs.names import ONCE, call_name, ended_name
from tallystick.runs.question import Question
from tallystick.runs.scope import Scope
from tallystick.runs.state import StepState

if TYPE_CHECKING:
    from tallystick.runs.asking import Asking
    from tallystick.runs.log import RunLog
    from tallystick.secrets.guard import Guard

FIRST_PAUSE_S: Final = 0.5
LONGEST_PAUSE_S: Final = 60.0
"""Bounds of the pause between two attempts at a step. It doubles each time, with some jitter."""

Invoke: TypeAlias = "Callable[[Scope, StepCall, Mapping[str, object]], Awaitable[JSON]]"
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


class Run:
    """One run of a function.

    Args:
        agent: namespace, name and branch.
        name: the first part of the names of its steps.
        submit: starts a coroutine on the event loop of the client, from another thread.
        gate: holds back its steps during a pause.
        guard: that of the client, if it redacts secrets.
    """

    def __init__(
        self,
        agent: tuple[str, str, str],
        name: str,
        log: RunLog,
        questions: Asking,
        outside: RunEnvironment,
        submit: Submit[JSON],
        gate: PauseGate,
        guard: Guard | None = None,
    ) -> None:
        self.agent: Final = agent
        self.name: Final = name
        self.has_ended = False
        self._log = log
        self._questions = questions
        self._outside = outside
        self._loop = asyncio.get_running_loop()
        self._submit = submit
        self._gate = gate
        self._guard = guard
        self._once: dict[str, str] = {}
        self._has_state = asyncio.Lock()

    def call_from_thread(self, scope: Scope, call: StepCall) -> object:
        """Run a step whose function is a plain one, on this thread, and return its result.

        Raises:
            RuntimeError: this is the thread of the event loop, which the function would block.
        """
        if _running_loop() is self._loop:
            raise RuntimeError(
                f"{call.step.label} is a plain function, which would block the event loop: "
                f"use `await asyncio.to_thread({call.step.label.rpartition('.')[2]}, ...)`"
            )

        def plain(inner: Scope, current: StepCall, filled: Mapping[str, object]) -> JSON:
            return current.run_plain(inner, filled)

        result = run_with_callbacks(
            self._loop, self._submit, lambda here: self.call(scope, call, cast("Invoke", here(plain)))
        )
        return call.step.types.convert("return", result)

    async def call_async(self, scope: Scope, call: StepCall) -> object:
        """Run a step whose function is a coroutine function, and return its result.

        Raises:
            RuntimeError: this is another event loop than that of the client.
        """
        if _running_loop() is not self._loop:
            raise RuntimeError(
                f"{call.step.label} is a coroutine function, and this run is not on its event loop: "
                "use tallystick.connect and `async def`, or make it a plain function"
            )

        async def on_loop(inner: Scope, current: StepCall, filled: Mapping[str, object]) -> JSON:
            return await current.run_async(inner, filled)

        return call.step.types.convert("return", await self.call(scope, call, on_loop))

    async def call(self, scope: Scope, call: StepCall, invoke: Invoke) -> JSON:
        """Run a step, or return its result if it is known."""
        self.check_running()
        if not call.step.takes_state:
            return await self._call(scope, call, invoke)
        if scope.has_state:
            raise RuntimeError(
                f"{call.step.label} takes the state inside a step that has it: pass it on as an argument"
            )
        async with self._has_state:
            return await self._call(scope, call, invoke)

    async def _call(self, scope: Scope, call: StepCall, invoke: Invoke) -> JSON:
        if not call.step.once_per:
            digest = digest_of([call.step.label, scope.inside, call.given])
            name = call_name(self.name, call.step.label, digest, scope.count(digest))
            return await self._repeat(call, lambda _: self._attempt(scope, name, call, invoke))
        name = call.once_name()
        if self._once.setdefault(name, call.digest) != call.digest:
            raise Invalid(
                f"step {name!r} was called with other arguments in this run, and happens once: "
                "once_per must name all that makes it another one",
                metadata={"step": name},
            )
        return await (self._call_keyed if call.step.takes_key else self._call_unkeyed)(scope, name, call, invoke)

    def is_done_from_thread(self, step: StepFunction, values: tuple[object, ...]) -> bool:
        """Do the same as `is_done`, on another thread than that of the event loop."""
        if _running_loop() is self._loop:
            raise RuntimeError(f"{step.label}.done() would block the event loop: use `await asyncio.to_thread(...)`")
        return bool(run_with_callbacks(self._loop, self._submit, lambda _: self.is_done(step, values)))

    async def is_done(self, step: StepFunction, values: tuple[object, ...]) -> bool:
        """Return whether a step that happens once for these values has happened."""
        self.check_running()
        begun = await self._log.find(step.once_name(values))
        return begun is not None and begun.is_completed

    async def ask(self, scope: Scope, value: JSON, response_schema: JSON, timeout_s: float | None) -> JSON:
        """Ask a person, or return the answer if there is one. Equal questions are counted, as calls are."""
        self.check_running()
        digest = digest_of([scope.inside, value, response_schema])
        return await self._ask(digest, scope.count(digest), value, response_schema, timeout_s)

    async def end(self) -> None:
        """Record that the run has ended, and withdraw its questions."""
        self.has_ended = True
        await self._questions.withdraw(self.agent, self.name)
        await self._log.step(ended_name(self.name), _nothing, repeats=True)

    def check_running(self) -> None:
        """Raise `RuntimeError` if the run has ended, as in a thread or task that it left behind."""
        if self.has_ended:
            raise RuntimeError("the run has ended: wait for its threads and tasks before its function returns")

    async def _call_keyed(self, scope: Scope, name: str, call: StepCall, invoke: Invoke) -> JSON:
        """Run a step whose service recognizes its key, so it can be repeated.

        If an earlier run began it with other arguments, these come first: the service may know them. They alternate
        with the new ones, since it may also have refused them.
        """
        begun = await self._log.find(name)
        if begun is not None and begun.is_completed:
            return begun.result
        calls = [call]
        if begun is not None and begun.arguments is not None and digest_of(dict(begun.arguments)) != call.digest:
            calls = [call.with_given(begun.arguments), call]
        return await self._repeat(
            call, lambda number: self._attempt(scope, name, calls[number % len(calls)], invoke, keeps_arguments=True)
        )

    async def _call_unkeyed(self, scope: Scope, name: str, call: StepCall, invoke: Invoke) -> JSON:
        """Run a step whose service has no keys. If it may have happened, a person says whether it did."""
        try:
            return await self._repeat(call, lambda number: self._attempt(scope, name, call, invoke, repeats=number > 0))
        except Conflict as error:
            if error.reason not in _UNKNOWN or error.metadata.get("step") != name:
                raise
            text = f"Did {name.removeprefix(ONCE)} happen? {error.message}"
            digest = digest_of([name, error.metadata.get("attempt", "")])
        if await self._ask(digest, 1, text, None, None):
            return await self._log.step(name, _nothing, repeats=True)
        return await self._attempt(scope, name, call, invoke)

    async def _ask(self, digest: str, count: int, value: JSON, response_schema: JSON, timeout_s: float | None) -> JSON:
        name = call_name(self.name, "ask", digest, count)
        found = await self._log.find(name)
        if found is not None and found.is_completed:
            return found.result
        _, agent, branch = self.agent
        asked = Question(
            id=digest_of([agent, branch, name])[:_ID_CHARS],
            agent=agent,
            branch=branch,
            run=self.name,
            value=value,
            response_schema=response_schema,
            asked_unix_ms=self._outside.unix_ms(),
        )
        answer = await self._questions.ask(asked, timeout_s)

        async def answered(effect_key: str) -> JSON:  # noqa: ARG001 - the signature of an effect
            return answer

        return await self._log.step(name, answered, repeats=True)

    async def _attempt(
        self,
        scope: Scope,
        name: str,
        call: StepCall,
        invoke: Invoke,
        *,
        repeats: bool = True,
        keeps_arguments: bool = False,
    ) -> JSON:
        has_state = call.step.takes_state
        made: list[Operation] | None = None

        async def effect(effect_key: str) -> JSON:
            nonlocal made
            filled: dict[str, object] = {EFFECT_KEY: effect_key} if call.step.takes_key else {}
            inner = Scope(self, name, has_state=has_state or scope.has_state)
            if not has_state:
                return await invoke(inner, call, filled)
            state = StepState(await self._log.state(), call.step.types)
            result = await invoke(inner, call, {**filled, STATE: state.value})
            made = state.operations(self._guard)
            return result

        # A running step may be waiting for this one, or for the state that it has locked.
        async with self._gate.step(may_join=bool(scope.inside) or has_state):
            self.check_running()
            return await self._log.step(
                name,
                effect,
                repeats=repeats,
                arguments=call.given if keeps_arguments else None,
                change=(lambda: made) if has_state else None,
            )

    async def _repeat(self, call: StepCall, attempt: Callable[[int], Awaitable[JSON]]) -> JSON:
        """Return the result of the first attempt that succeeds. An error that no attempt can change is raised at once.

        The same goes for an error of an inner step that has had all its attempts.
        """
        attempts, pause_s = call.step.attempts, FIRST_PAUSE_S
        for number in range(attempts):
            try:
                return await attempt(number)
            except Exception as error:
                if number + 1 == attempts or is_final(error):
                    mark_final(error)
                    raise
                wait_s = pause_s * self._outside.rng.uniform(0.5, 1.0)
                logger.warning(
                    "step %s failed (%s), attempt %d of %d: next one in %.1f s",
                    call.step.label,
                    type(error).__name__,
                    number + 1,
                    attempts,
                    wait_s,
                )
            await asyncio.sleep(wait_s)
            pause_s = min(LONGEST_PAUSE_S, pause_s * 2)
        raise AssertionError("a step has at least one attempt")


async def _nothing(effect_key: str) -> JSON:  # noqa: ARG001 - the signature of an effect
    return None


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
