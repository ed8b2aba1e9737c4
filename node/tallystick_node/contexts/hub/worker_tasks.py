"""Queues tasks for the document worker after changes of the replicated registry: create, replace or delete documents.

- The tasks of a document run one after another, and before any other request for it (`wait_idle`).
- A task that fails because the worker is down is repeated. All tasks are idempotent.
- The table is limited. Above the limit, and after a start, `needs_full_scan` is set: then all documents of the registry
  are compared with those of the worker (`ContextReconciler`).
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from typing import Final, Protocol

from tallystick.errors import TallystickError, Unavailable, Undecided
from tallystick_node.access.active_rules import without_recheck

log = logging.getLogger(__name__)

TASK_DOCUMENTS: Final = 10_000
"""Maximum number of documents with pending tasks."""
RETRY_S: Final = 0.2
"""Wait before a failed task is repeated."""


class WorkerTask(Protocol):
    """Idempotent task for the document worker."""

    async def __call__(self) -> None:
        """Run the task. Raises Unavailable or Undecided if it must be repeated; other errors drop it."""
        ...


class WorkerTasks:
    """Pending tasks by document."""

    def __init__(self) -> None:
        self._tasks: dict[bytes, deque[WorkerTask]] = {}
        self._running: dict[bytes, asyncio.Task[None]] = {}
        self.needs_full_scan = True

    def __len__(self) -> int:
        return len(self._tasks)

    def add(self, guid: bytes, task: WorkerTask, *, instead: bool = False) -> None:
        """Append a task of a document; with `instead`, replace its running and pending tasks."""
        if instead and (doing := self._running.pop(guid, None)) is not None:
            doing.cancel()
            self._tasks.pop(guid, None)
        worker_tasks = self._tasks.get(guid)
        if worker_tasks is not None:
            worker_tasks.append(task)
        elif len(self._tasks) >= TASK_DOCUMENTS:
            self.needs_full_scan = True
        else:
            worker_tasks = self._tasks[guid] = deque([task])
            self._running[guid] = asyncio.get_running_loop().create_task(
                self._run_tasks(guid, worker_tasks), name="chore", context=without_recheck()
            )

    async def wait_idle(self, guid: bytes) -> None:
        """Wait until a document has no pending tasks. The caller sets a timeout."""
        while (doing := self._running.get(guid)) is not None:
            await asyncio.wait((doing,))

    def is_idle(self, guid: bytes) -> bool:
        """Whether a document has no pending tasks."""
        return guid not in self._running

    async def close(self) -> None:
        """Cancel all tasks. The scan after the next start finds them again."""
        doing = list(self._running.values())
        for task in doing:
            task.cancel()
        await asyncio.gather(*doing, return_exceptions=True)

    async def _run_tasks(self, guid: bytes, worker_tasks: deque[WorkerTask]) -> None:
        try:
            while worker_tasks:
                await _retry_until_done(guid, worker_tasks[0])
                worker_tasks.popleft()
        finally:
            if self._tasks.get(guid) is worker_tasks:  # else `add` replaced the queue
                del self._tasks[guid], self._running[guid]


async def _retry_until_done(guid: bytes, task: WorkerTask) -> None:
    while True:
        try:
            await task()
        except (Unavailable, Undecided):
            await asyncio.sleep(RETRY_S)
        except TallystickError as error:
            why = {"event": "chore_refused", "guid": guid.hex(), "why": str(error)}
            log.warning("document worker rejected a committed change", extra=why)
            return
        else:
            return
