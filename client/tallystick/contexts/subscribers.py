"""Passes changes to subscribers: to callbacks at once, to iterators through bounded queues.

A callback may edit the context. The changes of that edit are passed on after those that the callback was called with,
not inside its call. Callbacks that cause each other without end are stopped: see `CALLBACK_ROUNDS`.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from typing import Final, TypeAlias

from tallystick.contexts.changes import Change, Lagged
from tallystick.contexts.limits import CALLBACK_ROUNDS, CHANGES_QUEUED
from tallystick.errors import Invalid, Reason, TallystickError

logger: Final = logging.getLogger(__name__)

Told: TypeAlias = Change | Lagged
ChangeOrLagged: TypeAlias = Told
"""Plain name of `Told`."""


def call_each[T](callbacks: Iterable[Callable[[T], object]], value: T, method: str) -> None:
    """Call all callbacks. If one raises, log it: it must not stop the others, nor the replica.

    Args:
        method: name of the method that the callbacks were passed to.
    """
    for callback in tuple(callbacks):
        try:
            callback(value)
        except Exception:
            logger.exception("a callback of Context.%s failed; the others are called all the same", method)


class Queue:
    """Changes that one iterator has not read yet."""

    def __init__(self) -> None:
        self._items: deque[Change] = deque()
        self._missed = 0
        self._more = asyncio.Event()
        self.error: TallystickError | None = None

    def put(self, changes: Sequence[Change]) -> None:
        """Add changes. If the queue is full, drop and count the oldest."""
        self._items.extend(changes)
        while len(self._items) > CHANGES_QUEUED:
            self._items.popleft()
            self._missed += 1
        self._more.set()

    def end(self, error: TallystickError) -> None:
        """Raise this error in `take` once the queue is empty."""
        self.error = error
        self._more.set()

    async def take(self) -> Told:
        """Wait for the next change, or for `Lagged` if changes were dropped.

        Raises:
            TallystickError: the context was closed.
        """
        while not self._items:
            if self.error is not None:
                raise self.error
            self._more.clear()
            await self._more.wait()
        if self._missed:
            missed, self._missed = self._missed, 0
            return Lagged(missed)
        return self._items.popleft()


class Subscribers:
    """All subscribers of one context."""

    def __init__(self) -> None:
        self._callbacks: list[Callable[[Sequence[Change]], None]] = []
        self._queues: list[Queue] = []
        self._waiting: deque[Sequence[Change]] = deque()
        self._rounds = 0
        self._error: TallystickError | None = None

    def add(self, callback: Callable[[Sequence[Change]], None]) -> Callable[[], None]:
        """Call the function with the changes of each edit. Return a function that unsubscribes it."""
        self._callbacks.append(callback)

        def remove() -> None:
            if callback in self._callbacks:
                self._callbacks.remove(callback)

        return remove

    async def iterate(self, queue: Queue) -> AsyncGenerator[Told]:
        """Iterate over a queue; remove it at the end."""
        try:
            while True:
                yield await queue.take()
        finally:
            self._queues.remove(queue)

    def open_queue(self) -> Queue:
        """Add and return a queue for `iterate`."""
        queue = Queue()
        queue.error = self._error
        self._queues.append(queue)
        return queue

    def notify(self, changes: Sequence[Change]) -> None:
        """Pass changes to all subscribers."""
        for queue in self._queues:
            queue.put(changes)
        if not self._callbacks:
            return
        self._waiting.append(changes)
        if self._rounds:  # edited by a callback: the call below passes them on
            return
        try:
            while self._waiting:
                self._rounds += 1
                call_each(self._callbacks, self._waiting.popleft(), "observe")
        finally:
            self._rounds = 0

    def check_edit(self) -> None:
        """Check that an edit made now would not continue an endless chain of callbacks.

        Raises:
            Invalid: callbacks have caused each other `CALLBACK_ROUNDS` times.
        """
        if self._rounds >= CALLBACK_ROUNDS:
            raise Invalid(
                f"the callbacks of Context.observe edited the context {self._rounds} times in a row, each because of "
                "the edit before; a callback must not edit because of its own edits",
                reason=Reason.INVALID_OPERATION,
                metadata={"limit": str(CALLBACK_ROUNDS)},
            )

    def end(self, error: TallystickError) -> None:
        """End all iterators, also later ones, after the changes in their queues. The first error counts."""
        self._error = self._error or error
        for queue in self._queues:
            queue.end(self._error)
