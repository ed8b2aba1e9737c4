"""Passes changes of runs on to the streams and the other runs that wait for them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Final, TypeAlias

from tallystick.errors import Reason, TallystickError, Unavailable
from tallystick_node.core.state_machine import Event
from tallystick_node.core.workflows.records import Work, WorkflowEvent
from tallystick_node.core.workflows.runs import PassOnChanges, RunsResult
from tallystick_node.host import periodic
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.storage.state.workflows import SqlWorkflowTables

log = logging.getLogger(__name__)

PROGRESS_S: Final = 5.0
"""A stream about workflows sends a message after this time at the latest, so that its client notices a lost node."""

_SUBMIT_TIMEOUT_S: Final = 5.0
_PASS_ON_AGAIN_S: Final = 0.5
_EXPIRED: Final = "its lease has expired, so the worker was killed, frozen or cut off"
_RELEASED: Final = "its lease was released, because the worker has died or given it up; see the logs of the workers"

Subject: TypeAlias = tuple[str, str] | tuple[str, str, str]
"""A namespace and an agent. For a worker, it is a namespace, a prefix of agents and a workflow."""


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
        while self._tables.lost_workers:
            run, has_expired = self._tables.lost_workers.popleft()
            why = _EXPIRED if has_expired else _RELEASED
            names = {"namespace": run.namespace, "agent": run.agent, "run": run.id, "worker": run.holder}
            log.warning("a run has lost its worker", extra={"event": "run_lost_worker", "why": why, **names})
        if self._tables.may_have_pending:
            self.has_pending.set()
        changed = self._tables.take_changed_agents()
        if changed is None or not events:  # Without events, a snapshot has replaced the state.
            self._wake(list(self._waiting))
        else:
            for (namespace, agent, _), workflows in changed.items():
                workers = [
                    (namespace, agent[:end], each) for each in sorted(workflows) for end in range(len(agent) + 1)
                ]
                self._wake([(namespace, agent), *workers])

    def close(self) -> None:
        """End all streams."""
        self._is_closed = True
        self._wake(list(self._waiting))

    async def wait(self, subject: Subject | Work, due_in_s: float | None = None) -> bool:
        """Wait for a change, until something is due, or for `PROGRESS_S`. Return True in the last case.

        Raises:
            Unavailable: `STOPPING`, the node stops.
        """
        loop, began_s = asyncio.get_running_loop(), asyncio.get_running_loop().time()
        changed: asyncio.Future[None] = loop.create_future()
        subjects = _subjects_of(subject) if isinstance(subject, Work) else [subject]
        for each in subjects:
            self._waiting.setdefault(each, {})[changed] = None
        timers = [loop.call_later(0 if self._is_closed else PROGRESS_S, periodic.Tick(_resolve), changed)]
        if due_in_s is not None:
            timers.append(loop.call_later(due_in_s, lambda: _resolve(changed)))
        try:
            await changed
        finally:
            for timer in timers:
                timer.cancel()
            for each in subjects:
                del self._waiting[each][changed]
                if not self._waiting[each]:
                    del self._waiting[each]
        if self._is_closed:
            raise Unavailable("this node is stopping", reason=Reason.STOPPING)
        return loop.time() - began_s >= PROGRESS_S / 2

    def _wake(self, subjects: Sequence[Subject]) -> None:
        for subject in subjects:
            for changed in self._waiting.get(subject, ()):
                _resolve(changed)


def _subjects_of(work: Work) -> list[Subject]:
    if work.agent or not work.workflows:
        return [(work.namespace, work.agent)]
    return [(work.namespace, work.prefix, workflow) for workflow in dict.fromkeys(work.workflows)]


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
