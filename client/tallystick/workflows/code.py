"""Runs the function of a workflow: a coroutine function as a task, and a plain one on a thread."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import sys
import threading
import types
from collections import Counter
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from typing import Any, Final

from tallystick._model.digests import digest_of
from tallystick.causality.read_tracker import caller_thread
from tallystick.runs.frames import calling_frame
from tallystick.runs.run import Run
from tallystick.workflows.handlers import may_catch
from tallystick.workflows.tasks import Tasks, retrieve


class Code:
    """The running function of a workflow.

    Attributes:
        future: has its outcome; None before it has started.
        stop_at: a `position` that its task doesn't leave until it is cancelled; "" for none.
    """

    def __init__(self, run: Run, *, is_blocking: bool) -> None:
        self.tasks: Final = Tasks(run)
        self.is_blocking: Final = is_blocking
        self.future: asyncio.Future[object] | None = None
        self.stop_at = ""
        self._run = run
        self._place = ""
        self._visits: Counter[str] = Counter()

    @property
    def position(self) -> str:
        """A digest of the line at which its task waits outside calls, and of how often it has waited there."""
        return digest_of([self._place, self._visits[self._place]])

    def start(self, function: Callable[[], Any]) -> asyncio.Future[object]:
        """Call the function in the current context."""
        if self.is_blocking:
            self.future = self._start_thread(function)
        else:
            self.future = self.tasks.main = asyncio.create_task(self._awaited(function))
        self.future.add_done_callback(retrieve)
        return self.future

    def may_catch_error(self) -> bool:
        """Return False if an error of the call that is being made would surely leave the function."""
        if not self.is_blocking:
            return asyncio.current_task() is not self.tasks.main or may_catch(sys._getframe(), self._stepped.__code__)  # noqa: SLF001
        thread = caller_thread.get()
        if thread is None or thread.ident is None or thread.ident != self._run.threads.get(self):
            return True
        return may_catch(calling_frame(), self._call.__code__)

    async def _awaited(self, function: Callable[[], Coroutine[Any, Any, object]]) -> object:
        try:
            coroutine = self.tasks.coroutine = function()
            return await self._stepped(coroutine)
        except SystemExit as error:  # It would end the event loop, with all other runs.
            raise RuntimeError("the workflow called sys.exit") from error

    @types.coroutine
    def _stepped(self, coroutine: Coroutine[Any, Any, object]) -> Generator[Any, None, object]:
        """Await a coroutine, and keep track of its position."""
        thrown: BaseException | None = None
        while True:
            try:
                awaited = coroutine.send(None) if thrown is None else coroutine.throw(thrown)
            except StopIteration as stop:
                return stop.value
            thrown, self._place = None, ""
            if self.tasks.main is not None and not self.tasks.is_in_call(self.tasks.main):
                self._place = self.tasks.place(self.tasks.main)
                self._visits[self._place] += 1
            try:
                yield awaited
                if self.stop_at and self.stop_at == self.position:
                    yield from self._stopped()
            except BaseException as error:  # noqa: BLE001 - the coroutine gets it
                thrown = error

    def _stopped(self) -> Generator[Any, None, None]:
        self.tasks.count_call(1)  # It is no longer at work.
        try:
            yield from self._run.loop.create_future()
        finally:
            self.tasks.count_call(-1)

    def _start_thread(self, function: Callable[[], object]) -> asyncio.Future[object]:
        """The thread doesn't keep the program from ending."""
        future: asyncio.Future[object] = self._run.loop.create_future()
        run, args = contextvars.copy_context().run, (self._call, function, future)
        threading.Thread(target=run, args=args, name="tallystick-run", daemon=True).start()
        return future

    def _call(self, function: Callable[[], object], future: asyncio.Future[object]) -> None:
        self._run.threads[self] = threading.get_ident()
        try:
            end = functools.partial(future.set_result, function())
        except SystemExit:
            end = functools.partial(future.set_exception, RuntimeError("the workflow called sys.exit"))
        except StopIteration as stop:  # No future takes it, so it is replaced as in a coroutine.
            replaced = RuntimeError("the workflow raised StopIteration").with_traceback(stop.__traceback__)
            end = functools.partial(future.set_exception, replaced)
        except BaseException as error:  # noqa: BLE001 - the execution gets it
            end = functools.partial(future.set_exception, error)
        del self._run.threads[self]
        with suppress(RuntimeError):  # The client has been closed.
            self._run.loop.call_soon_threadsafe(lambda: future.done() or end())
