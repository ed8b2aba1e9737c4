"""Checks whether a context changed after a given cursor.

- If this node is behind the caller, it reports no change.
- Deletions are not part of state vectors. If those are equal, the digests of deletions are compared, or the numbers if
  both cursors are of this node's log. Else deletions cannot be detected.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Sequence

from google.protobuf.message import DecodeError

from tallystick.errors import Invalid, NotFound, Reason, Unavailable
from tallystick.v1 import causality_pb2, common_pb2, context_pb2
from tallystick_node.contexts.hub.hub import DocumentHub
from tallystick_node.contexts.hub.subscribers import Subscription
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.services.documents import DocumentService
from tallystick_node.contexts.services.registry import ContextRegistry
from tallystick_node.contexts.updates import state_vectors


class CursorChanges:
    """Reports how contexts have changed since a client read them, for `CausalityServicer`."""

    def __init__(self, registry: ContextRegistry, merged: DocumentService, hub: DocumentHub) -> None:
        self._registry = registry
        self._merged = merged
        self._hub = hub

    async def changed(
        self, namespace: str, seen: common_pb2.ObservedContext, timeout_s: float
    ) -> causality_pb2.ChangedContext | None:
        """Return the change of a context after a cursor, or None; see `ContextChanges`."""
        cursor = _cursor(seen)
        changed = causality_pb2.ChangedContext(name=seen.name, guid=seen.guid)
        try:
            record = self._registry.info(namespace, seen.name)
        except NotFound:
            changed.change = causality_pb2.CHANGE_KIND_GONE
            return changed
        if seen.guid and record.guid != seen.guid:
            changed.change = causality_pb2.CHANGE_KIND_ANOTHER
            return changed
        try:
            async with asyncio.timeout(timeout_s):
                described = await self._merged.described(record)
        except TimeoutError:
            raise Unavailable("the document worker of this node does not answer", reason=Reason.WORKER_DOWN) from None
        if not _has_more(described.cursor, record.epoch, cursor):
            return None
        changed.change = causality_pb2.CHANGE_KIND_MORE
        changed.cursor = described.cursor.SerializeToString(deterministic=True)
        return changed

    @contextlib.contextmanager
    def listen(
        self, namespace: str, seen: Sequence[common_pb2.ObservedContext], wake: Callable[[], None]
    ) -> Iterator[None]:
        """Call `wake` on each edit of these contexts; see `ContextChanges`. Missing contexts are skipped."""
        subscriptions: list[Subscription] = []

        def woken() -> None:
            for each in subscriptions:
                with contextlib.suppress(NotFound, Unavailable):  # their end is reported by the registry
                    each.drain()
            wake()

        try:
            for context in seen:
                with contextlib.suppress(NotFound):
                    record = self._registry.info(namespace, context.name)
                    document = ContextId(record.guid, record.epoch)
                    subscriptions.append(self._hub.audience.subscribe(document, woken))
            yield
        finally:
            for each in subscriptions:
                each.close()


def _cursor(seen: common_pb2.ObservedContext) -> context_pb2.Cursor:
    try:
        return context_pb2.Cursor.FromString(seen.cursor)
    except DecodeError:
        raise Invalid("cannot read a cursor", metadata={"field": "observed.contexts.cursor"}) from None


def _has_more(present: context_pb2.Cursor, epoch: int, seen: context_pb2.Cursor) -> bool:
    """Whether a document of this node contains something that a cursor does not cover."""
    if seen.epoch != epoch:
        return seen.epoch < epoch
    here, there = state_vectors.decode(present.state_vector), state_vectors.decode(seen.state_vector)
    if not state_vectors.includes(there, here):
        return True
    if not state_vectors.includes(here, there):
        return False
    if seen.deletes_digest:
        return present.deletes_digest != seen.deletes_digest
    return bool(seen.log) and present.log == seen.log and present.number > seen.number
