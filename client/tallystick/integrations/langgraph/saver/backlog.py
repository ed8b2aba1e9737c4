"""Let the calls of a run return before they are stored, so that they share a command.

LangGraph calls `put` only after the previous one has returned, and does not say which one is the last. So the backlog
joins the exit stack of the run's loop, where LangGraph waits for its own background calls, and the run cannot end
before all is stored. That loop is not public. If it is not found as expected, each call is stored before it returns.

With `durability="sync"`, each call waits until it is stored. The backlog then only keeps the calls in their order, and
lets those that are made at the same time share a command.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import re
import threading
import weakref
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Future
from contextlib import AsyncExitStack, ExitStack, suppress
from contextvars import copy_context
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Self

from langchain_core.runnables import RunnableConfig
from langgraph.errors import GraphBubbleUp
from langgraph.version import __version__

from tallystick._client import Client
from tallystick._common.cancellation import cancellations
from tallystick._warnings import WarningCode, warn
from tallystick.errors import Undecided
from tallystick.integrations._stores.connection import Connection
from tallystick.integrations.langgraph.saver.in_flight import InFlight

DELAY_S: Final = 0.01
"""How long the first call of a batch waits for further ones, unless the run or a load needs it earlier."""

BATCH_CALLS: Final = 200
BATCH_BYTES: Final = 256 * 1024
"""A call that fills a batch to one of these limits returns only when the batch is stored."""

_FRAMES: Final = 6
"""How far up the stack the loop is looked for. Tracing libraries wrap the methods of a saver."""

_STOPS_AFTER_ERROR: Final = [*map(int, re.findall(r"\d+", __version__))] >= [1, 3, 6]
"""Whether the loop must have `_put_checkpoint_error`. Older ones without it continue after any failed `put`."""

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class _Batch[T]:
    """Calls that are sent together. `delay` is cancelled when they are due, and `ended` is set after any outcome."""

    calls: list[T] = field(default_factory=list)
    size_bytes: int = 0
    delay: Future[None] = field(default_factory=Future)
    ended: Future[None] = field(default_factory=Future)
    task: asyncio.Task[None] | None = None


def loop_of(saver: object, config: RunnableConfig) -> Any:
    """Return LangGraph's loop if that is loading a thread from this saver with this config, and else None."""
    frame = inspect.currentframe()
    for _ in range(_FRAMES):
        if frame is None or (frame := frame.f_back) is None:
            break
        if frame.f_code.co_name in ("__enter__", "__aenter__"):
            loop: Any = frame.f_locals.get("self")
            is_expected = (
                getattr(loop, "checkpointer", None) is saver
                and getattr(loop, "checkpoint_config", None) is config
                and getattr(loop, "durability", None) in ("sync", "async", "exit")
                and isinstance(getattr(loop, "stack", None), ExitStack | AsyncExitStack)
                and (hasattr(loop, "_put_checkpoint_error") or not _STOPS_AFTER_ERROR)
            )
            return loop if is_expected else None
    return None


