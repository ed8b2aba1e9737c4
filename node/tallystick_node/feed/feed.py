"""Deliver committed events to watchers, each event once and in order.

- Subscribers have no queues, only a cursor. They read the newest events from a shared ring in memory, and older ones in
  pages from the database. A slow reader needs no memory, and nothing can overflow.
- A batch's cursor includes events that were checked and did not match, so no event is checked again after a resume.
- A reader that has not caught up yields to other tasks between batches.
- Everything runs on one event loop. Applied events are published before the loop runs other tasks.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from typing import Final, Protocol

from tallystick.errors import Compacted, Invalid, Overloaded, Reason, Unavailable
from tallystick_node.core.state_machine import Event
from tallystick_node.feed.filter import BATCH_BYTES, BATCH_EVENTS, Batch, EventFilter, select_events
from tallystick_node.feed.ring import EventRing
from tallystick_node.feed.waiting import Waiter, WaitingWatchers

MARK_AFTER_EVENTS: Final = 10_000
"""Number of events that do not match after which a reader gets its new cursor."""


class EventHistory(Protocol):
    """The committed events of all namespaces in the database."""

    @property
    def position(self) -> int:
        """Position of the newest applied event, or 0."""
        ...

    def events(self, after_position: int, limit: int, max_bytes: int = ...) -> Sequence[Event]:
        """Return events after a position, oldest first. Empty only if there are none."""
        ...

    def newest_gone(self, namespace: str, agent: str | None, prefix: str | None) -> int:
        """Return the position of the newest event that retention removed, or 0.

        Only events of this agent, or of agents with this name prefix, or of the entire namespace count.
        """
        ...

    def may_have_events(
        self, namespace: str, agent: str | None, prefix: str | None, after_position: int, upto: int
    ) -> bool:
        """Return False if none of these events is after a position, up to another. True may mean that it is unknown."""
        ...


class Feed:
    """Publishes committed events to watchers.

    Args:
        history: source of events that are no longer in the ring. The feed starts at its `position`.
        ring_events: number of events kept in memory.
        ring_bytes: size of the events kept in memory.
        replay_limit_events: number of events that a cursor may be behind the newest one. An older cursor can be used if
            no event up to there matches.
        max_subscribers: number of concurrent watches.
        progress_s: seconds after which a watch gets its cursor at the latest.
    """

    def __init__(
        self,
        history: EventHistory,
        *,
        ring_events: int = 10_000,
        ring_bytes: int = 8 * 1024 * 1024,
        replay_limit_events: int = 1_000_000,
        max_subscribers: int = 1000,
        progress_s: float = 5.0,
    ) -> None:
        self._history = history
        self._ring = EventRing(history.position, ring_events, ring_bytes)
        self._replay_limit_events = replay_limit_events
        self._max_subscribers = max_subscribers
        self._progress_s = progress_s
        self._waiters = WaitingWatchers()
        self._subscribers = 0
        self._closed = False

    @property
    def subscribers(self) -> int:
        """Number of active watches."""
        return self._subscribers

    def publish(self, events: Sequence[Event], position: int) -> None:
        """Publish the events that were applied, and the position of the newest one.

        Events that do not lead from the previous position to this one (because a snapshot was installed) are read from
        the database instead.

        Raises:
            ValueError: the position is lower than the previous one, which is a bug of the caller.
        """
        if position < self._ring.head:
            raise ValueError(f"position {position} was published after {self._ring.head}")
        if self._ring.extend(events, position):
            self._waiters.wake(events)
        else:
            self._waiters.wake_all()

    def drop_events(self) -> None:
        """Drop the events in memory. Watchers that lack some read them from the database, which has no erased ones."""
        self._ring.clear()

    def watch(self, wanted: EventFilter, after: int | None = None) -> AsyncGenerator[Batch, None]:
        """Yield matching events after a position, or from now on.

        Ends only with an error, or when the caller closes it (`contextlib.aclosing`). All errors are raised while
        iterating.

        Raises:
            Compacted: the cursor is too old, or retention removed matching events after it. `metadata["oldest"]` is the
                oldest possible cursor. Also raised later, if the reader falls too far behind.
            Invalid: `INVALID_REQUEST`, the cursor is ahead of the events that this node has applied.
            Overloaded: there are too many watches.
            Unavailable: `STOPPING`, the feed was closed.
        """
        return self._watch(wanted, self._ring.head if after is None else after)

    def close(self) -> None:
        """End all watches."""
        self._closed = True
        self._waiters.wake_all()

    async def _watch(self, wanted: EventFilter, cursor: int) -> AsyncGenerator[Batch, None]:
        self._check_cursor(cursor)
        self._subscribers += 1
        try:
            now_s = asyncio.get_running_loop().time
            reported, report_s = cursor, now_s() + self._progress_s
            while True:
                cursor = self._check(wanted, cursor)
                events, cursor = self._read_next(wanted, cursor)
                caught_up = cursor >= self._ring.head
                if not caught_up:
                    # A long replay, or a reader that never has to wait, must not block the event loop.
                    await asyncio.sleep(0)
                if events or cursor - reported >= MARK_AFTER_EVENTS or now_s() >= report_s:
                    yield Batch(events, cursor)
                    reported, report_s = cursor, now_s() + self._progress_s
                elif caught_up:
                    cursor = await self._wait(wanted, cursor, report_s)
        finally:
            self._subscribers -= 1

    def _check_cursor(self, cursor: int) -> None:
        if cursor > self._history.position:
            raise Invalid(
                f"the cursor {cursor} is ahead of {self._history.position}, the newest event of this node",
                metadata={"field": "after", "newest": str(self._history.position)},
            )
        if self._subscribers >= self._max_subscribers:
            raise Overloaded(
                f"this node already serves {self._subscribers} watches, the maximum",
                metadata={"limit": str(self._max_subscribers)},
            )

    def _check(self, wanted: EventFilter, cursor: int) -> int:
        """Return the cursor, or the oldest possible one if no event in between matches."""
        if self._closed:
            raise Unavailable("this node is stopping", reason=Reason.STOPPING)
        oldest = self._ring.head - self._replay_limit_events
        if cursor >= oldest:
            return cursor
        self._check_retained(wanted, cursor)
        if self._history.may_have_events(wanted.namespace, wanted.agent, wanted.prefix, cursor, oldest):
            raise Compacted(
                f"the cursor {cursor} is older than {oldest}, the oldest that this node can resume from",
                metadata={"oldest": str(oldest)},
            )
        return oldest

    def _check_retained(self, wanted: EventFilter, cursor: int) -> None:
        gone = self._history.newest_gone(wanted.namespace, wanted.agent, wanted.prefix)
        if cursor < gone:
            raise Compacted(
                f"the cursor {cursor} is older than {gone}: retention removed some events up to there",
                metadata={"oldest": str(gone)},
            )

    def _read_next(self, wanted: EventFilter, cursor: int) -> Batch:
        """Return the next events after the cursor, from the ring or from the database."""
        if cursor >= self._ring.floor:
            return select_events(self._ring.after(cursor), wanted, cursor)
        self._check_retained(wanted, cursor)
        page = self._history.events(cursor, BATCH_EVENTS, BATCH_BYTES)
        if not page:  # the events in between were removed with a deleted agent
            return Batch((), max(cursor, self._history.position))
        return select_events(page, wanted, cursor)

    async def _wait(self, wanted: EventFilter, cursor: int, ends_s: float) -> int:
        """Wait for a matching event until `ends_s`. Return the cursor at which to continue."""
        waiter = self._waiters.add(wanted)
        timer = asyncio.get_running_loop().call_at(ends_s, self._time_out, waiter)
        try:
            return max(cursor, await waiter)
        finally:
            timer.cancel()
            self._waiters.remove(wanted, waiter)

    def _time_out(self, waiter: Waiter) -> None:
        """End a wait at the current head.

        `asyncio.wait_for` would cancel the waiter, and events published before the reader runs again would be missed.
        """
        if not waiter.done():
            waiter.set_result(self._ring.head)
