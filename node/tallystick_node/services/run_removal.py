"""The expiry of ended runs and of their output."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import Final

from tallystick.errors import TallystickError
from tallystick_node.core.workflows.runs import RemoveEndedRuns, RunsResult
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.services.workflow_changes import WorkflowChanges
from tallystick_node.storage.state.workflows import SqlWorkflowTables

log = logging.getLogger(__name__)

_SUBMIT_TIMEOUT_S: Final = 5.0
_REMOVE_AGAIN_S: Final = 30.0
"""The pause of a node that cannot remove what is due, since it doesn't lead or the clocks disagree."""
_BETWEEN_REMOVALS_S: Final = 0.05


class RunRemovalTask:
    """Background task that removes ended runs, their output and taken messages once they are old enough."""

    def __init__(
        self, log: ReplicatedLog, tables: SqlWorkflowTables, changes: WorkflowChanges, runs_s: float, output_s: float
    ) -> None:
        self._log = log
        self._tables = tables
        self._changes = changes
        self._runs_ms, self._output_ms = round(runs_s * 1000), round(min(runs_s, output_s) * 1000)

    async def run(self) -> None:
        """Remove until cancelled."""
        await self._changes.tables_exist.wait()
        pause_s = min(max(1.0, self._output_ms / 1e6), 60.0)  # Each look has to pass the runs that are still needed.
        while True:
            left_ms = self._log.read_or_stop(self._next_unix_ms) - self._log.unix_ms()
            await asyncio.sleep(max(pause_s, left_ms / 1000) if left_ms >= 0 else await self._remove())

    def _next_unix_ms(self) -> int:
        """Return when something is to be removed. What ends from now on is kept at least as long as output is."""
        tables, now = self._tables, self._log.unix_ms()
        ended = partial(tables.ended, limit=1, keeps_needed=True)
        return min(
            [
                now + self._output_ms,
                *(run.ended_unix_ms + self._output_ms for run in ended(now, with_output=True)),
                *(run.ended_unix_ms + self._runs_ms for run in ended(now + self._output_ms - self._runs_ms)),
                *(message.taken_unix_ms + self._runs_ms for message in tables.taken(now, 1)),
            ]
        )

    async def _remove(self) -> float:
        """Remove some rows if this node leads. Return the pause before the next look."""
        now = self._log.removal_unix_ms()
        if now is None or self._log.leading_term is None:
            return _REMOVE_AGAIN_S
        if self._log.read_or_stop(self._next_unix_ms) >= now:  # The time for removals can lag behind.
            return 1.0
        command = RemoveEndedRuns(now, max(0, now - self._runs_ms), max(0, now - self._output_ms), keeps_needed=True)
        try:
            await self._log.submit(command, _SUBMIT_TIMEOUT_S, RunsResult)
        except TallystickError as error:
            log.info("could not remove ended runs; retrying", extra={"event": "runs_not_removed", "why": str(error)})
            return _REMOVE_AGAIN_S
        return _BETWEEN_REMOVALS_S
