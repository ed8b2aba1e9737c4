"""A thread for journal syncs, and their times for the metrics.

On a fast disk, a thread pool would cost more than the sync itself. Even the change to one thread and back costs as
much, so a caller that has nothing else to do meanwhile may let the sync run on the event loop.
"""

from __future__ import annotations

import asyncio
import bisect
import contextlib
import itertools
import threading
import time
from collections.abc import Callable
from queue import SimpleQueue
from types import TracebackType
from typing import Final, Protocol, Self

from tallystick_node.consensus.limits import FAST_SYNC_S

_Job = tuple[Callable[[], None], "asyncio.Future[None]"]

_WEIGHT: Final = 0.125
"""Share of the newest sync in the mean duration."""

_BOUNDS_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Upper bounds of the histogram's buckets."""


class SyncRunner(Protocol):
    """Context manager that runs jobs one after the other, off the event loop."""

    def __enter__(self) -> Self: ...

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...

    def run(self, job: Callable[[], None], *, may_block: bool = False) -> asyncio.Future[None]:
        """Start a job, and return a future for its end or its exception.

        Args:
            may_block: the job may run on the event loop if the disk is fast. The future is then done already.
        """
        ...


class SyncThread:
    """Runs jobs one after the other on its own thread, which ends when the context is left."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._mean_s = FAST_SYNC_S
        """Moving mean of the durations. A disk counts as slow until it has been fast."""
        self._loop = asyncio.get_running_loop()
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._work, name="journal-sync", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._jobs.put(None)
        self._thread.join()

    def run(self, job: Callable[[], None], *, may_block: bool = False) -> asyncio.Future[None]:
        """Implement `SyncRunner`. The job before must have ended."""
        future: asyncio.Future[None] = self._loop.create_future()
        if may_block and self._mean_s < FAST_SYNC_S:
            _finish(future, self._attempt(job))
        else:
            self._jobs.put((job, future))
        return future

    def _work(self) -> None:
        while (item := self._jobs.get()) is not None:
            job, future = item
            self._loop.call_soon_threadsafe(_finish, future, self._attempt(job))

    def _attempt(self, job: Callable[[], None]) -> Exception | None:
        begun_s = self._clock()
        try:
            job()
        except Exception as error:  # noqa: BLE001 - passed on to the caller
            return error
        finally:
            self._mean_s += (self._clock() - begun_s - self._mean_s) * _WEIGHT
        return None


def _finish(future: asyncio.Future[None], error: Exception | None) -> None:
    if future.done():
        return
    if error is None:
        future.set_result(None)
    else:
        future.set_exception(error)


class TimedSyncs:
    """A `SyncRunner` that times the jobs of another, on the thread that runs them.

    Attributes:
        total_s: duration of all syncs that have ended.
    """

    _syncer: SyncRunner

    def __init__(self, open_syncer: Callable[[], SyncRunner], clock: Callable[[], float]) -> None:
        self._open_syncer = open_syncer
        self._clock = clock
        self._opened = contextlib.ExitStack()
        self._counts = [0] * (len(_BOUNDS_S) + 1)
        self._begun_s: float | None = None
        self.total_s = 0.0

    def __enter__(self) -> Self:
        self._syncer = self._opened.enter_context(self._open_syncer())
        return self

    def __exit__(self, *_error: object) -> None:
        self._opened.close()

    def run(self, job: Callable[[], None], *, may_block: bool = False) -> asyncio.Future[None]:
        """Implement `SyncRunner`."""
        return self._syncer.run(lambda: self._time(job), may_block=may_block)

    @property
    def running_s(self) -> float:
        """Age of the running sync, or 0. A disk that hangs shows only here."""
        begun_s = self._begun_s
        return 0.0 if begun_s is None else self._clock() - begun_s

    def buckets(self) -> list[tuple[str, float]]:
        """Return each bound with the number of syncs that took at most that long."""
        return list(zip([*map(str, _BOUNDS_S), "+Inf"], itertools.accumulate(self._counts), strict=True))

    def _time(self, job: Callable[[], None]) -> None:
        begun_s = self._begun_s = self._clock()
        try:
            job()
        finally:
            self._begun_s = None
            duration_s = self._clock() - begun_s
            self._counts[bisect.bisect_left(_BOUNDS_S, duration_s)] += 1
            self.total_s += duration_s
