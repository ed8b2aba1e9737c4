"""Run a coroutine on an event loop whose callbacks run on the waiting thread.

The blocking client needs it, and so do steps that are called from threads.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import functools
import inspect
import queue
from collections.abc import Callable, Coroutine
from typing import Any, Final, cast

type Submit[T] = Callable[[Coroutine[object, None, T]], concurrent.futures.Future[T]]
"""Starts a coroutine on the event loop, from another thread."""

CALLER_ERROR: Final[contextvars.ContextVar[BaseException | None]] = contextvars.ContextVar(
    "tallystick_caller_error", default=None
)
"""In a call of the blocking client, the exception that the calling thread is handling."""


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that runs on this thread, or None."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def result_of[T](future: concurrent.futures.Future[T]) -> T:
    """Wait for a future. Its own `result` returns None for an error that is false, such as one with a length of 0."""
    if (error := future.exception()) is None:
        return future.result()
    try:
        raise error
    finally:
        del error, future  # The traceback refers to this frame.


def run_with_callbacks[T](
    loop: asyncio.AbstractEventLoop,
    submit: Submit[T],
    make: Callable[[CallerThread], Coroutine[object, None, T]],
    if_cancelled: Callable[[], Exception] = concurrent.futures.CancelledError,
) -> T:
    """Run a coroutine whose callbacks are called on the waiting thread, and return its result.

    `make` gets a `CallerThread`, which wraps the callbacks. A signal that interrupts a callback or the waiting cancels
    the coroutine.

    Args:
        if_cancelled: returns the error to raise if the coroutine was cancelled.
    """
    here = CallerThread(loop)
    results: list[T] = []
    errors: list[BaseException] = []

    async def run() -> T:
        try:
            results.append(result := await make(here))
        except Exception as error:
            errors.append(error)  # asyncio replaces some errors on their way between threads, even by a cancel.
            raise
        except asyncio.CancelledError as error:
            if (task := asyncio.current_task()) and not task.cancelling():  # It is the error of a callback.
                errors.append(error)
            raise
        return result

    future = submit(run())
    try:
        here.serve_until(future)
        if results:  # Each question to the future would take its lock.
            return results.pop()
        if errors or future.cancelled():
            raise errors.pop() if errors else if_cancelled()  # noqa: TRY301
        return result_of(future)
    except BaseException:
        future.cancel()  # interrupted; no effect on a finished future
        raise


class CallerThread:
    """Lets the thread of the loop call functions on the thread of the caller."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._errands: queue.SimpleQueue[object] = queue.SimpleQueue()

    def serve_until(self, future: concurrent.futures.Future[Any]) -> None:
        """Call the wrapped functions on this thread until a future is done."""
        future.add_done_callback(self._errands.put)
        while isinstance(errand := self._errands.get(), functools.partial):
            errand()

    def __call__[T](self, given: T) -> T:
        """Wrap a function in a coroutine function that calls it on the caller's thread. Return other values as is."""
        if not callable(given):
            return given

        async def called(*args: object, **kwargs: object) -> object:
            answer: asyncio.Future[object] = self._loop.create_future()
            call = functools.partial(given, *args, **kwargs)
            self._errands.put(functools.partial(self._run, answer, contextvars.copy_context(), call))
            result = await answer
            return await result if inspect.isawaitable(result) else result  # a coroutine function runs on the loop

        functools.update_wrapper(called, given)
        return cast("T", called)

    def _run(
        self, answer: asyncio.Future[object], context: contextvars.Context, function: Callable[[], object]
    ) -> None:
        """Run a function on the caller's thread. Exceptions such as KeyboardInterrupt are raised there."""
        try:
            result = _run_in(context, function)
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - the coroutine gets it
            self._loop.call_soon_threadsafe(_fail, answer, error)
        else:
            self._loop.call_soon_threadsafe(_answer, answer, result)


def _run_in(context: contextvars.Context, function: Callable[[], object]) -> object:
    """Call a function with these context variables. Its changes to them stay, as if it had been called directly."""
    before = dict(context.items())
    try:
        return context.run(function)
    finally:
        for variable, value in context.items():
            if variable not in before or before[variable] is not value:
                variable.set(value)


def _answer(future: asyncio.Future[object], result: object) -> None:
    if not future.done():
        future.set_result(result)


def _fail(future: asyncio.Future[object], error: BaseException) -> None:
    if isinstance(error, StopIteration):  # No future takes it, so it is replaced as in a coroutine.
        cause, error = error, RuntimeError("the function raised StopIteration")
        error.__cause__ = cause
    if not future.done():
        future.set_exception(error)
