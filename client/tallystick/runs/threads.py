"""Keep threads within their run, and notice steps that are called in threads or processes that have left it."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from typing import Final, ParamSpec, TypeVar

from tallystick._inspection.stacks import callers
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.scope import CURRENT

P = ParamSpec("P")
ResultT = TypeVar("ResultT")

_REMEDY: Final = "Use `agent.executor()` as the pool, or `asyncio.to_thread` in async code"

_open_runs: Final[dict[object, frozenset[threading.Thread]]] = {}
"""For each run that is open in this process, the threads that existed when it began."""


class _PoolTask:
    """Identifies one call of `RunExecutor.submit`."""


POOL_TASK: Final[ContextVar[_PoolTask | None]] = ContextVar("tallystick_pool_task", default=None)
"""The task of a pool that the running code belongs to."""


class RunExecutor(ThreadPoolExecutor):
    """A pool of threads whose tasks belong to the code that submitted them. `Agent.executor` returns it."""

    def submit(self, fn: Callable[P, ResultT], /, *args: P.args, **kwargs: P.kwargs) -> Future[ResultT]:
        """Call a function in the pool, within the caller's run and step."""
        context, task, scope = copy_context(), _PoolTask(), CURRENT.get()
        threads = {} if scope is None or scope.inside else scope.run.threads
        context.run(POOL_TASK.set, task)

        def call() -> ResultT:
            threads[task] = threading.get_ident()
            return context.run(fn, *args, **kwargs)

        threads[task] = 0
        try:
            future = super().submit(call)
        except RuntimeError:  # The pool is shut down.
            del threads[task]
            raise
        future.add_done_callback(lambda _: threads.pop(task))
        return future


@contextmanager
def watching_threads() -> Iterator[None]:
    """Count a run as open within the block."""
    run = object()
    _open_runs[run] = frozenset(threading.enumerate())
    try:
        yield
    finally:
        del _open_runs[run]


def check_outside_run(label: str) -> None:
    """Check the call of a step that needs a run, since it has `once_per` or `state`, and is called outside of any.

    Raises:
        RuntimeError: this is a thread of a pool that a run has probably started.
    """
    problem = f"step {label} is called outside any run, where nothing is stored and it can happen twice"
    if runs := list(_open_runs.values()):
        is_new = any(threading.current_thread() not in threads for threads in runs)
        is_in_pool = any(module == "concurrent.futures.thread" for module, _ in callers(0))
        if is_new and is_in_pool:
            raise RuntimeError(f"{problem}: this pool's threads are not part of the run. {_REMEDY}")
        if is_new or is_in_pool:
            warn_once(f"{problem}: this thread is not part of a run. {_REMEDY}")
    elif (processes := sys.modules.get("multiprocessing")) is not None and processes.parent_process() is not None:
        warn_once(f"{problem}: a run does not reach into other processes. Start the process from within a step")
