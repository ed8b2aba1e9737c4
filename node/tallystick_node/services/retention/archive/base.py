"""Interface of archives.

- Data is durable when `put` returns.
- A name is always written with the same content, so an interrupted `put` can be repeated.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor, Future
from typing import Protocol


class RunBlocking(Protocol):
    """Runs blocking work outside the event loop."""

    def __call__[T](self, work: Callable[[], T]) -> Awaitable[T]: ...


class ArchiveError(Exception):
    """The archive did not confirm that it has the data. The message says why."""


class Archive(Protocol):
    """Stores files durably."""

    async def put(self, name: str, data: bytes) -> str:
        """Store a file, and return its location. `name` is a relative path of safe parts.

        Raises:
            ArchiveError: the data may not be stored.
        """
        ...

    async def has(self, name: str) -> bool:
        """Return whether a file is stored durably.

        Raises:
            ArchiveError: this could not be determined.
        """
        ...


async def run_in_daemon_thread[T](work: Callable[[], T]) -> T:
    """Run work in a daemon thread, so that an archive that hangs does not keep the process from exiting."""
    return await asyncio.get_running_loop().run_in_executor(_Daemons(), work)


class _Daemons(Executor):
    """Starts a daemon thread for each job."""

    def submit[T](self, job: Callable[..., T], /, *args: object, **kwargs: object) -> Future[T]:
        """Start a job."""
        future: Future[T] = Future()

        def run() -> None:
            if not future.set_running_or_notify_cancel():
                return
            try:
                future.set_result(job(*args, **kwargs))
            except Exception as error:  # noqa: BLE001 - whatever it is, it is for who waits
                future.set_exception(error)

        threading.Thread(target=run, name="archive", daemon=True).start()
        return future
