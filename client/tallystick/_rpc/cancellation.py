"""Handle cancellation correctly around gRPC calls and short work.

gRPC can swallow a cancellation: a task that is cancelled while its call ends continues with the status of the call.
Code that retries calls must therefore check for it after each failed call. Otherwise a timeout around the retries would
have no effect before the deadline of the call.

Only cancellations since the start of the call count, so that code that cleans up after a cancellation can still make
calls.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from typing import TypeVar

from tallystick._util.shield import shield

T = TypeVar("T")


def cancellations() -> int:
    """Return how often the current task was cancelled so far, for `raise_if_cancelled`."""
    task = asyncio.current_task()
    return 0 if task is None else task.cancelling()


def raise_if_cancelled(since: int = 0) -> None:
    """Raise `CancelledError` if the current task was cancelled since an earlier point, or ever.

    Example:
        before = cancellations()
        try:
            return await call
        except grpc.aio.AioRpcError:
            raise_if_cancelled(before)
            ...  # retry

    Args:
        since: the result of `cancellations` before the call.

    Raises:
        asyncio.CancelledError: the task was cancelled.
    """
    if cancellations() > since:
        raise asyncio.CancelledError from None


async def run_uncancelled(work: Coroutine[object, object, T]) -> T:
    """Run short work to its end, even if the caller is cancelled, and return its result.

    Raises:
        asyncio.CancelledError: the caller was cancelled; the work is done.
    """
    task = asyncio.ensure_future(work)
    try:
        return await shield(task)
    except asyncio.CancelledError:
        while not task.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait((task,))
        raise


async def cancel_and_wait(task: asyncio.Task[None]) -> None:
    """Cancel a task, wait for its end, and raise its exception if it failed.

    `suppress(CancelledError)` around `await task` would also swallow a cancellation of the caller.
    """
    task.cancel()
    await asyncio.wait((task,))
    if not task.cancelled():
        task.result()


async def cancel_all(tasks: Sequence[asyncio.Task[None]]) -> None:
    """Do the same for several tasks. All are cancelled, even if the caller is cancelled while it waits."""
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks)
    for task in tasks:
        if not task.cancelled():
            task.result()
