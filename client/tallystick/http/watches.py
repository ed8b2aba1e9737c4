"""Serves many event streams from a few watches on the nodes.

A stream first subscribes to a shared watch, and then reads what came before that from a node. It skips what it gets
twice. A reader that is too slow loses its subscription, and begins again in the same way from its last event.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator
from contextlib import aclosing, contextmanager
from functools import partial

from tallystick._connection.calls import Calls
from tallystick._connection.watch import Cursor, current_revision, watch_with_progress
from tallystick._model import convert, json_records
from tallystick._model.events import Event
from tallystick._model.json import check_text
from tallystick._model.log import Revision
from tallystick.errors import Compacted, TallystickError
from tallystick.http import limits
from tallystick.http.answers import encoded
from tallystick.http.event_stream import Put, frame
from tallystick.http.sharing import ReadQueue, TimeSlicer
from tallystick.v1 import state_pb2


class Watches:
    """The shared watches of one client."""

    def __init__(self, calls: Calls, namespace: str, reads: ReadQueue) -> None:
        self._calls, self._namespace, self._reads = calls, namespace, reads
        self._shared: dict[str, _SharedWatch] = {}
        self._catch_ups = TimeSlicer(limits.CATCH_UPS, limits.START_S)

    async def follow(self, agent: str, prefix: str, after: Revision | None, put: Put) -> None:
        """Put each event of an agent, or of those with a prefix, that follows a revision, until there is an error."""
        check_text(agent=agent, prefix=prefix)
        cursor = Cursor(after or await self._reads.run(partial(current_revision, self._calls, self._namespace)))
        while True:
            with self._subscribed(agent, prefix) as (shared, subscription):
                request = _request(self._namespace, agent, prefix)
                await self._catch_ups.run(partial(self._catch_up, request, cursor, await shared.position(), put))
                while (item := await subscription.next()) is not None:
                    if cursor.moves_to(item[0]):
                        await put(item[1])

    async def notify(self, prefix: str, changed: asyncio.Event) -> None:
        """Set `changed` as soon as no event of the agents with a prefix can be missed, and then at each event."""
        while True:
            with self._subscribed("", prefix) as (shared, subscription):
                await shared.position()
                changed.set()
                while (item := await subscription.next()) is not None:
                    if b"\ndata: " in item[1]:  # The other frames only move the cursor.
                        changed.set()

    async def _catch_up(self, request: state_pb2.WatchRequest, cursor: Cursor, until: Revision, put: Put) -> None:
        """Put the events up to a revision. The node also checks the cursor and the right to read them."""
        request.report_at.CopyFrom(convert.revision_message(until))
        async with aclosing(watch_with_progress(self._calls, request, cursor.after, None)) as items:
            async for item in items:
                await put(_frame_of(item))
                cursor.moves_to(_revision_of(item))
                if cursor.after.position >= until.position:
                    return

    @contextmanager
    def _subscribed(self, agent: str, prefix: str) -> Iterator[tuple[_SharedWatch, _Subscription]]:
        first, slash, _ = (agent or prefix).partition("/")
        key = first + slash if slash else ""
        if key not in self._shared and len(self._shared) >= limits.SHARED_WATCHES:
            key = ""
        shared = self._shared.get(key)
        if shared is None or shared.task.done():
            shared = self._shared[key] = _SharedWatch(self._calls, _request(self._namespace, "", key))
        table, name = (shared.by_agent, agent) if agent else (shared.by_prefix, prefix)
        subscription = _Subscription()
        table.setdefault(name, set()).add(subscription)
        try:
            yield shared, subscription
        finally:
            table[name].remove(subscription)
            if not table[name]:
                del table[name]
            if not (shared.by_agent or shared.by_prefix):
                shared.task.cancel()
                if self._shared.get(key) is shared:
                    del self._shared[key]


class _Subscription:
    """The frames of a shared watch that wait for one stream."""

    def __init__(self) -> None:
        self._items: deque[tuple[Revision, bytes]] = deque()
        self._size_bytes = 0
        self._news = asyncio.Event()
        self._has_ended = False
        self._error: TallystickError | None = None

    def add(self, revision: Revision, data: bytes) -> None:
        if self._size_bytes > limits.UNSENT_BYTES:
            self.end()
        if not self._has_ended:
            self._items.append((revision, data))
            self._size_bytes += len(data)
            self._news.set()

    def end(self, error: TallystickError | None = None) -> None:
        self._has_ended, self._error = True, error
        self._news.set()

    async def next(self) -> tuple[Revision, bytes] | None:
        """Return the next frame with its revision, or None if the stream has to catch up from a node."""
        while not (self._items or self._has_ended):
            self._news.clear()
            await self._news.wait()
        if self._items:
            self._size_bytes -= len(self._items[0][1])
            return self._items.popleft()
        if self._error is not None:
            raise self._error
        return None


class _SharedWatch:
    """One watch on the nodes, from now on, with the subscriptions to it."""

    def __init__(self, calls: Calls, request: state_pb2.WatchRequest) -> None:
        self.by_agent: dict[str, set[_Subscription]] = {}
        self.by_prefix: dict[str, set[_Subscription]] = {}
        self._position: Revision | TallystickError | None = None
        self._has_begun = asyncio.Event()
        self.task = asyncio.create_task(self._run(calls, request))

    async def position(self) -> Revision:
        """Return a revision after which the present subscriptions get every event."""
        while self._position is None:
            await self._has_begun.wait()
        if isinstance(self._position, TallystickError):
            raise self._position
        return self._position

    async def _run(self, calls: Calls, request: state_pb2.WatchRequest) -> None:
        failure = None
        try:
            self._position = await current_revision(calls, request.namespace)
            self._has_begun.set()
            await self._distribute(calls, request, self._position)
        except TallystickError as error:
            failure = None if isinstance(error, Compacted) else error  # A stream may still find all of its own events.
            self._position = self._position or error
            self._has_begun.set()
        finally:
            for subscription in self._all():
                subscription.end(failure)

    async def _distribute(self, calls: Calls, request: state_pb2.WatchRequest, after: Revision) -> None:
        clock = asyncio.get_running_loop().time
        report_s = clock() + limits.KEEPALIVE_S
        async with aclosing(watch_with_progress(calls, request, after, None)) as items:
            async for item in items:
                self._position = _revision_of(item)
                if not isinstance(item, Revision):
                    receivers = self._of_agent(getattr(item, "agent", ""))
                elif clock() >= report_s:  # The last id of a quiet stream must not become too old to resume from.
                    receivers, report_s = self._all(), clock() + limits.KEEPALIVE_S
                else:
                    continue
                data = _frame_of(item) if receivers else b""
                for subscription in receivers:
                    subscription.add(self._position, data)

    def _of_agent(self, name: str) -> list[_Subscription]:
        prefixes = range(len(name) + 1) if self.by_prefix else ()
        groups = (self.by_agent.get(name, ()), *(self.by_prefix.get(name[:length], ()) for length in prefixes))
        return [subscription for group in groups for subscription in group]

    def _all(self) -> list[_Subscription]:
        return [each for table in (self.by_agent, self.by_prefix) for group in table.values() for each in group]


def _request(namespace: str, agent: str, prefix: str) -> state_pb2.WatchRequest:
    request = state_pb2.WatchRequest(namespace=namespace)
    if agent:
        request.agent = agent
    elif prefix:
        request.agent_prefix = prefix
    return request


def _revision_of(item: Event | Revision) -> Revision:
    return item if isinstance(item, Revision) else item.revision


def _frame_of(item: Event | Revision) -> bytes:
    if isinstance(item, Revision):
        return frame(item)
    return frame(item.revision, "message", encoded(json_records.event(item)))
