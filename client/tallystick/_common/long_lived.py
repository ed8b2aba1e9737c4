"""Tasks that must run for as long as their owner does. The node uses them too."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from types import TracebackType
from typing import Final, Self

from tallystick._warnings import WarningCode, with_code

_RESTART_AFTER_S: Final = 0.5

log = logging.getLogger(__name__)

_Work = Callable[[], Awaitable[object]]


class StrayCancelError(RuntimeError):
    """A task that cannot be restarted was cancelled, and not by its owner."""


class LongLivedTasks:
    """A `TaskGroup` whose tasks cannot vanish. They run within its block, and the end of the block cancels them.

    A plain group ignores a task that ends with a stray `CancelledError`, as gRPC raises for a call that was cancelled
    locally. Here such a task is restarted with a warning, or fails with `StrayCancelError`. As in a plain group, a task
    may return when its work is done, and an exception ends the block with an `ExceptionGroup`.
    """

    def __init__(self) -> None:
        self._group = asyncio.TaskGroup()
        self._owner: asyncio.Task[object] | None = None
        self._wanted: dict[str, tuple[_Work, bool]] = {}
        self._current: dict[str, asyncio.Task[None]] = {}
        self._unfinished: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Self:
        self._group = await asyncio.TaskGroup().__aenter__()
        self._owner = asyncio.current_task()
        for name in self._wanted:
            self._create(name)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._owner, tasks, self._current = None, self._current.values(), {}
        if error is None:  # Otherwise the group cancels them, and a second cancel would interrupt their clean-up.
            for task in tasks:
                task.cancel()
        await self._group.__aexit__(kind, error, trace)

    async def run(self) -> None:
        """Stay in the block until cancelled."""
        async with self:
            await asyncio.get_running_loop().create_future()

    def start(self, name: str, work: _Work, *, restarts: bool = False) -> None:
        """Run `work` once the block has begun. An earlier task of this name is cancelled, and has ended by then.

        Args:
            restarts: whether `work` can safely be called again after it was cancelled at any point.
        """
        self.cancel(name)
        self._wanted[name] = work, restarts
        if self._is_running:
            self._create(name)

    def cancel(self, name: str) -> None:
        """End the task of this name, if there is one."""
        self._wanted.pop(name, None)
        if (task := self._current.pop(name, None)) is not None:
            task.cancel()

    async def wait(self, name: str) -> None:
        """Wait for the end of a task that was asked to return."""
        await asyncio.wait([self._current[name]])

    @property
    def _is_running(self) -> bool:
        # A loop that closes cancels the owner together with its tasks, and so does the group when a task fails.
        return self._owner is not None and not self._owner.cancelling()

    def _create(self, name: str, pause_s: float = 0) -> None:
        earlier = [each for each in self._unfinished if each.get_name() == name]
        task = self._current[name] = self._group.create_task(_run(self._wanted[name][0], earlier, pause_s), name=name)
        self._unfinished.add(task)
        task.add_done_callback(self._unfinished.remove)
        task.add_done_callback(partial(self._on_end, name))

    def _on_end(self, name: str, task: asyncio.Task[None]) -> None:
        if self._current.get(name) is not task or not (task.cancelled() or task.cancelling()):
            return
        _, restarts = self._wanted[name]
        if not self._is_running:  # The block is about to end, unless a timeout within it has cancelled the owner.
            task.get_loop().call_later(_RESTART_AFTER_S, self._on_end, name, task)
        elif restarts:
            # The node runs this too, and each line of its log needs an `event`.
            extra = {"event": "task_restarted", "code": WarningCode.TASK_RESTARTED.name}
            text = with_code("task %r was cancelled unexpectedly; restarting it", WarningCode.TASK_RESTARTED)
            log.warning(text, name, extra=extra)
            self._create(name, _RESTART_AFTER_S)
        else:
            self._group.create_task(_fail(name))


async def _run(work: _Work, earlier: list[asyncio.Task[None]], pause_s: float) -> None:
    if earlier:
        await asyncio.wait(earlier)
    if pause_s:
        await asyncio.sleep(pause_s)
    await work()


async def _fail(name: str) -> None:
    raise StrayCancelError(f"task {name!r} was cancelled unexpectedly; start the process again")
