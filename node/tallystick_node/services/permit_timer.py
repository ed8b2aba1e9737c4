"""The timer of limits across workers."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from tallystick.errors import TallystickError
from tallystick_node.core.state_machine import Event
from tallystick_node.core.workflows.permits import PermitResult, ServeWaiters
from tallystick_node.core.workflows.records import WorkflowEvent
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.storage.state.permits import SqlPermitTables

_SUBMIT_TIMEOUT_S: Final = 5.0
_SERVE_AGAIN_S: Final = 0.25
_LONGEST_NAP_S: Final = 60.0
"""Cluster time may be corrected during a long wait."""


class PermitTimer:
    """Background task that serves a queue when its rate allows a grant or an offer lapses."""

    def __init__(self, log: ReplicatedLog, tables: SqlPermitTables) -> None:
        self._log, self._tables = log, tables
        self._changed = asyncio.Event()

    def on_events(self, events: Sequence[Event]) -> None:
        if self._tables.timed_queues and (not events or any(type(event) is WorkflowEvent for event in events)):
            self._changed.set()

    async def run(self) -> None:
        """Serve queues until this task is cancelled."""
        while True:
            self._changed.clear()
            if (left_s := self._log.read_or_stop(self._left_s)) != 0:
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._changed.wait(), left_s)
            elif not await self._serve():
                await asyncio.sleep(_SERVE_AGAIN_S)

    def _left_s(self) -> float | None:
        if not (due_unix_ms := self._tables.next_due_unix_ms()):
            return None
        now = self._log.unix_ms()
        return 0 if self._tables.due_queues(now, 1) else min((due_unix_ms - now) / 1000, _LONGEST_NAP_S)

    async def _serve(self) -> bool:
        if self._log.leading_term is not None:
            with suppress(TallystickError):  # The leader has changed, or the disk is full. Both are logged elsewhere.
                await self._log.submit(ServeWaiters(self._log.unix_ms()), _SUBMIT_TIMEOUT_S, PermitResult)
                return True
        return False
