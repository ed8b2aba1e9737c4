"""Limits the virtual time of a scenario, and reports where its tasks wait when the time is over."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar, cast

from tallystick_node.sim.loop import Deadlock, Due, SimLoop
from tallystick_node.sim.waiting import describe_waiting

T = TypeVar("T")


class DefaultSeconds(float):
    """Time limit that the caller did not choose. Skipped time may extend it."""


class TimeLimit:
    """Time limit of the scenario that is running.

    Attributes:
        timer: ends the scenario; None between scenarios.
        is_default: whether the caller gave no limit.
    """

    def __init__(self, loop: SimLoop) -> None:
        self._loop = loop
        self._waiting = ""
        self.timer: Due | None = None
        self.is_default = True

    def run(self, scenario: Callable[[], Awaitable[T]], within_s: float) -> T:
        """Run the loop until the scenario has ended.

        Raises:
            TimeoutError, Deadlock: with the places at which the tasks wait.
        """
        self._waiting, self.is_default = "", isinstance(within_s, DefaultSeconds)
        limited = self._limited(scenario, within_s)
        try:
            return self._loop.run_until_complete(self._loop.create_task(limited, name="the scenario"))
        except Deadlock as error:
            error.add_note(describe_waiting(self._loop.tasks_outside_nodes()))
            raise

    async def _limited(self, scenario: Callable[[], Awaitable[T]], within_s: float) -> T:
        began_s = self._loop.now_s
        try:
            async with asyncio.timeout(within_s) as timeout:
                ends_s = cast("float", timeout.when())
                timeout.reschedule(None)  # the tasks must be described before they are cancelled
                self.timer = cast("Due", self._loop.call_at(ends_s, self._expire, timeout))
                return await scenario()
        except TimeoutError as error:
            if not self._waiting:
                raise
            raise TimeoutError(
                f"the scenario has not ended after {self._loop.now_s - began_s:.0f} s of virtual time. If it needs "
                f"longer, pass `within_s` to `run`.\n{self._waiting}"
            ) from error
        finally:
            if self.timer is not None:
                self.timer.cancel()
            self.timer = None

    def _expire(self, timeout: asyncio.Timeout) -> None:
        self.timer = None
        self._waiting = describe_waiting(self._loop.tasks_outside_nodes())
        timeout.reschedule(self._loop.now_s)
