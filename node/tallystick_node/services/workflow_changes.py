"""Passes changes of runs on to the streams and the other runs that wait for them."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final, TypeAlias

from tallystick._model.names import PAUSES
from tallystick.errors import Reason, TallystickError, Unavailable
from tallystick_node.core.leases import LeaseEvent
from tallystick_node.core.state_machine import Event
from tallystick_node.core.workflows.records import Work, WorkflowEvent
from tallystick_node.core.workflows.runs import PassOnChanges, RunsResult
from tallystick_node.host import periodic
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.storage.errors import StorageError
from tallystick_node.storage.state.workflows import SqlWorkflowTables

log = logging.getLogger(__name__)

PROGRESS_S: Final = 5.0
"""A stream about workflows sends a message after this time at the latest, so that its client notices a lost node."""

_WOKEN_AT_ONCE: Final = 32
"""Streams that wake in one pass of the event loop, so that thousands of them delay no heartbeat or call."""
_WORKERS_TOLD_FIRST: Final = 4
_TELL_MORE_S: Final = 0.02
"""While a run stays queued, twice as many workers learn of it after each such pause."""
_TELL_ALL_S: Final = 0.5
"""All workers learn of a change within this time, since those of a folder watch each other's processes."""
_SUBMIT_TIMEOUT_S: Final = 5.0
_PASS_ON_AGAIN_S: Final = 0.5
_EXPIRED: Final = "its lease has expired, so the worker was killed, frozen or cut off"
_RELEASED: Final = "its lease was released, because the worker has died or given it up; see the logs of the workers"

Subject: TypeAlias = tuple[str, str] | tuple[str, str, str]
"""A namespace and an agent or the lease of a pause. For a worker: a namespace, a prefix of agents and a workflow."""


