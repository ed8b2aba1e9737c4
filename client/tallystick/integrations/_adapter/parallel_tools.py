"""Let the tools beside a failed one finish. A framework would cancel them, and a retry would repeat their effects."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext, suppress
from typing import Any, Final, cast

from tallystick._warnings import WarningCode
from tallystick.errors import TallystickError
from tallystick.integrations._adapter.ends import is_cut_for_good
from tallystick.runs.call_identity.identity import function_in
from tallystick.runs.dry_runs import is_dry_run
from tallystick.runs.retries.failures import cancels_of_task, is_own_cancel
from tallystick.runs.scope import Scope
from tallystick.workflows.execution import Execution, execution_of
from tallystick.workflows.failed_cleanups import CANCELLED_TASKS_S
from tallystick.workflows.suspension import only_waits

LOOK_AGAIN_S: Final = 0.5
"""How often an error looks whether the work beside it has come to a wait, for which there is no event."""
SETTLE_S: Final = 60.0
"""How long an error waits for the work beside it."""


class ErrorOrder:
    """Lets the first of several parallel errors reach the framework first, although it has waited for the others."""

    def __init__(self, execution: Execution, outer: Scope) -> None:
        self._execution, self._outer = execution, outer
        self._held: dict[asyncio.Event, BaseException] = {}
        """The errors in their order, each by the event that is set when it is no longer held back."""

    @asynccontextmanager
    async def holding(self, error: BaseException, runner: asyncio.Task[Any]) -> AsyncIterator[BaseException | None]:
        """Let the block hold back the error of a task. It gets the first earlier error, and ends only after those."""
        first, before = next(iter(self._held.values()), None), next(reversed(self._held), None)
        self._held[own := asyncio.Event()] = error
        try:
            yield first
            if before:
                await before.wait()
                with self._execution.suspension.calling(self._outer):
                    # Unless the framework handles that error, it cancels this task now.
                    await asyncio.wait([runner], timeout=LOOK_AGAIN_S)
        finally:
            del self._held[own]
            own.set()


class ParallelTools:
    """The open tool calls of one loop."""

    def __init__(self) -> None:
        self._open: dict[str, Scope | None] = {}
        """By the name of each call, the scope of its attempt once that has begun."""
        self._unfinished: dict[str, None] = {}
        """The names of the last reply's calls that have begun and have no outcome, unless an error waited for them."""
        self._has_ended = asyncio.Event()
        self._errors: ErrorOrder | None = None

    def reply_begins(self) -> None:
        """Record that the model is asked again. The turn has then gone on without the calls that were cut off."""
        self._unfinished.clear()

    def attempt_begins(self, scope: Scope) -> None:
        """Record that the code of a tool starts."""
        if scope.inside in self._open:
            self._open[scope.inside], self._unfinished[scope.inside] = scope, None

    @asynccontextmanager
    async def calling(self, outer: Scope, name: str) -> AsyncIterator[None]:
        """Let the block make a call. Its error is held back until the other calls have ended or only wait."""
        self._open[name], cancels_before = None, cancels_of_task()
        try:
            try:
                yield
            finally:
                self._open.pop(name, None)
                self._has_ended.set()
                self._has_ended.clear()
        except Exception as error:
            self._unfinished.pop(name, None)
            if not isinstance(error, TallystickError):
                await self.hold_back(outer, error)
            raise
        except asyncio.CancelledError as cancel:
            if is_own_cancel(cancel, cancels_before) and not is_cut_for_good(outer):
                self._unfinished.pop(name, None)
                await self.hold_back(outer, cancel)
            raise
        self._unfinished.pop(name, None)

    async def wait_for_cleanups(self, outer: Scope) -> None:
        """Wait until the tools of a cancelled turn have ended, so that no later cleanup overtakes theirs."""
        if (execution := execution_of(outer)) is None:
            return
        until_s = outer.run.loop.time() + CANCELLED_TASKS_S
        while not execution.suspension.over.done() and (name := next(filter(self._open.get, self._open), None)):
            if outer.run.loop.time() >= until_s:
                outer.run.replay.notes.warn(
                    f"{function_in(name)} was still at work {CANCELLED_TASKS_S:g} seconds after its turn was cut off, "
                    "so the workflow's cleanup may have overtaken it. Check what it has left",
                    code=WarningCode.WORK_OUTLASTED,
                )
                return
            await self._until_next_end()

    async def _until_next_end(self) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(self._has_ended.wait(), LOOK_AGAIN_S)

    def warn_of_cut_calls(self, outer: Scope, error: Exception) -> None:
        """Take the error that has ended the turn. One that couldn't be held back may have cut off tools at work."""
        if (execution := execution_of(outer)) is None or execution.suspension.over.done() or is_dry_run():
            return
        for name in self._unfinished:
            execution.run.replay.notes.warn(
                f"{function_in(name)} was still at work when {type(error).__name__} ended its turn. Check its effect, "
                "since it may be half done, and a retry may repeat it",
                code=WarningCode.WORK_OUTLASTED,
            )

    async def hold_back(self, outer: Scope, error: BaseException) -> None:
        """Wait until the open calls have ended or only wait, since this error of a tool is about to end their turn."""
        if (execution := execution_of(outer)) is None or is_dry_run():
            return
        self._errors = self._errors or ErrorOrder(execution, outer)
        async with self._errors.holding(error, cast("asyncio.Task[Any]", asyncio.current_task())) as first:
            if first is not None:
                outer.failures.retry_together(error, first)
            await self._settle(execution, outer)
            self._unfinished.clear()

    async def _settle(self, execution: Execution, outer: Scope) -> None:
        now_s = outer.run.loop.time
        until_s = now_s() + SETTLE_S
        while busy := self._busy_calls(execution):
            # A replay holds the other calls back for the run's cancel, which comes only when no call can return.
            awaits_cancel = execution.cancellation.is_pending and not execution.suspension.over.done()
            if now_s() >= until_s and not awaits_cancel:
                for name in filter(self._open.get, busy):
                    warn_of_slow_work(execution, function_in(name))
                return
            with nullcontext() if awaits_cancel else execution.suspension.calling(outer):
                await self._until_next_end()

    def _busy_calls(self, execution: Execution) -> list[str]:
        # A call that waits for a permit may be about to get that of the failed one, and would then be cut off.
        waits = [each for each in execution.suspension.waits if not each.is_at_limit]
        return [name for name, scope in self._open.items() if not (scope and only_waits(scope, waits))]


def warn_of_slow_work(execution: Execution, label: str) -> None:
    """Give the run a warning that an error no longer waits for this tool or task."""
    execution.run.replay.notes.warn(
        f"{label} was still at work a minute after a tool or task beside it had failed. If that error has ended the "
        "turn, a cleanup may have overtaken this work, and a retry may repeat it, so check its effect",
        code=WarningCode.WORK_OUTLASTED,
    )
