"""Limits the open documents of each connection, and ensures that only one stream uses a writer id of a document.

Two replicas that write with the same id would lose the edits of one. A new stream of the same incarnation takes the id
over, because its replica may reconnect before this node notices the disconnect; another incarnation is refused.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from msgspec import Struct, field

from tallystick.errors import Conflict, QuotaExceeded, Reason
from tallystick_node.contexts.limits import CONNECTION_DOCUMENTS
from tallystick_node.contexts.services.limits import STREAM_WRITERS


class Connections:
    """Counts open documents by connection."""

    def __init__(self) -> None:
        self._open: Counter[str] = Counter()

    @contextmanager
    def open(self, peer: str) -> Iterator[None]:
        """Count one more open document while the context manager is active.

        Raises:
            QuotaExceeded: CONNECTION_QUOTA.
        """
        if self._open[peer] >= CONNECTION_DOCUMENTS:
            raise QuotaExceeded(
                f"this connection already has {CONNECTION_DOCUMENTS} documents open, the maximum",
                reason=Reason.CONNECTION_QUOTA,
                metadata={"limit": str(CONNECTION_DOCUMENTS)},
            )
        self._open[peer] += 1
        try:
            yield
        finally:
            self._open[peer] -= 1
            if not self._open[peer]:
                del self._open[peer]


class WriterStream(Struct, eq=False):
    """Sync stream that uses writer ids.

    Attributes:
        guid: guid of its document.
        incarnation: random id that the client's replica chose when it opened the document.
        on_lost: called when another stream of this incarnation takes over.
        writers: writer ids that the stream uses, in the order of their first use.
    """

    guid: bytes
    incarnation: bytes
    on_lost: Callable[[], None]
    writers: dict[int, None] = field(default_factory=dict)


class ActiveWriterIds:
    """Streams by document and writer id."""

    def __init__(self) -> None:
        self._holders: dict[tuple[bytes, int], WriterStream] = {}

    def claim(self, holder: WriterStream, writer: int) -> None:
        """Reserve a writer id for a stream.

        Raises:
            Conflict: WRITER_IN_USE, a replica of another incarnation uses the id.
        """
        if writer in holder.writers:
            return
        if len(holder.writers) >= STREAM_WRITERS:  # edits of many starts without a node: each has an id of its own
            oldest = next(iter(holder.writers))
            del holder.writers[oldest]
            self._holders.pop((holder.guid, oldest), None)
        key = (holder.guid, writer)
        other = self._holders.get(key)
        if other is not None:
            if other.incarnation != holder.incarnation:
                raise Conflict(
                    f"another replica uses writer id {writer}",
                    reason=Reason.WRITER_IN_USE,
                    metadata={"writer": str(writer)},
                )
            other.writers.pop(writer, None)
            other.on_lost()
        self._holders[key] = holder
        holder.writers[writer] = None

    def release(self, holder: WriterStream) -> None:
        """Release all writer ids of a stream."""
        for writer in holder.writers:
            self._holders.pop((holder.guid, writer), None)
        holder.writers.clear()
