"""Keep threads within their run."""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import partial
from types import TracebackType
from typing import Any, Final, cast
from weakref import WeakSet

from tallystick._util.caller_thread import running_loop
from tallystick.causality.read_tracker import caller_thread
from tallystick.runs.call_identity.lanes import LANE, Lane
from tallystick.runs.scope import CURRENT

_BLOCKS_LOOP: Final = (
    "async code waits for a pool whose tasks call steps, which would block the event loop that they need. Await each "
    "task inside the block, with `await asyncio.wrap_future(pool.submit(...))`, or use `asyncio.to_thread`"
)
_LOOK_AGAIN_S: Final = 0.001

HAS_LIMITED_STEPS: Final = threading.Event()
"""Set once the program has declared a limited step. Its runs then need `spare_threads.py` from their start."""


class AwaitedThread:
    """A function that async code has given to a thread. It is abandoned once a cancel has ended the wait for it."""

    _running: Final = threading.local()
    is_abandoned = is_running = False

    @classmethod
    def current(cls) -> AwaitedThread | None:
        """Return the one that this thread is running."""
        return getattr(cls._running, "value", None)

    def run[ResultT](self, function: Callable[..., ResultT], *args: object) -> ResultT:
        """Call the function. No context variable would reach it, since `asyncio.to_thread` has copied the context."""
        self._running.value, self.is_running = self, True
        try:
            return function(*args)
        finally:
            self._running.value, self.is_running = None, False

    def wait_has_ended(self, future: asyncio.Future[Any]) -> None:
        """Take the end of the future that the async code awaits."""
        self.is_abandoned = future.cancelled()


class PoolTask:
    """Identifies one call of `RunExecutor.submit`, or another thread on which an async workflow calls steps."""

    def __init__(self) -> None:
        self.thread = AwaitedThread()


POOL_TASK: Final[ContextVar[PoolTask | None]] = ContextVar("tallystick_pool_task", default=None)
"""The task of a pool that the running code belongs to."""


class ThreadCancels:
    """Says which threads of a run still have to get its cancel. None stands for the run's own function.

    Each task of a pool that was in use before the cancel gets it once, unless it was submitted as cleanup. If a task
    ends with the cancel, the code that has submitted it gets the cancel too.

    Attributes:
        error: the class of the cancel, once any code has got it.
        on_passed: called on any thread when a task has ended with the cancel.
    """

    def __init__(self) -> None:
        self.error: type[BaseException] | None = None
        self.on_passed: Callable[[], object] = lambda: None
        self._earlier: WeakSet[object] = WeakSet()
        self._passed_to: set[PoolTask | None] = set()
        self._taken: set[PoolTask | None] = set()

    def new_task(self, pool: object = None) -> PoolTask:
        """Return a task that the calling code starts."""
        task, parent = PoolTask(), POOL_TASK.get()
        if self.error is None:
            self._earlier.update(filter(None, (task, pool)))
        elif self.is_due(parent) or (pool in self._earlier and parent not in self._taken):
            self._earlier.add(task)
        return task

    def is_due(self, task: PoolTask | None) -> bool:
        """Return whether a task of a cancelled run gets the cancel at its next call."""
        return task not in self._taken and (task in self._earlier or task in self._passed_to)

    def has_reached(self, task: PoolTask | None) -> bool:
        """Return whether a task has got the run's cancel, or will get it."""
        return self.error is not None and (task in self._taken or self.is_due(task))

    def take(self, task: PoolTask | None, error: type[BaseException]) -> None:
        """Record that a task gets the cancel."""
        self.error = error
        self._taken.add(task)

    def run[ResultT](self, parent: PoolTask | None, function: Callable[[], ResultT]) -> ResultT:
        """Call the function of a task. Its cancel must not get lost in a future that nobody looks at."""
        try:
            return function()
        except BaseException as error:
            if type(error) is self.error:
                self._passed_to.add(parent)
                self.on_passed()
            raise

    def result[ResultT](self, result: Callable[..., ResultT], timeout: float | None = None) -> ResultT:
        """Return the result of a future. Code that gets the cancel here doesn't get it again in its cleanup."""
        try:
            return result(timeout)
        except BaseException as error:
            if type(error) is self.error:
                self._taken.add(POOL_TASK.get())
            raise

    def raise_if_passed(self) -> None:
        """Raise the cancel if a task of the calling code has ended with it, and that code hasn't got it yet."""
        if self.error and (task := POOL_TASK.get()) in self._passed_to and self.is_due(task):
            self._taken.add(task)
            raise self.error


