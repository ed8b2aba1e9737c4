"""What the tasks and threads of a workflow do between their calls, and how its function is run.

A run is suspended only while none of them is at work. They don't say so themselves, so this module looks at their
stacks. It knows the timers and threads of asyncio, and doesn't see a task that waits for a socket outside a step.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import gc
import sys
import threading
import types
from collections.abc import Callable, Coroutine, Generator, Iterator
from typing import Any, Final
from weakref import WeakSet

from tallystick.runs.run import Run
from tallystick.runs.scope import CURRENT
from tallystick.workflows.values import Suspended

_WORKING: Final = frozenset({asyncio.sleep.__code__, asyncio.to_thread.__code__})
_TIMED: Final = frozenset({asyncio.wait.__code__, asyncio.wait_for.__code__})
_BLOCKED_IN: Final = frozenset({"threading", "tallystick._blocking.caller_thread"})
"""A thread whose innermost frame is in one of these modules waits for another thread, or for a call."""


class Code:
    """The running function of a workflow, with the tasks and threads that it has started.

    Attributes:
        callers: the tasks that have made a call outside steps.
    """

    def __init__(self, run: Run) -> None:
        self.callers: Final[WeakSet[asyncio.Task[Any]]] = WeakSet()
        self._run = run
        self._coroutine: Coroutine[Any, Any, object] | None = None
        self._task: asyncio.Task[object] | None = None

    def start_task(
        self, function: Callable[[], Coroutine[Any, Any, object]], is_over: Callable[[], bool]
    ) -> asyncio.Future[object]:
        """Run a coroutine function as a task."""

        async def awaited() -> object:
            try:
                self._coroutine = function()
                return await _unwinding(self._coroutine, is_over)
            except SystemExit as error:  # It would end the event loop, with all other runs.
                raise RuntimeError("the workflow called sys.exit") from error

        self._task = asyncio.create_task(awaited())
        return self._task

    def start_thread(self, function: Callable[[], object]) -> asyncio.Future[object]:
        """Call a plain function on a thread of its own, which doesn't keep the program from ending."""
        future: concurrent.futures.Future[object] = concurrent.futures.Future()

        def call() -> None:
            self._run.threads[self] = threading.get_ident()
            try:
                future.set_result(function())
            except SystemExit:
                future.set_exception(RuntimeError("the workflow called sys.exit"))
            except BaseException as error:  # noqa: BLE001 - the execution gets it
                future.set_exception(error)
            finally:
                del self._run.threads[self]

        future.set_running_or_notify_cancel()
        context = contextvars.copy_context()
        threading.Thread(target=context.run, args=(call,), name="tallystick-run", daemon=True).start()
        return asyncio.wrap_future(future)

    def is_at_work(self) -> bool:
        """Return whether a task or thread is between two calls, and will continue by itself."""
        frames = sys._current_frames() if self._run.threads else {}  # noqa: SLF001 - documented, despite its name
        innermost = (frames.get(ident) for ident in list(self._run.threads.values()))
        if any(frame is not None and frame.f_globals.get("__name__") not in _BLOCKED_IN for frame in innermost):
            return True
        return bool(self.tasks_at_work())

    def tasks_at_work(self) -> list[asyncio.Task[Any]]:
        """Return the tasks that are in `asyncio.sleep` or `asyncio.to_thread`, outside steps."""
        return [task for task in self._tasks() if any(each.cr_code in _WORKING for each in self._coroutines(task))]

    def has_time_limit(self) -> bool:
        """Return whether a task waits under a time limit of asyncio, which would not outlast a suspension."""
        return any(_has_time_limit(each) for task in self._tasks() for each in self._coroutines(task))

    def _tasks(self) -> Iterator[asyncio.Task[Any]]:
        for task in () if self._task is None else asyncio.all_tasks(self._run.loop):
            scope = None if (context := _context_of(task)) is None else context.get(CURRENT)
            # A task that is in a call has no scope meanwhile, and its own frames may still have a time limit.
            if task in self.callers or (scope is not None and scope.run is self._run and not scope.inside):
                yield task

    def _coroutines(self, task: asyncio.Task[Any]) -> Iterator[types.CoroutineType[Any, Any, Any]]:
        """Yield the coroutines of a waiting task from the outside in, until it enters this package."""
        coroutine: object = self._coroutine if task is self._task else task.get_coro()
        while isinstance(coroutine, types.CoroutineType) and (frame := coroutine.cr_frame) is not None:
            if str(frame.f_globals.get("__name__")).startswith("tallystick."):
                return
            yield coroutine
            coroutine = coroutine.cr_await


def _has_time_limit(coroutine: types.CoroutineType[Any, Any, Any]) -> bool:
    if coroutine.cr_code in _TIMED and coroutine.cr_frame is not None:
        return coroutine.cr_frame.f_locals.get("timeout") is not None
    # Inside `async with asyncio.timeout(...)`, the coroutine refers to that object or to its `__aexit__`.
    held = (each.__self__ if type(each) is types.MethodType else each for each in gc.get_referents(coroutine))
    return any(type(each) is asyncio.Timeout and each.when() is not None and "[active]" in repr(each) for each in held)


def _context_of(task: Any) -> contextvars.Context | None:
    """Return the context of a task that waits. Python 3.11 has it only beside the callback that wakes the task."""
    if sys.version_info >= (3, 12):
        return task.get_context()
    callbacks = getattr(getattr(task, "_fut_waiter", None), "_callbacks", None) or ()
    return next((context for wake, context in callbacks if getattr(wake, "__self__", None) is task), None)


@types.coroutine
def _unwinding(coroutine: Coroutine[Any, Any, object], is_over: Callable[[], bool]) -> Generator[Any, None, object]:
    """Await a coroutine. Its `gather(..., return_exceptions=True)` raises `Suspended`, and doesn't return it."""
    thrown: BaseException | None = None
    while True:
        try:
            awaited = coroutine.send(None) if thrown is None else coroutine.throw(thrown)
        except StopIteration as stop:
            return stop.value
        try:
            yield awaited
        except BaseException as error:  # noqa: BLE001 - the coroutine gets it
            thrown = error
        else:
            thrown = Suspended() if is_over() and _has_gathered_suspended(awaited) else None


def _has_gathered_suspended(awaited: object) -> bool:
    results = awaited.result() if isinstance(awaited, asyncio.Future) else None
    return isinstance(results, list) and any(isinstance(each, Suspended) for each in results)
