"""Delivers merged updates to the subscribers of each document on this node.

- A subscription yields the updates merged after it began, in the order of the update log, except those of its owner.
- Updates are never skipped silently. When a queue is full or a number is missing, the queue is replaced by a
  `ResyncItem`; its owner then sends what the replica's state vector lacks.
- An ended subscription raises its error at each further read.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from typing import Final, NamedTuple, Self

from tallystick.errors import Reason, TallystickError, Unavailable
from tallystick.v1 import context_pb2
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.limits import SUBSCRIBER_BYTES

_OVERHEAD_BYTES: Final = 256
"""Memory counted for each queued update in addition to its content."""


class UpdateItem(NamedTuple):
    """Merged update, and the state vector of the document after it."""

    number: int
    update: bytes
    edit: context_pb2.Edit
    state_vector: bytes
    log: bytes = b""


class ResyncItem(NamedTuple):
    """Updates are missing here; send what the replica's state vector lacks."""


class EpochItem(NamedTuple):
    """The document moved to a new epoch, to which the following items belong.

    `number` is the last update of this node's new log, `log`, that was carried over from the old epoch.
    """

    document: ContextId
    number: int
    log: bytes = b""


type Item = UpdateItem | ResyncItem | EpochItem


class Subscription:
    """Queue of updates for one subscriber of one document; made by `Subscribers.subscribe`.

    Args:
        on_item: called when an item can be taken or the subscription ended; must not block.
    """

    def __init__(
        self,
        document: ContextId,
        on_close: Callable[[Subscription], None],
        on_item: Callable[[], None] | None = None,
    ) -> None:
        self.document = document
        self._on_close = on_close
        self._on_item = on_item
        self._items: deque[Item] = deque()
        self._size_bytes = 0
        self._error: TallystickError | None = None
        self._waiting: asyncio.Future[None] | None = None

    def __aiter__(self) -> AsyncIterator[Item]:
        return self

    async def __anext__(self) -> Item:
        """Wait for the next item. Raises as `take`."""
        while (item := self.take()) is None:
            self._waiting = asyncio.get_running_loop().create_future()
            await self._waiting
        return item

    def take(self) -> Item | None:
        """Return the next item, or None if the queue is empty.

        Raises:
            NotFound: the document was deleted.
            Unavailable: STOPPING, the node is stopping.
        """
        if not self._items:
            if self._error is not None:
                raise self._error
            return None
        item = self._items.popleft()
        if isinstance(item, UpdateItem):
            self._size_bytes -= len(item.update) + _OVERHEAD_BYTES
        return item

    def drain(self) -> None:
        """Discard the queue, for an owner that reads the document itself. Raises as `take`."""
        while self.take() is not None:
            pass

    def close(self) -> None:
        """Unsubscribe."""
        self._items.clear()
        self._on_close(self)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # Called by `Subscribers`.

    def push(self, pushed: UpdateItem) -> None:
        """Append an update, or replace the queue by a `ResyncItem` if it would grow too large."""
        size_bytes = len(pushed.update) + _OVERHEAD_BYTES
        if self._size_bytes + size_bytes > SUBSCRIBER_BYTES:
            self.require_resync()
            return
        if self._items and isinstance(self._items[-1], ResyncItem):
            return  # the pending diff will include it
        self._items.append(pushed)
        self._size_bytes += size_bytes
        self._wake()

    def require_resync(self) -> None:
        """Replace the queue by a `ResyncItem`."""
        moved = [item for item in self._items if isinstance(item, EpochItem)][-1:]
        self._items = deque([*moved, ResyncItem()])
        self._size_bytes = 0
        self._wake()

    def move(self, document: ContextId, number: int, log: bytes = b"") -> None:
        """Replace the queue by an `EpochItem`; the new epoch contains the queued updates."""
        self.document = document
        self._items = deque([EpochItem(document, number, log)])
        self._size_bytes = 0
        self._wake()

    def end(self, error: TallystickError) -> None:
        """End the subscription with an error. Queued items may still be taken."""
        self._error = self._error or error
        self._wake()

    def _wake(self) -> None:
        waiting, self._waiting = self._waiting, None
        if waiting is not None and not waiting.done():
            waiting.set_result(None)
        if self._on_item is not None:
            self._on_item()


class _Open:
    """Subscriptions of one document."""

    __slots__ = ("number", "subscribers")

    def __init__(self) -> None:
        self.subscribers: dict[Subscription, None] = {}
        self.number = 0
        """Number of the newest update that was delivered; 0 if unknown."""


class Subscribers:
    """Subscriptions by document. Its length is the number of subscriptions."""

    def __init__(self) -> None:
        self._open: dict[bytes, _Open] = {}
        self.on_change: Callable[[bytes], None] = lambda _guid: None
        """Gets the guid of each document that may have changed, whether it has subscribers or not."""

    def __len__(self) -> int:
        return sum(len(opened.subscribers) for opened in self._open.values())

    def documents(self) -> list[bytes]:
        """Return the guids of documents with subscribers."""
        return list(self._open)

    def of(self, guid: bytes) -> int:
        """Return the number of subscribers of a document."""
        opened = self._open.get(guid)
        return len(opened.subscribers) if opened else 0

    def subscribe(self, document: ContextId, on_item: Callable[[], None] | None = None) -> Subscription:
        """Subscribe to the updates merged into a document from now on. Close the subscription after use."""
        opened = self._open.setdefault(document.guid, _Open())
        subscription = Subscription(document, self._unsubscribe, on_item)
        opened.subscribers[subscription] = None
        return subscription

    def push(self, document: ContextId, pushed: UpdateItem, sender: Subscription | None) -> None:
        """Deliver an update to all subscribers except its sender; after a gap in the numbers, make all resync."""
        self.on_change(document.guid)
        opened = self._open.get(document.guid)
        if opened is None:
            return
        leads_on = opened.number in (0, pushed.number - 1)
        opened.number = max(opened.number, pushed.number)
        for subscription in opened.subscribers:
            if not leads_on:
                subscription.require_resync()
            elif subscription is not sender and subscription.document == document:
                subscription.push(pushed)

    def require_resync(self, guid: bytes) -> None:
        """Make all subscribers of a document resync."""
        self.on_change(guid)
        opened = self._open.get(guid)
        if opened is not None:
            opened.number = 0
            for subscription in opened.subscribers:
                subscription.require_resync()

    def move(self, document: ContextId, number: int, log: bytes = b"") -> None:
        """Move the subscribers of a document to its new epoch; `number` and `log` are those of `EpochItem`."""
        self.on_change(document.guid)
        opened = self._open.get(document.guid)
        if opened is not None:
            opened.number = 0
            for subscription in opened.subscribers:
                if subscription.document.epoch < document.epoch:
                    subscription.move(document, number, log)

    def end(self, guid: bytes, error: TallystickError) -> None:
        """End the subscriptions of a deleted document."""
        opened = self._open.pop(guid, None)
        for subscription in list(opened.subscribers) if opened else ():
            subscription.end(error)

    def stop(self) -> None:
        """End all subscriptions because the node is stopping."""
        for opened in self._open.values():
            for subscription in list(opened.subscribers):
                subscription.end(Unavailable("this node is stopping", reason=Reason.STOPPING))

    def _unsubscribe(self, subscription: Subscription) -> None:
        opened = self._open.get(subscription.document.guid)
        if opened is None:
            return
        opened.subscribers.pop(subscription, None)
        if not opened.subscribers:
            del self._open[subscription.document.guid]
