"""Let the work beside a failed task or tool of a graph end before LangGraph sees the error."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any
from uuid import UUID

from langgraph.errors import GraphBubbleUp, GraphInterrupt

from tallystick._util.task_cancels import cancels_of
from tallystick.integrations._adapter.ends import is_cut_for_good
from tallystick.integrations._adapter.parallel_tools import LOOK_AGAIN_S, SETTLE_S, ErrorOrder, warn_of_slow_work
from tallystick.integrations.langgraph.adapter.parts import Part
from tallystick.runs.scope import Scope
from tallystick.workflows.execution import Execution
from tallystick.workflows.suspension import Wait, only_waits


class Settling:
    """Holds back the error of a task or tool.

    It reads the tables that `PartLifecycle` keeps up to date and describes. Any thread may change them meanwhile.
    """

    def __init__(
        self,
        execution: Execution,
        parts: Mapping[object, Part],
        open_parts: Mapping[UUID, Part],
        chains: dict[UUID, asyncio.Task[Any] | None],
        subgraphs: Mapping[object, str],
        end_part: Callable[[UUID, BaseException], None],
    ) -> None:
        self._execution, self._parts, self._open = execution, parts, open_parts
        self._chains, self._subgraphs, self._end_part = chains, subgraphs, end_part
        self._part_has_ended = asyncio.Event()
        self._errors: dict[Scope, ErrorOrder] = {}
        self._failed: set[asyncio.Task[Any]] = set()
        """The runners of the parts whose errors are being held back."""

    def note_end(self) -> None:
        """Record that a part has ended. Call it on the run's event loop."""
        self._part_has_ended.set()
        self._part_has_ended.clear()

    async def settle(self, run_id: UUID, error: BaseException) -> None:
        """Return when LangGraph may see the error of a task or tool."""
        await self._settle_subgraphs(run_id, error)
        await self._settle_task(run_id, error)

    async def _settle_task(self, run_id: UUID, error: BaseException) -> None:
        """Let the work beside a failed task finish. LangGraph would cancel it or leave it running, and repeat it."""
        if not ((part := self._open.get(run_id)) and (own := part.runner)) or part.is_call:
            return
        is_own_cancel = type(error) is asyncio.CancelledError and not (cancels_of(own) or is_cut_for_good(part.scope))
        if not (isinstance(error, Exception) or is_own_cancel):
            return
        part.runner, inner = None, [each for each in map(self._open.get, part.inner) if each]
        if isinstance(error, GraphBubbleUp):
            await self._wait_for(inner, part, own, is_interrupt=isinstance(error, GraphInterrupt))
            return
        beside = inner + [each for each in [*self._open.values()] if each.outer is part.outer]
        order = self._errors.setdefault(part.outer, ErrorOrder(self._execution, part.outer))
        try:
            async with order.holding(error, own) as first:
                if first is not None:  # That error will end the graph before the other callbacks can report this one.
                    await self._wait_for(inner, part, own)
                    self._end_part(run_id, error)
                self._failed.add(own)
                self._warn_of_slow_work(await self._wait_for(beside, part, own))
        finally:
            self._failed.discard(own)

    async def _wait_for(
        self, beside: list[Part], part: Part, own: asyncio.Task[Any], *, is_interrupt: bool = False
    ) -> list[Scope]:
        """Wait until these parts have ended, have failed or only wait. Return the scopes of those that are too slow."""
        runners = {each.scope: each.runner for each in beside if each.runner and each.runner is not own}
        waits, now_s = self._execution.suspension.waits, self._execution.run.loop.time
        # A call that waits for a permit may get it from the work that finishes here, and would then be cut off.
        earlier, until_s = {each for each in waits if not each.is_at_limit}, now_s() + SETTLE_S
        while True:
            is_patient = now_s() < until_s
            lasting = [each for each in waits if each.question or each in earlier or not is_patient]
            busy = {task for scope, task in runners.items() if not (task.done() or only_waits(scope, lasting))}
            if own in self._failed:  # Their errors wait for this one.
                busy -= self._failed
            if busy and is_patient:
                await asyncio.wait(busy, timeout=LOOK_AGAIN_S)
            elif is_interrupt and self._has_busy_tool(part, busy, lasting):
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._part_has_ended.wait(), LOOK_AGAIN_S)
            else:
                return [scope for scope, task in runners.items() if task in busy]

    def _warn_of_slow_work(self, scopes: list[Scope]) -> None:
        for scope in scopes:
            labels = [each.label for each in [*self._open.values()] if scope in each.scope.chain]
            for label in [each for each in labels if each.startswith("tool/")] or labels[:1]:
                warn_of_slow_work(self._execution, label)

    def _has_busy_tool(self, part: Part, busy: set[asyncio.Task[Any]], waits: list[Wait]) -> bool:
        """Return whether a tool of a task is at work. However late it interrupts, it could take another's answer."""
        tools = (each for each in map(self._open.get, [*part.inner]) if each and each.label.startswith("tool/"))
        return any(each.runner in busy if each.runner else not only_waits(each.scope, waits) for each in tools)

    async def _settle_subgraphs(self, run_id: UUID, error: BaseException) -> None:
        """Let the subgraphs of a task or tool end before it does. `gather` leaves them running when one raises."""
        if not ((part := self._open.get(run_id)) and part.runner and isinstance(error, Exception)):
            return
        waits, now_s = self._execution.suspension.waits, self._execution.run.loop.time
        until_s = now_s() + SETTLE_S
        while run_id in self._open and (runners := self._subgraph_runners(part)):
            tasks = [*filter(None, runners)]
            is_stuck = now_s() >= until_s or only_waits(part.scope, [each for each in waits if each.question])
            if is_stuck and not (tasks and isinstance(error, GraphInterrupt)):  # As for the tasks beside an interrupt.
                break
            await (asyncio.wait(tasks, timeout=LOOK_AGAIN_S) if tasks else asyncio.sleep(LOOK_AGAIN_S))
        if cancelled := self.cancel_subgraphs(part):
            await asyncio.wait(cancelled, timeout=SETTLE_S)

    def _subgraph_runners(self, part: Part) -> list[asyncio.Task[Any] | None]:
        return [
            task
            for run_id, task in self._chains.copy().items()
            if run_id in self._subgraphs and part.scope in self._parts[run_id].scope.chain
            if not (task and task.done())
        ]

    def cancel_subgraphs(self, part: Part) -> list[asyncio.Task[Any]]:
        """Cancel the subgraphs that are still running under a part, and return their asyncio tasks."""
        return [each for each in self._subgraph_runners(part) if each and (each.cancelling() or each.cancel())]
