"""Lets a worker use the place of a workflow whose inline child, a call of `Agent.run`, waits for permits."""

from __future__ import annotations

from collections.abc import Awaitable
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tallystick.runs.limits.permits import Permit


class ParentsPlace:
    """An inline child and its own inline children count as one wait, unless they hold a permit beside their waits.

    Args:
        suspension: the `Suspension` of the workflow.
    """

    def __init__(self, suspension: Any) -> None:
        self._suspension, self._lent = suspension, ExitStack()
        self._used: set[Permit] = set()
        self._waiting: dict[Permit, bool] = {}

    def record(self, permit: Permit, *, is_used: bool) -> None:
        """Record whether a permit is held or being taken."""
        (self._used.add if is_used else self._used.discard)(permit)
        self._lent.close()
        if self._waiting and self._used <= {outer for each in self._waiting for outer in each.around}:
            self._lent.enter_context(self._suspension.waiting_in_child(is_behind_block=any(self._waiting.values())))

    async def lend_during(self, wait: Awaitable[None], permit: Permit, *, is_behind_block: bool) -> None:
        """Wait for the turn of a permit, and then for the place."""
        self._waiting[permit] = is_behind_block
        self.record(permit, is_used=False)
        try:
            await wait
        finally:
            del self._waiting[permit]
            self.record(permit, is_used=not permit.is_over)
        await self._suspension.regain_place()
