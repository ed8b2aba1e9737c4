"""Store a step with one commit in place of two: its begin goes with its end.

A plain step is repeated if its outcome is unknown, so nothing depends on knowing that it has begun. The log gets the
same two entries as for any step. The begin is deferred only if all of this holds:

- It is the first attempt, and the run knows that, since it holds the lease and has loaded the names of its steps.
- By this client's clock, half of the lease is left. If it was revoked, the step runs, and its result is refused.
- All nodes support it.

The begin is stored earlier if the step takes long, so that people see what the agent is doing. It is also stored before
anything that belongs to the attempt: its inner calls, and its output in a workflow.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Final, TypeAlias

from tallystick._model.json import JSON
from tallystick._model.log import MAIN
from tallystick._model.step_names import is_bookkeeping
from tallystick.errors import Reason, Refused, TallystickError
from tallystick.leases.write_epoch import WriteEpoch
from tallystick.runs.agent_step import not_stored, recording_failure
from tallystick.runs.step_values import StepError
from tallystick.runs.steps import StepRequests, Steps
from tallystick.v1 import step_pb2

BEGIN_AFTER_S: Final = 0.1
"""How long a plain step of a run may take before its begin is stored on its own."""

_LONGEST_MS: Final = 2**32 - 1
_NOT_OURS: Final = frozenset({Reason.STEP_CONFLICT, Reason.STEP_NOT_FOUND, Reason.AGENT_NOT_FOUND})
"""A delayed write under the same lease has changed the step, or the node has ignored `begins`."""

StoreAgain: TypeAlias = Callable[[str, JSON, str], Awaitable[JSON]]
"""Stores the result of a step with a cause in a new attempt, unless it has one. Returns the stored result."""


class DeferredBegin:
    """The begin of the first attempt at a step, whose function already runs."""

    def __init__(self, writer: StepRequests, name: str, cause: str) -> None:
        self.name: Final = name
        self.cause: Final = cause
        self.is_stored = False
        self._writer = writer
        self._since_s = writer.calls.runtime.clock()
        self._storing = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None

    @property
    def elapsed_ms(self) -> int:
        """The time since the function was called."""
        return min(int((self._writer.calls.runtime.clock() - self._since_s) * 1000), _LONGEST_MS)

    async def store(self) -> None:
        """Store it now. The end may be on its way too: whichever arrives first begins the step."""
        async with self._storing:
            if not self.is_stored:
                request = step_pb2.BeginStepRequest(name=self.name, cause=self.cause, elapsed_ms=self.elapsed_ms)
                sending = self._writer.write(lambda node: node.steps.BeginStep, request, None)
                await self._writer.calls.background.complete(sending, self._writer.ref.agent)
                self.is_stored = True

    async def during(self, work: Awaitable[JSON]) -> JSON:
        """Return the result of the step's function, and store the begin beside it if it takes long."""
        timer = asyncio.get_running_loop().call_later(BEGIN_AFTER_S, self._start_storing)
        try:
            return await work
        finally:
            timer.cancel()
            if self._task is not None:
                self._task.cancel()  # A request that was sent finishes in the background.

    def _start_storing(self) -> None:
        async def store() -> None:
            with suppress(TallystickError):  # The end of the step tries again, and raises the error.
                await self.store()

        self._task = asyncio.create_task(store())


class DeferredSteps:
    """The steps of one execution of a run whose begins can be deferred.

    Args:
        begun: the names of all steps that earlier executions of the run have begun.
    """

    def __init__(
        self, steps: Steps, writer: StepRequests, fence: WriteEpoch, begun: Iterable[str], store_again: StoreAgain
    ) -> None:
        self._steps = steps
        self._writer = writer
        self._fence = fence
        self._store_again = store_again
        self._begun = set(begun)
        self.unstored: Final[dict[str, DeferredBegin]] = {}
        """The begins of the attempts whose end is not stored, by the name of their step."""

    def take(self, name: str) -> bool:
        """Record that an attempt at a step is made now, and return whether its begin can be deferred."""
        is_first = name not in self._begun
        self._begun.add(name)
        return is_first and (self._fence.deferring_s() or 0) > BEGIN_AFTER_S and not self._writer.calls.closed

    async def run(self, name: str, effect: Callable[[], Awaitable[JSON]], cause: str) -> JSON:
        """Make the attempt that `take` has allowed. It returns and raises what `Agent.step` would."""
        ref = self._writer.ref
        async with self._writer.calls.running_steps.hold((ref.namespace, ref.agent, ref.branch or MAIN, name)):
            begin = self.unstored[name] = DeferredBegin(self._writer, name, cause)
            with self._fence.renewed_in_step(name):
                try:
                    result = await begin.during(effect())
                except Exception as error:
                    await self._fail(begin, error, error)
                    self._steps.failed(name, error)
                    raise
                return await self._complete(begin, result)

    async def end_run(self, name: str, *, releases_lease: bool) -> int:
        """Store the step that ends the run, which `take` has allowed. Return the epoch that it has released, or 0."""
        request = step_pb2.EndStepRequest(result=b"null", releases_lease=releases_lease)
        try:
            await self._end(DeferredBegin(self._writer, name, ""), request)
        except Refused as error:
            if error.reason not in _NOT_OURS:
                raise
            await self._store_again(name, None, "")
            return 0
        self._steps.completions += 1
        return request.epoch if releases_lease else 0

    async def _complete(self, begin: DeferredBegin, result: JSON) -> JSON:
        results = self._steps.results
        try:
            text = results.text(result)
            await self._end(begin, step_pb2.EndStepRequest(result=await results.store_text(text, None)))
        except Refused as error:
            if error.reason in _NOT_OURS:
                return await self._store_again(begin.name, result, begin.cause)
            await self._fail(begin, error, not_stored(begin.name, error))
            raise
        self._steps.completions += not is_bookkeeping(begin.name)
        return await results.restored(text)  # It has passed through JSON, as a kept one has.

    async def _fail(self, begin: DeferredBegin, error: Exception, reason: StepError | Exception) -> None:
        stored = StepError.of(reason, self._steps.results.error)
        with recording_failure(begin.name, error):
            message = step_pb2.StepError(type=stored.type, message=stored.message)
            await self._end(begin, step_pb2.EndStepRequest(error=message))

    async def _end(self, begin: DeferredBegin, request: step_pb2.EndStepRequest) -> None:
        request.name, request.attempt, request.cause = begin.name, 1, begin.cause
        if not begin.is_stored:
            request.begins, request.elapsed_ms = True, begin.elapsed_ms
        await self._writer.write(lambda node: node.steps.EndStep, request, None)
        begin.is_stored = True
        self.unstored.pop(begin.name, None)
