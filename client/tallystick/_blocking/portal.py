"""Run the asyncio client on a thread with its own event loop, for the blocking client.

- A waiting call can be interrupted (Ctrl-C), which cancels its coroutine.
- Closing ends everything that runs on the thread, and waiting calls raise an error.
- A callback that runs on this thread (a resolver, an observer) must not wait for it; such a call raises an error.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import sys
import threading
import weakref
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from types import TracebackType
from typing import Any, Final, Self

from tallystick._connection.forks import check_real_threads, forked_error
from tallystick._util.caller_thread import CALLER_ERROR, CallerThread, result_of, run_with_callbacks, running_loop
from tallystick.causality.read_tracker import caller_thread
from tallystick.errors import Reason, Unavailable, Undecided

_GRACE_S: Final = 2.0
"""How long calls may take to fail after the client is closed, before they are cancelled."""
_JOIN_S: Final = 10.0


class Portal:
    """Runs coroutines on its own thread, and lets other threads wait for them."""

    def __init__(self) -> None:
        check_real_threads()
        self.loop = asyncio.new_event_loop()
        self._lock = threading.Lock()
        self._closed = False
        self._pid = os.getpid()
        self._thread = threading.Thread(target=_serve, args=(self.loop,), name="tallystick", daemon=True)
        self._thread.start()
        # for clients that are never closed: runs when the client is garbage collected, or when the program ends
        self._stop = weakref.finalize(self, _stop, self.loop, self._thread)

    def run[T](self, coroutine: Coroutine[object, None, T]) -> T:
        """Run a coroutine and return its result.

        Raises:
            Unavailable: the client is closed; the coroutine did not start.
            Undecided: another thread closed the client meanwhile.
            RuntimeError: called on the thread of the loop, which would wait for itself.
        """
        future = self.submit(coroutine)
        try:
            return result_of(future)
        except concurrent.futures.CancelledError:
            raise Undecided("the client was closed before the call finished") from None
        except BaseException:
            future.cancel()  # interrupted; no effect on a finished future
            raise

    def call[T](self, function: Callable[[], T]) -> T:
        """Call a function on the thread of the loop and return its result.

        Raises: as `run`.
        """
        if running_loop() is self.loop:
            return function()
        return self.run(_called(function))

    def run_with_callbacks[T](self, make: Callable[[CallerThread], Coroutine[object, None, T]]) -> T:
        """Run a coroutine whose callbacks are called on the waiting thread, and return its result.

        `make` gets a `CallerThread`, which wraps the callbacks. A signal that interrupts a callback or the waiting
        cancels the coroutine.

        Raises: as `run`.
        """
        closed = "the client was closed before the call finished"
        return run_with_callbacks(self.loop, self.submit, make, lambda: Undecided(closed))

    def close(self, last: Callable[[], Coroutine[object, None, None]]) -> None:
        """Run this last coroutine, then end all others and the thread. Further calls do nothing."""
        if os.getpid() != self._pid:  # a fork, which has neither the thread nor the client's connections
            return
        with self._lock:
            if self._closed or not self._stop.alive:  # The end of the program may have stopped the loop.
                return
            self._closed = True
        try:
            asyncio.run_coroutine_threadsafe(_cancel_all(last), self.loop).result()
        finally:
            self._stop()

    def submit[T](self, coroutine: Coroutine[object, None, T]) -> concurrent.futures.Future[T]:
        """Start a coroutine, and return its future. Raises as `run`, if it does not start."""
        if running_loop() is self.loop:
            coroutine.close()
            raise RuntimeError(
                "the blocking client cannot be called from its own callbacks: the call would wait for itself"
            )
        if os.getpid() != self._pid:  # the thread exists only in the parent process
            coroutine.close()
            raise forked_error()
        context = copy_context()  # for the coroutine alone: tasks that this thread runs later must stay apart
        context.run(caller_thread.set, threading.current_thread())
        context.run(CALLER_ERROR.set, sys.exception())
        with self._lock:
            if not (self._closed or self.loop.is_closed()):
                return context.run(self._start, coroutine)
        coroutine.close()
        raise Unavailable("the client is closed", reason=Reason.STOPPING)

    def _start[T](self, coroutine: Coroutine[object, None, T]) -> concurrent.futures.Future[T]:
        """Do what `asyncio.run_coroutine_threadsafe` does, which needs two more iterations of the loop."""
        future: concurrent.futures.Future[T] = concurrent.futures.Future()
        self.loop.call_soon_threadsafe(_start_task, self.loop, coroutine, future)
        return future


class BorrowedPortal(Portal):
    """Lets other threads wait for coroutines on the event loop of an async client."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop, self._lock, self._closed, self._pid = loop, threading.Lock(), False, os.getpid()

    def close(self, last: Callable[[], Coroutine[object, None, None]]) -> None:
        """Do nothing, since the loop and the client belong to the program."""

    def _start[T](self, coroutine: Coroutine[object, None, T]) -> concurrent.futures.Future[T]:
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop)  # Its task factory may not start tasks eagerly.


