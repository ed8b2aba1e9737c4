"""What workflows need in a node beside their commands: waiting for changes, cron times, and background tasks."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final, TypeAlias

from tallystick.errors import Invalid, Reason, TallystickError, Unavailable
from tallystick_node.core.state_machine import Event
from tallystick_node.core.workflows.records import WorkflowEvent
from tallystick_node.core.workflows.runs import PassOnChanges, RemoveEndedRuns, RunsResult
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.storage.state.workflows import SqlWorkflowTables

log = logging.getLogger(__name__)

PROGRESS_S: Final = 5.0
"""A stream about workflows sends a message after this time at the latest, so that its client notices a lost node."""

_SUBMIT_TIMEOUT_S: Final = 5.0
_PASS_ON_AGAIN_S: Final = 0.5
_REMOVE_AGAIN_S: Final = 30.0
"""The pause of a node that cannot remove what is due, since it doesn't lead or the clocks disagree."""
_BETWEEN_REMOVALS_S: Final = 0.05

Subject: TypeAlias = tuple[str, str]
"""A namespace and an agent, or "" for all of its agents."""


class WorkflowChanges:
    """Lets streams wait until the runs, inbox or schedules of an agent have changed. It listens to the applier."""

    def __init__(self, tables: SqlWorkflowTables) -> None:
        self._tables = tables
        self._waiting: dict[Subject, dict[asyncio.Future[None], None]] = {}
        self._is_closed = False
        self.tables_exist: Final = asyncio.Event()
        self.has_pending: Final = asyncio.Event()
        self.on_events(())

    def on_events(self, events: Sequence[Event]) -> None:
        if not self._tables.exist or (events and not any(type(event) is WorkflowEvent for event in events)):
            return
        self.tables_exist.set()
        if self._tables.may_have_pending:
            self.has_pending.set()
        changed = self._tables.take_changed_agents()
        if changed is None or not events:  # Without events, a snapshot has replaced the state.
            self._wake(list(self._waiting))
        else:
            self._wake([(each.namespace, agent) for each in changed for agent in (each.agent, "")])

    def close(self) -> None:
        """End all streams."""
        self._is_closed = True
        self._wake(list(self._waiting))

    async def wait(self, subject: Subject, due_in_s: float | None = None) -> bool:
        """Wait for a change, until something is due, or for `PROGRESS_S`. Return True in the last case.

        Raises:
            Unavailable: `STOPPING`, the node stops.
        """
        loop, began_s = asyncio.get_running_loop(), asyncio.get_running_loop().time()
        changed: asyncio.Future[None] = loop.create_future()
        waiting = self._waiting.setdefault(subject, {})
        waiting[changed] = None
        timers = [loop.call_later(0 if self._is_closed else PROGRESS_S, _resolve, changed)]
        if due_in_s is not None:  # The simulation may skip the timer above, which names its future, but not this one.
            timers.append(loop.call_later(due_in_s, lambda: _resolve(changed)))
        try:
            await changed
        finally:
            for timer in timers:
                timer.cancel()
            del waiting[changed]
            if not waiting:
                del self._waiting[subject]
        if self._is_closed:
            raise Unavailable("this node is stopping", reason=Reason.STOPPING)
        return loop.time() - began_s >= PROGRESS_S / 2

    def _wake(self, subjects: Sequence[Subject]) -> None:
        for subject in dict.fromkeys(subjects):
            for changed in self._waiting.get(subject, ()):
                _resolve(changed)


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


class PassOnTask:
    """Background task that passes cancels and ends on to children and waiters that were too many for one command."""

    def __init__(self, log: ReplicatedLog, tables: SqlWorkflowTables, changes: WorkflowChanges) -> None:
        self._log = log
        self._tables = tables
        self._changes = changes

    async def run(self) -> None:
        """Pass changes on until this task is cancelled."""
        while await self._changes.has_pending.wait():
            if not self._log.read_or_stop(self._tables.has_pending):
                self._tables.may_have_pending = False
                self._changes.has_pending.clear()
            elif self._log.leading_term is None:
                await asyncio.sleep(_PASS_ON_AGAIN_S)
            else:
                try:
                    await self._log.submit(PassOnChanges(self._log.unix_ms()), _SUBMIT_TIMEOUT_S, RunsResult)
                except TallystickError:  # The leader has changed, or the disk is full. Both are logged elsewhere.
                    await asyncio.sleep(_PASS_ON_AGAIN_S)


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
        while True:
            left_ms = self._log.read_or_stop(self._next_unix_ms) - self._log.unix_ms()
            await asyncio.sleep(max(1.0, left_ms / 1000) if left_ms >= 0 else await self._remove())

    def _next_unix_ms(self) -> int:
        """Return when something is to be removed. What ends from now on is kept at least as long as output is."""
        tables, now = self._tables, self._log.unix_ms()
        return min(
            [
                now + self._output_ms,
                *(run.ended_unix_ms + self._output_ms for run in tables.ended(now, 1, with_output=True)),
                *(run.ended_unix_ms + self._runs_ms for run in tables.ended(now, 1)),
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
        command = RemoveEndedRuns(now, max(0, now - self._runs_ms), max(0, now - self._output_ms))
        try:
            await self._log.submit(command, _SUBMIT_TIMEOUT_S, RunsResult)
        except TallystickError as error:
            log.info("could not remove ended runs; retrying", extra={"event": "runs_not_removed", "why": str(error)})
            return _REMOVE_AGAIN_S
        return _BETWEEN_REMOVALS_S


def next_time_unix_ms(cron: str, timezone: str, after_unix_ms: int) -> int:
    """Return the first time of a schedule after another time.

    Raises:
        Invalid: the cron text or the time zone is not valid, or the schedule has no further time.
    """
    # Imported here, so that a node without schedules starts without them.
    from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

    from cronsim import CronSim, CronSimError

    try:
        zone = ZoneInfo(timezone) if timezone.upper() not in ("", "UTC") else UTC
    except (ZoneInfoNotFoundError, ValueError, OSError):
        text = f"{timezone[:60]!r} is not a time zone; write one such as 'Europe/Berlin'"
        raise Invalid(text, metadata={"field": "timezone"}) from None
    try:
        times = CronSim(_NICKNAMES.get(cron.strip().lower(), cron), datetime.fromtimestamp(after_unix_ms // 1000, zone))
        # In the hour that a change of the clocks repeats, the first time can be in the past.
        return next(unix_ms for time in times if (unix_ms := round(time.timestamp() * 1000)) > after_unix_ms)
    except (CronSimError, StopIteration, ValueError, OverflowError) as error:
        why = str(error).lower() or "it has no further time"
        text = (
            f"{cron[:60]!r} is not a schedule ({why}); write minute, hour, day, month and weekday, as in '0 9 * * MON'"
        )
        raise Invalid(text, metadata={"field": "cron"}) from None


_NICKNAMES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
