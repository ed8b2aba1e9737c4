"""Tracks how much of other nodes' update logs is stored here, to check cursors that clients got from those nodes.

- A log is here up to n if a diff up to n was merged, or if it was here up to n - 1 and update n was merged. Nodes do
  not forward updates of others, so a gap in the numbers ends what is known.
- A node that lost a document restarts its log. This shows by a new log name, or by new content under an old number.
- After a restart, a peer may have an older disk, and the document worker of this node an empty one. Then nothing is
  known.
- The table is bounded; the least recently used entries are evicted. Requesting a diff restores them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, NamedTuple

from tallystick._common.shield import shield
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.replication.limits import COVERED_DOCUMENTS


class _Known(NamedTuple):
    """Number up to which the log of this name is stored here."""

    log: bytes
    number: int


_NOTHING: Final = _Known(b"", 0)


class Coverage:
    """Implements `LogCoverage` for all documents and peers.

    Args:
        ask: requests a diff of a document from a node; returns False if that node is not connected.
        worker_of: returns the number of the current document worker, which increases with each restart.
    """

    def __init__(
        self,
        ask: Callable[[str, ContextId], bool],
        worker_of: Callable[[], int] = lambda: 0,
        max_documents: int = COVERED_DOCUMENTS,
    ) -> None:
        self._ask = ask
        self._worker_of = worker_of
        self._worker = 0
        self._max_documents = max_documents
        self._numbers: dict[tuple[str, ContextId], _Known] = {}  # least recently used first
        self._waiting: dict[tuple[str, ContextId], list[tuple[_Known, asyncio.Future[None]]]] = {}
        self._diffs: dict[tuple[str, ContextId], asyncio.Future[None]] = {}

    def holds(self, node_id: str, document: ContextId, number: int, log: bytes = b"") -> bool:
        """Whether a node's log of this name is known to be on this disk up to `number`."""
        known = self._of(node_id, document)
        return known.log == log and known.number >= number

    async def catch_up(self, node_id: str, document: ContextId, number: int, log: bytes = b"") -> None:
        """Request missing edits from a node, and wait until its log is here up to `number`. Set a timeout."""
        if self.holds(node_id, document, number, log):
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiting = self._waiting.setdefault((node_id, document), [])
        waiting.append((_Known(log, number), future))
        try:
            self._ask(node_id, document)
            await future
        finally:
            waiting.remove((_Known(log, number), future))
            if not waiting and self._waiting.get((node_id, document)) is waiting:
                del self._waiting[node_id, document]

    async def next_diff(self, node_id: str, document: ContextId) -> None:
        """Request a diff from a node, and wait until one is merged. Set a timeout."""
        key = (node_id, document)
        future = self._diffs.get(key)
        if future is None or future.done():
            future = self._diffs[key] = asyncio.get_running_loop().create_future()
        self._ask(node_id, document)
        try:
            await shield(future)
        finally:
            if self._diffs.get(key) is future:
                del self._diffs[key]

    def needed_from(self, node_id: str) -> list[ContextId]:
        """Return the documents for which callers wait, to request them once a node connects."""
        return [document for waited_id, document in self._waiting if waited_id == node_id]

    def record_update(
        self, node_id: str, document: ContextId, number: int, log: bytes = b"", *, is_novel: bool
    ) -> None:
        """Record that an update of a node was merged."""
        known = self._of(node_id, document)
        is_same = known.log == log
        if number == (known.number + 1 if is_same else 1):
            self._set(node_id, document, _Known(log, number))
        elif not is_same or (number <= known.number and is_novel):
            self._numbers.pop((node_id, document), None)

    def record_diff(self, node_id: str, document: ContextId, number: int, log: bytes = b"", *, is_novel: bool) -> None:
        """Record that a diff of a node up to `number` was merged."""
        awaited = self._diffs.get((node_id, document))
        if awaited is not None and not awaited.done():
            awaited.set_result(None)
        known = self._of(node_id, document)
        if known.log != log or number > known.number or (number < known.number and is_novel):
            self._set(node_id, document, _Known(log, number))

    def remove_node(self, node_id: str) -> None:
        """Remove what is known of a node's logs, because it restarted."""
        self._numbers = {key: number for key, number in self._numbers.items() if key[0] != node_id}

    def remove(self, guid: bytes) -> None:
        """Remove what is known of a document that was lost here."""
        self._numbers = {key: number for key, number in self._numbers.items() if key[1].guid != guid}

    def _of(self, node_id: str, document: ContextId) -> _Known:
        worker = self._worker_of()
        if worker != self._worker:
            self._worker = worker
            self._numbers.clear()
        known = self._numbers.pop((node_id, document), None)
        if known is None:
            return _NOTHING
        self._numbers[node_id, document] = known
        return known

    def _set(self, node_id: str, document: ContextId, known: _Known) -> None:
        self._numbers.pop((node_id, document), None)
        self._numbers[node_id, document] = known
        if len(self._numbers) > self._max_documents:
            del self._numbers[next(iter(self._numbers))]
        for wanted, future in self._waiting.get((node_id, document), ()):
            if wanted.log == known.log and wanted.number <= known.number and not future.done():
                future.set_result(None)