class WorkflowChanges:
    """Lets streams wait until the runs, inbox or schedules of an agent have changed. It listens to the applier."""

    def __init__(self, tables: SqlWorkflowTables) -> None:
        self._tables = tables
        self._waiting: dict[Subject, dict[asyncio.Future[None], None]] = {}
        self._is_closed = False
        self._telling_more, self._telling_all = set[Subject](), set[Subject]()
        self._to_wake = deque[asyncio.Future[None]]()
        self._contact_check: asyncio.TimerHandle | None = None
        self.is_cut_off: Callable[[], bool] = lambda: False
        """Returns whether clients had better follow another node, since this one has no leader."""
        self.pause_changes = 0
        """Rises whenever a pause may have begun or ended."""
        self.tables_exist: Final = asyncio.Event()
        self.has_pending: Final = asyncio.Event()
        self.on_events(())

    def on_events(self, events: Sequence[Event]) -> None:
        # Runs that are no workflows have pauses too, so the tables need not exist.
        pauses = [each.target[:2] for each in events if type(each) is LeaseEvent and each.target[1].startswith(PAUSES)]
        if pauses or not events:
            self.pause_changes += 1
            self._wake([*pauses, *((namespace, PAUSES) for namespace, _ in pauses)] if events else list(self._waiting))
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
            for (namespace, agent, _), news in changed.items():
                self._wake([(namespace, agent)])
                for workflow, is_for_all in sorted(news):
                    for end in range(len(agent) + 1):
                        if waiting := self._waiting.get(workers := (namespace, agent[:end], workflow)):
                            self._tell(workers, len(waiting) if is_for_all else _WORKERS_TOLD_FIRST)

    def wake(self, subject: Subject) -> None:
        """End the waits for a subject whose changes the caller follows."""
        self._wake([subject])

    def close(self) -> None:
        """End all streams."""
        self._is_closed = True
        self._wake(list(self._waiting))

    async def wait(
        self, subject: Subject | list[Subject], due_in_s: float | None = None, *, is_silent: bool = False
    ) -> bool:
        """Wait for a change, until something is due, or for `PROGRESS_S`. Return True in the last case.

        Args:
            is_silent: `PROGRESS_S` counts only while the node is cut off, so that an idle stream costs nothing.

        Raises:
            Unavailable: `STOPPING`, the node stops.
        """
        loop, began_s = asyncio.get_running_loop(), asyncio.get_running_loop().time()
        changed: asyncio.Future[None] = loop.create_future()
        subjects = subject if isinstance(subject, list) else [subject]
        places = {each: self._waiting.setdefault(each, {}) for each in subjects}
        for waiting in places.values():
            waiting[changed] = None
        timers = []
        if self._is_closed or not is_silent:
            timers.append(loop.call_later(0 if self._is_closed else PROGRESS_S, periodic.Tick(_resolve), changed))
        elif self._contact_check is None:
            self._contact_check = loop.call_later(PROGRESS_S, periodic.Tick(self._check_contact))
        if due_in_s is not None:
            timers.append(loop.call_later(due_in_s, lambda: _resolve(changed)))
        try:
            await changed
        finally:
            for timer in timers:
                timer.cancel()
            for each, waiting in places.items():
                del waiting[changed]
                if not waiting and self._waiting.get(each) is waiting:
                    del self._waiting[each]
        if self._is_closed:
            raise Unavailable("this node is stopping", reason=Reason.STOPPING)
        return loop.time() - began_s >= PROGRESS_S / 2

    def _check_contact(self) -> None:
        self._contact_check = None
        if self._waiting:
            self._contact_check = asyncio.get_running_loop().call_later(PROGRESS_S, periodic.Tick(self._check_contact))
            if self.is_cut_off():
                self._wake(list(self._waiting))

    def _tell(self, workers: tuple[str, str, str], count: int) -> None:
        """Wake the workers that have waited longest. If all were woken for each run, all would try to claim it."""
        waiting, loop = self._waiting.get(workers, {}), asyncio.get_running_loop()
        if len(waiting) <= count:
            self._wake([workers])
            return
        for changed in islice(waiting, count):
            _resolve(changed)
        if workers not in self._telling_more:
            self._telling_more.add(workers)
            loop.call_later(_TELL_MORE_S, self._tell_more, workers, 2 * count)
        if workers not in self._telling_all:
            self._telling_all.add(workers)
            loop.call_later(_TELL_ALL_S, self._tell_all, workers)

    def _tell_more(self, workers: tuple[str, str, str], count: int) -> None:
        self._telling_more.remove(workers)
        namespace, prefix, workflow = workers
        with suppress(StorageError, OSError):  # The streams read the same rows soon, and then stop the node.
            if not self._is_closed and self._tables.has_queued(Work(namespace, [workflow], prefix, "")):
                self._tell(workers, count)

    def _tell_all(self, workers: Subject) -> None:
        self._telling_all.remove(workers)
        self._wake([workers])

    def _wake(self, subjects: Sequence[Subject]) -> None:
        is_waking = bool(self._to_wake)
        for subject in subjects:
            self._to_wake.extend(self._waiting.pop(subject, ()))
        if not is_waking:
            self._wake_some()

    def _wake_some(self) -> None:
        for _ in range(min(len(self._to_wake), _WOKEN_AT_ONCE)):
            _resolve(self._to_wake.popleft())
        if self._to_wake:
            asyncio.get_running_loop().call_soon(self._wake_some)


def own_subject(work: Work, holder: str) -> Subject:
    """Return the subject for which only one worker waits."""
    return "", work.namespace, holder


def subjects_of(work: Work, holder: str) -> list[Subject]:
    """Return all that a worker waits for."""
    subjects: list[Subject] = [own_subject(work, holder), (work.namespace, PAUSES)]
    if work.agent or not work.workflows:
        return [*subjects, (work.namespace, work.agent)]
    return [*subjects, *[(work.namespace, work.prefix, workflow) for workflow in dict.fromkeys(work.workflows)]]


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