class SyncIterator[T]:
    """A blocking iterator over an asynchronous generator. Nothing is fetched ahead.

    Closing it cancels the running call. The end of a `with` block closes it, as does garbage collection.
    """

    def __init__(self, portal: Portal, inner: AsyncGenerator[T]) -> None:
        self._portal = portal
        self._inner = inner
        self._step: asyncio.Task[T] | None = None
        self._closed = False

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        if self._closed:
            raise StopIteration
        try:
            return self._portal.run(self._next())
        except StopAsyncIteration:
            raise StopIteration from None
        except Undecided:
            if self._closed:  # another thread closed it while this one waited
                raise StopIteration from None
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """End the iteration, also if another thread is waiting in it."""
        if self._closed:
            return
        self._closed = True
        try:
            self._portal.run(self._close())
        except Unavailable:  # the client is closed, and with it the iteration
            return

    async def _next(self) -> T:
        self._step = asyncio.ensure_future(_step(self._inner))
        try:
            return await self._step
        finally:
            self._step.cancel()

    async def _close(self) -> None:
        if self._step is not None:
            self._step.cancel()
            await asyncio.wait((self._step,))
        await self._inner.aclose()


def _start_task[T](
    loop: asyncio.AbstractEventLoop, coroutine: Coroutine[object, None, T], future: concurrent.futures.Future[T]
) -> None:
    if future.cancelled():
        coroutine.close()
        return
    task = loop.create_task(_settling(future, coroutine), eager_start=True)
    future.add_done_callback(partial(_pass_cancel_on, task))


def _pass_cancel_on(task: asyncio.Task[None], future: concurrent.futures.Future[Any]) -> None:
    if future.cancelled():
        with suppress(RuntimeError):  # The loop has been closed.
            task.get_loop().call_soon_threadsafe(task.cancel)


async def _settling[T](future: concurrent.futures.Future[T], coroutine: Coroutine[object, None, T]) -> None:
    """Give a future the outcome of a coroutine, unless its caller has cancelled it."""
    try:
        result = await coroutine
    except asyncio.CancelledError, GeneratorExit:
        future.cancel()
        raise
    except BaseException as error:  # noqa: BLE001 - the caller gets it
        if future.set_running_or_notify_cancel():
            future.set_exception(error)
        del future  # The traceback refers to this frame.
    else:
        if future.set_running_or_notify_cancel():
            future.set_result(result)


async def _called[T](function: Callable[[], T]) -> T:
    return function()


async def _step[T](inner: AsyncGenerator[T]) -> T:
    return await anext(inner)


def unwrapped(blocking: Any) -> tuple[Portal, Any]:
    """Return the portal of an object of the blocking client, and the asynchronous object behind it."""
    return blocking._portal, blocking._inner  # noqa: SLF001 - programs must not see them as attributes


def _serve(loop: asyncio.AbstractEventLoop) -> None:
    asyncio.set_event_loop(loop)
    try:
        loop.run_forever()
        loop.run_until_complete(loop.shutdown_asyncgens())
    finally:
        loop.close()


def _stop(loop: asyncio.AbstractEventLoop, thread: threading.Thread) -> None:
    if not loop.is_closed():
        loop.call_soon_threadsafe(loop.stop)
    if thread is not threading.current_thread():
        thread.join(_JOIN_S)


async def _cancel_all(last: Callable[[], Coroutine[object, None, None]]) -> None:
    await last()
    others = asyncio.all_tasks() - {asyncio.current_task()}
    if not others:
        return
    _, stuck = await asyncio.wait(others, timeout=_GRACE_S)
    for task in stuck:
        task.cancel()
    if stuck:
        await asyncio.wait(stuck, timeout=_GRACE_S)
