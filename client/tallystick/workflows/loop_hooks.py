"""Watches the tasks and threads that async workflows start, which asyncio reports to nobody.

It wraps two public methods of the event loop, so the program keeps its own task factory and its own executors. Calls
from outside a workflow pass through unchanged.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from functools import partial
from typing import Any, Final, cast
from weakref import WeakSet

from tallystick._connection.calls import REFUSE_WRITE, SANDBOX, Sandbox
from tallystick._inspection.stacks import is_from_signal_handler
from tallystick._util.context_variables import setting
from tallystick.runs.call_identity.lanes import InLane
from tallystick.runs.current import CURRENT
from tallystick.runs.races.contestants import contestants_around
from tallystick.runs.threads import AwaitedThread

_hooked: Final[WeakSet[asyncio.AbstractEventLoop]] = WeakSet()


def start_workflow(loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
    """Start the task of a workflow's function, and watch what that starts."""
    if loop not in _hooked:
        _hook(loop)
    return loop.create_task(_MainTask(coroutine))


def _hook(loop: asyncio.AbstractEventLoop) -> None:
    plain_task, plain_job = loop.create_task, loop.run_in_executor

    def create_task(coro: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        scope = CURRENT.get() or (options.get("context") or {}).get(CURRENT.variable)
        if scope is None or type(coro) is _MainTask or not (scope.run.workflow and asyncio.iscoroutine(coro)):
            return plain_task(coro, **options)
        scope.failures.task_begins(sys.exception())
        task = plain_task(_WithoutExit(coro), **options)
        if scope.run.loop is loop:
            scope.run.tasks.add(task)
            if contestants_around(scope):
                scope.run.tasks_in_races.add(task)
        return task

    def run_in_executor(executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        if (caller := CURRENT.get()) is not None:
            caller.failures.task_begins(sys.exception())
        is_thread = isinstance(executor, ThreadPoolExecutor | None)
        if is_thread and (refuse := REFUSE_WRITE.get()):
            func = partial(_confined, refuse, SANDBOX.get(), func)
        if not (caller and caller.run.workflow and is_thread):
            return start_job(executor, func, *args)
        thread = AwaitedThread()
        future = start_job(executor, thread.run, func, *args)
        future.add_done_callback(thread.wait_has_ended)
        return future

    def start_job(executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        # The job belongs to the step that the code has entered, and not to a graph's task inside that step.
        if (scope := CURRENT.variable.get()) is None or not (scope.inside and scope.run.workflow):
            return plain_job(executor, func, *args)
        job = _Job(executor)
        future = plain_job(None, job.run, func, *args) if executor is None else plain_job(cast("Any", job), func, *args)
        future.add_done_callback(lambda _: job.work.cancel())  # That ends it only if it has not begun.
        cast("Any", scope.run.execution).cancellation.add_job(scope.inside, job.work)
        return future

    vars(loop).update(create_task=create_task, run_in_executor=run_in_executor)
    _hooked.add(loop)


def _confined(refuse: object, sandbox: Sandbox | None, function: Callable[..., object], *args: object) -> object:
    """Keep a job of a trial or a check from writing, although an executor copies no context."""
    with setting(REFUSE_WRITE, refuse), setting(SANDBOX, sandbox):
        return function(*args)


class _Job:
    """One call of `run_in_executor`. A cancel ends asyncio's future at once, but `work` ends with the function."""

    def __init__(self, executor: Executor) -> None:
        self.work: Future[Any] = Future()
        self._executor = executor

    def submit(self, *call: Any) -> Future[Any]:
        """Stand in for the program's executor. If that has processes, it could not pickle `run`."""
        self.work = self._executor.submit(*call)
        return self.work

    def run(self, function: Callable[..., object], *args: object) -> object:
        if not self.work.set_running_or_notify_cancel():
            return None
        try:
            return function(*args)
        finally:
            self.work.set_result(None)


class _WithoutExit(InLane):
    """Lets `sys.exit` fail a task, and not end the loop."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        super().__init__(coroutine)
        self._pid = os.getpid()

    def _ends_with(self, error: BaseException) -> None:
        if not isinstance(error, (SystemExit, KeyboardInterrupt)):
            return
        if os.getpid() != self._pid or is_from_signal_handler(error):
            return
        if isinstance(error, SystemExit):
            raise RuntimeError("a task of the workflow called sys.exit") from error  # noqa: TRY004 - no wrong type
        if not _has_default_interrupt():
            raise RuntimeError("the code of the workflow raised KeyboardInterrupt") from error


class _MainTask(_WithoutExit):
    """The workflow's function. Its run knows that task already."""


def _has_default_interrupt() -> bool:
    """Return whether Python's own handler can interrupt this thread. Its error looks like one that code has raised."""
    handlers = map(signal.getsignal, signal.valid_signals())
    return threading.current_thread() is threading.main_thread() and signal.default_int_handler in handlers