class RunExecutor(ThreadPoolExecutor):
    """A pool of threads whose tasks belong to the code that submitted them. `Agent.executor` returns it."""

    def __init__(self, max_workers: int | None = None) -> None:
        super().__init__(max_workers)
        self._unfinished: set[PoolTask] = set()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None and _would_block_steps(self._unfinished):
            self.shutdown(wait=False, cancel_futures=True)  # The error stays, and a failing run waits for the steps.
            return
        self.shutdown()
        if error is None and (scope := CURRENT.get()) is not None:
            scope.run.cancels.raise_if_passed()

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Take no further tasks. A workflow that waits here is suspended if the tasks only wait."""
        scope, thread = CURRENT.get(), threading.get_ident()
        if wait and _would_block_steps(self._unfinished):
            super().shutdown(wait=False, cancel_futures=True)
            raise RuntimeError(_BLOCKS_LOOP)
        if not wait or scope is None or running_loop():
            super().shutdown(wait, cancel_futures=cancel_futures)
            return
        scope.run.awaited_tasks[thread] = self._unfinished
        try:
            super().shutdown(cancel_futures=cancel_futures)
        finally:
            del scope.run.awaited_tasks[thread]
        if scope.inside or not scope.run.workflow:
            return
        if not scope.run.has_ended:  # The code behind the wait must not take suspended tasks for finished ones.
            cast("Any", scope.run.execution).suspension.raise_if_over()
        if sys.exception() is None:
            scope.run.cancels.raise_if_passed()

    def submit[**P, ResultT](self, fn: Callable[P, ResultT], /, *args: P.args, **kwargs: P.kwargs) -> Future[ResultT]:
        """Call a function in the pool, within the caller's run and step."""
        context, parent, scope = copy_context(), POOL_TASK.get(), CURRENT.get()
        cancels = ThreadCancels() if scope is None else scope.run.cancels
        task = cancels.new_task(self)
        threads = {} if scope is None else scope.threads
        context.run(POOL_TASK.set, task)
        context.run(LANE.set, lane := Lane(is_thread=True))
        if scope is not None:
            scope.failures.task_begins(sys.exception())

        def call() -> ResultT:
            threads[task] = threading.get_ident()
            try:
                return task.thread.run(lambda: context.run(cancels.run, parent, partial(fn, *args, **kwargs)))
            finally:
                lane.end()  # A callback of the future could come after the code that waits for it.

        def forget(_: object = None) -> None:
            self._unfinished.remove(task)
            del threads[task]

        self._unfinished.add(task)
        threads[task] = 0
        try:
            future = super().submit(call)
        except RuntimeError:  # The pool is shut down.
            forget()
            raise
        future.add_done_callback(forget)
        if scope is not None:  # A pool offers no way to choose the class of its futures.
            result = partial(cancels.result, future.result) if scope.run.workflow else future.result
            vars(future)["result"] = partial(self._result, task, future.done, result)
            if running_loop():  # asyncio passes a cancel on to this future.
                vars(future)["cancel"] = partial(_abandon, task, future.cancel)
            if scope.run.workflow and scope.inside:
                add_job = cast("Any", scope.run.execution).cancellation.add_job
                with suppress(RuntimeError):  # The client has been closed.
                    scope.run.loop.call_soon_threadsafe(add_job, scope.inside, future)
        return future

    def _result[ResultT](
        self, task: PoolTask, is_done: Callable[[], bool], result: Callable[..., ResultT], timeout: float | None = None
    ) -> ResultT:
        if timeout is None and not is_done() and _would_block_steps(self._unfinished, task):
            raise RuntimeError(_BLOCKS_LOOP)
        return result(timeout)


def _abandon(task: PoolTask, cancel: Callable[[], bool]) -> bool:
    if running_loop() and not asyncio.current_task():  # asyncio does this in a callback, and a program in a task.
        task.thread.is_abandoned = True
    return cancel()


def _would_block_steps(unfinished: set[PoolTask], awaited: PoolTask | None = None) -> bool:
    """On a run's event loop, wait for one task of a pool or for all. Return True as soon as one calls a step."""
    scope = CURRENT.get()
    if scope is None or running_loop() is not scope.run.loop:
        return False
    while awaited in unfinished if awaited else unfinished:
        if not unfinished.isdisjoint(scope.run.tasks_in_steps.copy()):
            return True
        time.sleep(_LOOK_AGAIN_S)
    return False


def end_of(job: Future[object]) -> asyncio.Future[object]:
    """Return a future for `asyncio.wait` that ends with a thread's job, and doesn't log that job's error."""
    ended = asyncio.wrap_future(job)
    ended.add_done_callback(lambda _: ended.cancelled() or ended.exception())
    return ended


def calling_task() -> object:
    """Return the function in a pool, the thread or the task whose code makes the present call."""
    return POOL_TASK.get() or caller_thread.get() or asyncio.current_task()
