"""What happens to gRPC calls and short work whose caller is cancelled.

gRPC can swallow a cancellation: a task that is cancelled while its call ends continues with the status of the call.
Code that retries calls must therefore check for it after each failed call. Otherwise a timeout around the retries would
have no effect before the deadline of the call.

Only cancellations since the start of the call count, so that code that cleans up after a cancellation can still make
calls.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Final

from tallystick._common.shield import shield
from tallystick.errors import TallystickError

MOST: Final = 256
"""Maximum number of requests that finish in the background."""

END_S: Final = 10.0
"""Time limit for finishing a request and undoing its effect."""

CLOSE_S: Final = 1.0
"""How long closing the client waits for these requests."""

SETTLE_S: Final = 1.0
"""How long a later request of the same agent waits for them."""

_LOOK_AGAIN_S: Final = 0.005

_UNWIND_ITERATIONS: Final = 16
"""Iterations of the event loop in which a cancelled task gets to the next thing that it gives back."""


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


async def run_uncancelled[T](work: Coroutine[object, object, T]) -> T:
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


async def cancel_all(tasks: Sequence[asyncio.Task[object]]) -> None:
    """Do the same for several tasks. All are cancelled, even if the caller is cancelled while it waits."""
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks)
    for task in tasks:
        if not task.cancelled():
            task.result()


class Background:
    """Finishes the requests of one client whose caller was cancelled, and undoes their effect.

    A request that acquires something, such as a lease, may be committed after its caller was cancelled, and even after
    a later release. So it runs to its end, and its answer shows what to release. A request that gives something back
    runs to its end too, or others would wait until that expires.

    - At most `MOST` requests finish in the background. The caller of a further one waits for its end.
    - Each has `END_S` seconds. What is not released by then expires, as if the program had died.
    - What must not overtake them waits `SETTLE_S` for those of its agent.
    - Closing the client waits `CLOSE_S` for them.
    """

    def __init__(self) -> None:
        self._ending: dict[asyncio.Task[None], str] = {}
        """Requests whose caller was cancelled, with the names of their agents."""
        self._giving_back: set[asyncio.Task[object]] = set()
        self._insisting = 0

    async def finish[T](
        self, request: Coroutine[object, object, T], give_back: Callable[[T], Awaitable[object]], agent: str = ""
    ) -> T:
        """Return the answer of a request that acquires something.

        Example:
            answer = await background.finish(acquire(), lambda answer: release(answer.epoch))

        Args:
            give_back: called with the answer if the caller was cancelled. Errors of it are ignored.
            agent: the request follows those of this agent's cancelled callers, which may give back the same thing.
        """
        try:
            await self.settle(agent)
        except BaseException:
            request.close()
            raise
        return await self._answer(asyncio.create_task(request), give_back, agent)

    async def complete[T](self, request: Coroutine[object, object, T], agent: str = "") -> T:
        """Return the answer of a request that gives something back. It continues if the caller is cancelled."""
        task = asyncio.create_task(request)
        self._giving_back.add(task)
        task.add_done_callback(self._giving_back.discard)
        return await self._answer(task, None, agent)

    async def insist[T](self, send: Callable[[], Coroutine[object, object, T]], agent: str = "") -> T:
        """Do the same for a request that is safe to repeat. It needs no task, since a cancel sends it again."""
        self._insisting += 1
        try:
            return await send()
        except asyncio.CancelledError:
            # It starts at once, so that nothing which the caller does next overtakes it.
            again = asyncio.Task(send(), loop=asyncio.get_running_loop(), eager_start=True)
            await self._end(asyncio.create_task(_end(again, None)), agent)
            raise
        finally:
            self._insisting -= 1

    async def settle(self, agent: str) -> None:
        """Wait briefly for the requests of this agent whose callers were cancelled."""
        if agent and (earlier := [task for task, name in self._ending.items() if name == agent]):
            await asyncio.wait(earlier, timeout=SETTLE_S)

    async def close(self) -> None:
        """Wait briefly for the requests, also for those of tasks that were only just cancelled, and cancel the rest."""
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                while True:
                    for _ in range(_UNWIND_ITERATIONS):
                        await asyncio.sleep(0)
                    if self._ending or self._giving_back:
                        await asyncio.wait((*self._ending, *self._giving_back))
                    elif self._insisting:
                        await asyncio.sleep(_LOOK_AGAIN_S)
                    else:
                        return
        for task in self._ending:
            task.cancel()

    async def _answer[T](
        self, task: asyncio.Task[T], give_back: Callable[[T], Awaitable[object]] | None, agent: str
    ) -> T:
        try:
            await asyncio.wait((task,))  # Unlike `await task`, this doesn't pass a cancel on.
            return task.result()
        except asyncio.CancelledError:
            if not task.cancelled():
                await self._end(asyncio.create_task(_end(task, give_back)), agent)
            raise

    async def _end(self, ending: asyncio.Task[None], agent: str) -> None:
        has_capacity = len(self._ending) < MOST
        self._ending[ending] = agent
        ending.add_done_callback(self._ending.pop)
        if not has_capacity:
            await asyncio.wait((ending,))


async def _end[T](task: asyncio.Future[T], give_back: Callable[[T], Awaitable[object]] | None) -> None:
    with suppress(TallystickError, TimeoutError):
        async with asyncio.timeout(END_S):
            answer = await task
            if give_back is not None:
                await give_back(answer)
