"""Tracks how much of this node's update logs other nodes have on disk, and which updates have reached a majority.

- A majority is one of the current voters. This node counts if it is a voter; learners never count.
- Acknowledgements are cumulative numbers of this node's update log of a document. A log that restarts, after its
  damaged document was fetched again, has none.
- A peer reports two numbers: up to where it has the edits sent by this node, and up to where it has the complete log.
  An edit that was already known here was never sent, so only an acknowledgement of the complete log covers it.
- The table is bounded; documents at quorum are evicted first. `DocumentHub.reached_quorum` announces an evicted
  document again, which makes peers repeat their acknowledgements.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable
from typing import Final

from tallystick.errors import NotFound, Reason, TallystickError
from tallystick_node.contexts.ids import ContextId

ACKED_DOCUMENTS: Final = 10_000
"""Maximum number of documents whose acknowledgements are kept."""


class _Log:
    """Progress of each peer in one update log, and the callers that wait for a quorum."""

    __slots__ = ("newest", "offered", "pushed", "waiting", "whole")

    def __init__(self) -> None:
        self.newest = 0
        self.offered = 0
        """Newest number returned for an edit that was known already, and so was never sent to peers."""
        self.pushed: dict[str, int] = {}
        self.whole: dict[str, int] = {}
        self.waiting: list[tuple[int, int, asyncio.Future[int]]] = []

    def reset(self) -> None:
        self.offered = 0
        self.pushed.clear()
        self.whole.clear()

    def of(self, peer_id: str) -> int:
        """Return the number up to which a peer has the log."""
        whole = self.whole.get(peer_id, 0)
        return max(whole, self.pushed.get(peer_id, 0)) if whole >= self.offered else whole


class QuorumTracker:
    """Acknowledgements by document, and callers that wait for a quorum.

    Args:
        node_id: id of this node.
        voters: returns the node ids of the current voters.
    """

    def __init__(self, node_id: str, voters: Callable[[], frozenset[str]]) -> None:
        self._node_id = node_id
        self._voters = voters
        self._logs: dict[ContextId, _Log] = {}
        self._waiters = 0

    def __len__(self) -> int:
        return len(self._logs)

    def pending(self) -> list[tuple[ContextId, int]]:
        """Return documents whose newest update is not at quorum, with its number, to be announced to peers."""
        return [(document, log.newest) for document, log in self._logs.items() if self._quorum(log) < log.newest]

    def record_merged(self, document: ContextId, number: int, *, is_novel: bool = True) -> None:
        """Record the number of an edit by this node's clients that is on disk here."""
        log = self._log(document)
        if number < log.newest or (is_novel and number == log.newest):
            log.reset()  # the log restarted, so earlier acknowledgements are void
        if not is_novel:
            log.offered = number
        log.newest = number
        self._resolve_waiting(log)

    def record_ack(self, peer_id: str, document: ContextId, number: int, whole: int = 0) -> None:
        """Record that a peer stored the edits sent by this node up to `number`, and the complete log up to `whole`."""
        log = self._logs.get(document)
        if log is not None and number <= log.newest:
            log.pushed[peer_id] = max(log.pushed.get(peer_id, 0), number)
            log.whole[peer_id] = max(log.whole.get(peer_id, 0), min(whole, number))
            self._resolve_waiting(log)

    def check_waiting(self) -> None:
        """Check all waiting callers again, because the voters may have changed."""
        for log in self._logs.values():
            self._resolve_waiting(log)

    def move_waiting(self, document: ContextId, number: int) -> None:
        """Move the callers that wait for a document's old epoch to the new one.

        The content at the start of the new epoch is committed, so it needs no quorum. `number` is the last update that
        this node carried over into its new log, or 0.
        """
        waiting = [
            waiter
            for old in [each for each in self._logs if each.guid == document.guid and each.epoch < document.epoch]
            for waiter in self._logs.pop(old).waiting
        ]
        log = self._log(document)
        log.newest = max(log.newest, number)
        for _, order, future in waiting:
            heapq.heappush(log.waiting, (number, order, future))
        self._resolve_waiting(log)

    def quorum(self, document: ContextId) -> int:
        """Return the newest number known to be on a majority of voters, or 0."""
        log = self._logs.get(document)
        return self._quorum(log) if log is not None else 0

    def contains(self, document: ContextId) -> bool:
        """Whether acknowledgements of this document are kept."""
        return document in self._logs

    def remove(self, guid: bytes, error: TallystickError | None = None) -> None:
        """Remove a document; its waiting callers get the error, or NotFound if there is none."""
        for document in [document for document in self._logs if document.guid == guid]:
            for _, _, future in self._logs.pop(document).waiting:
                if not future.done():
                    future.set_exception(error or NotFound("the context was deleted", reason=Reason.CONTEXT_NOT_FOUND))

    async def wait_quorum(self, document: ContextId, number: int) -> int:
        """Wait until a majority has the log up to `number`; return the number at quorum. The caller sets a timeout.

        Raises:
            NotFound: the document was deleted meanwhile.
        """
        log = self._log(document)
        log.newest = max(log.newest, number)
        quorum = self._quorum(log)
        if quorum >= number:
            return quorum
        self._waiters += 1
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        heapq.heappush(log.waiting, (number, self._waiters, future))
        try:
            return await future
        finally:
            if future.cancelled():
                log.waiting = [waiting for waiting in log.waiting if not waiting[2].done()]
                heapq.heapify(log.waiting)

    def _log(self, document: ContextId) -> _Log:
        log = self._logs.get(document)
        if log is None:
            if len(self._logs) >= ACKED_DOCUMENTS:
                self._drop()
            log = self._logs[document] = _Log()
        return log

    def _drop(self) -> None:
        """Evict the oldest document at quorum, or else the oldest without waiting callers."""
        idle = [document for document, log in self._logs.items() if not log.waiting]
        settled = (document for document in idle if self._quorum(self._logs[document]) >= self._logs[document].newest)
        dropped = next(settled, idle[0] if idle else None)
        if dropped is not None:
            del self._logs[dropped]

    def _quorum(self, log: _Log) -> int:
        voters = self._voters()
        numbers = sorted(log.newest if voter == self._node_id else log.of(voter) for voter in voters)
        return numbers[(len(numbers) - 1) // 2] if numbers else 0

    def _resolve_waiting(self, log: _Log) -> None:
        if not log.waiting:
            return
        quorum = self._quorum(log)
        while log.waiting and log.waiting[0][0] <= quorum:
            _, _, future = heapq.heappop(log.waiting)
            if not future.done():
                future.set_result(quorum)
