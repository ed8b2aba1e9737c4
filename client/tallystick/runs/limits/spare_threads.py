"""Keeps waiting threads from blocking the default pool of an event loop, which the work that they wait for may need."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar, copy_context
from typing import Any, Final
from weakref import WeakSet, WeakValueDictionary

from tallystick.runs.current import CURRENT
from tallystick.runs.limits.limit_block import AROUND
from tallystick.runs.threads import end_of

MODEL_JOBS: Final[ContextVar[set[Future[object]] | None]] = ContextVar("tallystick_model_jobs", default=None)
"""The `jobs` of the permit for the last model call of a graph. Its code has no scope, so `AROUND` lacks that permit."""

_STEP_JOBS: Final[ContextVar[tuple[set[Future[object]], ...]]] = ContextVar("tallystick_step_jobs", default=())

REPLACED_THREADS: Final = 256
"""At most this many threads of a worker stand in for those of tools and graph nodes that wait, or of ended steps."""

_TAKEN: Final = object()
_of_loop: Final[WeakValueDictionary[int, SpareThreads]] = WeakValueDictionary()


def spare_threads(loop: asyncio.AbstractEventLoop) -> SpareThreads:
    """Return the spare threads of a loop. The first call wraps its `run_in_executor`."""
    return _of_loop.get(id(loop)) or _of_loop.setdefault(id(loop), SpareThreads(loop))


@contextmanager
def collecting_jobs(jobs: set[Future[object]]) -> Iterator[None]:
    """Keep in `jobs` what threads of the default pool are doing for the code in the block."""
    spare_threads(asyncio.get_running_loop())
    _STEP_JOBS.set((*(outer := _STEP_JOBS.get()), jobs))
    try:
        yield
    finally:
        _STEP_JOBS.set(outer)


class SpareThreads:
    """While a thread waits for a permit, each run and each holder has one more thread for its queued jobs."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.holding_scopes: Final = WeakSet[object]()
        self._plain, self._waiters = loop.run_in_executor, 0
        self._offers: dict[object, Callable[[], object]] = {}
        self._queued: dict[object, Callable[[], bool]] = {}
        """For each job that may still be queued, the function that gives it a thread of its own."""
        self._running: dict[Future[object], object] = {}
        """The jobs that threads are doing, each with its run."""
        self.long_waits = self._stand_ins = 0
        self._pools = WeakValueDictionary[object, ThreadPoolExecutor]()
        vars(loop)["run_in_executor"] = self._run_in_executor

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the block as the wait of a thread."""
        self._waiters += 1
        try:
            self._make_offers()
            yield
        finally:
            self._waiters -= 1

    @contextmanager
    def standing_in(self) -> Iterator[None]:
        """Do the same for a wait that may last days. Another thread takes this one's place in the pool meanwhile."""
        self.long_waits += 1
        try:
            with self.waiting():
                yield
        finally:
            self.long_waits -= 1

    def replace_threads_of(self, run: object) -> None:
        """Let other threads take the places of those that now work for a run, for as long as they do."""
        for job, owner in self._running.copy().items():
            if owner is run and self._running.pop(job, None):
                (wait := ExitStack()).enter_context(self.standing_in())
                end_of(job).add_done_callback(lambda _, wait=wait: wait.close())  # type: ignore[misc]

    def _end_stand_in(self, _job: object) -> None:
        self._stand_ins -= 1
        self._make_offers()

    def _make_offers(self) -> None:
        while self._queued and self._stand_ins < min(self.long_waits, REPLACED_THREADS):
            self._stand_ins += self._queued.pop(next(iter(self._queued)))()
        for job in list(self._offers) if self._waiters else ():
            self._offers.pop(job)()

    def _run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        if executor is not None:
            return self._plain(executor, func, *args)
        scope, around, context, job = CURRENT.get(), AROUND.get(), copy_context(), Future[object]()
        unclaimed = {job: True}
        holders = [jobs for jobs in (around[-1].jobs if around else None, MODEL_JOBS.get()) if jobs is not None]
        holders += _STEP_JOBS.get()

        def run_once() -> object:
            if not unclaimed.pop(job, False):
                return _TAKEN
            for jobs in holders:
                jobs.add(job)
            self._running[job] = scope and scope.run
            try:
                return func(*args)
            finally:
                for jobs in holders:
                    jobs.discard(job)
                self._running.pop(job, None)
                job.set_result(None)

        first = self._plain(None, run_once)
        if not unclaimed:
            return first
        result, owner = first.get_loop().create_future(), scope if scope in self.holding_scopes else scope and scope.run

        def offer() -> None:
            if unclaimed:
                pool = self._pools.setdefault((owner, around), ThreadPoolExecutor(1, "tallystick-spare"))
                _forward(context.run(lambda: self._plain(pool, run_once)), result)
                result.add_done_callback(lambda _: pool)  # The thread ends once no job refers to its pool.

        def stand_in() -> bool:
            if not unclaimed:
                return False
            pool = ThreadPoolExecutor(1, "tallystick-spare")
            _forward(own := context.run(lambda: self._plain(pool, run_once)), result)
            own.add_done_callback(self._end_stand_in)
            pool.shutdown(wait=False)
            return True

        _forward(first, result)
        self._offers[job], self._queued[job] = offer, stand_in
        result.add_done_callback(lambda _: (self._offers.pop(job, None), self._queued.pop(job, None)))
        self._make_offers()
        return result


def _forward(source: asyncio.Future[Any], result: asyncio.Future[Any]) -> None:
    def finish(_: object) -> None:
        if source.cancelled() or result.done():
            result.cancel()
        elif (error := source.exception()) is not None:
            result.set_exception(error)
        elif source.result() is not _TAKEN:
            result.set_result(source.result())

    source.add_done_callback(finish)
    result.add_done_callback(lambda _: source.cancel())