class Backlog[T]:
    """The calls of one run that are not stored yet. They are sent in their order, and none is sent after an error.

    Args:
        loop: the result of `loop_of`.
        send: stores a batch.
    """

    def __init__(
        self,
        loop: Any,
        agent: str,
        connection: Connection,
        in_flight: InFlight,
        send: Callable[[Client, list[T]], Coroutine[object, None, None]],
    ) -> None:
        self._is_sync: Final[bool] = loop.durability == "sync"
        self._loop = weakref.ref(loop)
        self._agent, self._connection, self._in_flight, self._send = agent, connection, in_flight, send
        self._lock = threading.Lock()
        self._open: _Batch[T] | None = None
        self._last: _Batch[T] | None = None
        self._error: BaseException | None = None
        self._has_ended = False
        self._is_async = isinstance(loop.stack, AsyncExitStack)
        if self._is_async:
            loop.stack.push_async_exit(self._aend)
        else:
            loop.stack.push(self._end)

    def __deepcopy__(self, memo: object) -> Self:
        return self

    def takes_calls(self, *, is_async: bool) -> bool:
        """Return whether the run is still going on, and makes calls of this kind."""
        return not self._has_ended and is_async == self._is_async

    def add(self, call: T, size_bytes: int) -> bool:
        """Add a call. Return whether its caller must wait: for the durability, a full batch or an error to raise."""
        with self._lock:
            if self._error is not None:
                return True
            if (batch := self._open) is None:
                batch = _Batch()
                self._start(batch, self._last)
                self._open = self._last = batch
            batch.calls.append(call)
            batch.size_bytes += size_bytes
            if len(batch.calls) >= BATCH_CALLS or batch.size_bytes >= BATCH_BYTES:
                self._open = None
            return self._is_sync or self._open is None or self._has_ended

    def flush(self, *, raises: bool = True) -> None:
        """Send all calls now, and wait for them. Raise the run's first error, if it had one."""
        if (batch := self._hurried()) is not None:
            batch.ended.result()
        if raises and self._error is not None:
            raise self._error

    async def aflush(self, *, raises: bool = True) -> None:
        """Do the same as `flush`."""
        if (batch := self._hurried()) is not None:
            await asyncio.wrap_future(batch.ended)
        if raises and self._error is not None:
            raise self._error

    def _hurried(self) -> _Batch[T] | None:
        batch = self._last
        if batch is None or batch.ended.done():
            return None
        batch.delay.cancel()
        return batch

    def _end(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        self._has_ended = True
        self.flush(raises=_is_success(error))

    async def _aend(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        self._has_ended = True
        await self.aflush(raises=_is_success(error))

    def _start(self, batch: _Batch[T], previous: _Batch[T] | None) -> None:
        batch.ended.set_running_or_notify_cancel()  # a waiter that is cancelled must not cancel it
        ending, event_loop = ExitStack(), asyncio.get_running_loop() if self._is_async else None
        ending.callback(batch.ended.set_result, None)
        ending.callback(batch.delay.cancel)
        ending.enter_context(self._in_flight.delaying(self._agent, event_loop, batch.delay.cancel))
        if self._is_async:
            batch.task = asyncio.create_task(self._astore(batch, previous))
            batch.task.add_done_callback(partial(self._after_task, ending))
            return
        # It is no daemon, so that a program that ends with a stream still open stores the steps that it has seen.
        arguments = (self._store, batch, previous, ending)
        try:
            threading.Thread(target=copy_context().run, args=arguments, name="tallystick-saver", daemon=False).start()
        except RuntimeError as error:
            with ending:
                self._fail(error)

    def _store(self, batch: _Batch[T], previous: _Batch[T] | None, ending: ExitStack) -> None:
        with ending:
            with suppress(CancelledError, TimeoutError):
                batch.delay.result(DELAY_S)
            if previous is not None:
                previous.ended.result()
            try:
                if calls := self._take(batch):
                    self._connection.run(lambda client: self._send(client, calls))
            except BaseException as error:  # noqa: BLE001 - the run raises it
                self._fail(error)

    async def _astore(self, batch: _Batch[T], previous: _Batch[T] | None) -> None:
        # Only the end of the event loop cancels this task, and waits for it. The calls have returned, so they are sent.
        with suppress(asyncio.CancelledError):
            if not batch.delay.cancelled():
                await asyncio.wait([asyncio.wrap_future(batch.delay)], timeout=DELAY_S)
        while previous is not None and not previous.ended.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wrap_future(previous.ended)
        if not (calls := self._take(batch)):
            return
        if cancellations():  # The tasks of this loop's client have been cancelled too.
            await asyncio.to_thread(self._connection.run, lambda client: self._send(client, calls))
        else:
            await self._connection.call(lambda client: self._send(client, calls))

    def _after_task(self, ending: ExitStack, task: asyncio.Task[None]) -> None:
        with ending:
            if task.cancelled():
                warn(
                    logger,
                    "the event loop ended while agent %s was being written, so its last steps may not be stored. "
                    "If you leave a stream early, close it with contextlib.aclosing",
                    self._agent,
                    code=WarningCode.TURN_UNSAVED,
                )
                self._fail(Undecided("the task that stores the checkpoints of a run was cancelled"))
            elif (error := task.exception()) is not None:
                self._fail(error)

    def _take(self, batch: _Batch[T]) -> list[T]:
        """Close a batch, and return the calls that are to be sent."""
        with self._lock:
            if self._open is batch:
                self._open = None
            calls, batch.calls = batch.calls, []
        return calls if self._error is None else []

    def _fail(self, error: BaseException) -> None:
        self._error = self._error or error
        if (loop := self._loop()) is not None and getattr(loop, "_put_checkpoint_error", False) is None:
            loop._put_checkpoint_error = error  # noqa: SLF001 - as if `put` had raised it, so no further step starts


def _is_success(error: BaseException | None) -> bool:
    """Return whether a run's caller continues as if all were stored. The interrupt of a subgraph is an exception."""
    return error is None or isinstance(error, GraphBubbleUp)
