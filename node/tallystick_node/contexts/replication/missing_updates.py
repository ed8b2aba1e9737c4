"""Tracks the documents of which a peer's stream brought edits that could not be merged yet.

    complete ──merge fails──▶ missing ──request──▶ requested ──diff──▶ complete, or missing again

- While edits of a document are missing, nothing of it is acknowledged, since an acknowledgement covers all earlier
  edits. A diff that reaches the highest failed number completes it.
- Unanswered requests are repeated at growing intervals.
- The class does no I/O; the time is an argument.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct

from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.replication.limits import (
    ASK_AGAIN_MAX_S,
    ASK_AGAIN_MIN_S,
    MISSING_DOCUMENTS,
    TRY_AGAIN_MIN_S,
)


class TooManyMissingError(Exception):
    """The table of documents with missing edits is full."""


class _MissingUpdate(Struct):
    failed: int
    """Highest number that could not be merged; 0 if a diff is wanted for another reason."""
    due_s: float
    """Time of the next request."""
    merged: int = 0
    """Highest number that was merged meanwhile."""
    asked: int = 0
    """Number of requests without an answer."""
    waits: int = 0
    """Number of failed attempts to send a request."""


class MissingUpdates:
    """Missing edits of one incoming stream."""

    def __init__(self, max_documents: int = MISSING_DOCUMENTS) -> None:
        self._max_documents = max_documents
        self._missing: dict[ContextId, _MissingUpdate] = {}

    def __len__(self) -> int:
        return len(self._missing)

    def __iter__(self) -> Iterator[ContextId]:
        return iter(self._missing)

    def __contains__(self, document: object) -> bool:
        return document in self._missing

    def record_merged(self, document: ContextId, number: int) -> int:
        """Record a merged edit; return the number that may be acknowledged, or 0."""
        debt = self._missing.get(document)
        if debt is None or not debt.failed:
            return number
        debt.merged = number
        return 0

    def record_missing(self, document: ContextId, number: int, now_s: float) -> None:
        """Record an edit that could not be merged or was only announced. Number 0 requests a diff for another reason.

        Raises:
            TooMuchOwedError: the table is full, so the stream must end.
        """
        debt = self._missing.get(document)
        if debt is None:
            if len(self._missing) >= self._max_documents:
                raise TooManyMissingError(f"more than {self._max_documents} documents cannot be merged")
            self._missing[document] = _MissingUpdate(number, now_s)
        elif number:
            debt.failed = number

    def record_diff(self, document: ContextId, number: int, now_s: float) -> int:
        """Record a merged diff up to `number`; return the number that may be acknowledged, or 0."""
        debt = self._missing.get(document)
        if debt is None:
            return number
        if number < debt.failed:
            debt.due_s, debt.asked = now_s, 0  # an edit failed after the diff was made
            return 0
        del self._missing[document]
        return max(number, debt.merged)

    def postpone(self, document: ContextId, now_s: float) -> None:
        """Delay the next request, because the answer is arriving."""
        debt = self._missing.get(document)
        if debt is not None:
            debt.due_s = max(debt.due_s, now_s + ASK_AGAIN_MIN_S)

    def retry_soon(self, document: ContextId, now_s: float) -> None:
        """Request again soon, because the peer answered that it cannot send the edits now."""
        debt = self._missing.get(document)
        if debt is not None:
            debt.due_s, debt.asked = now_s + ASK_AGAIN_MIN_S, 0

    def retry_later(self, document: ContextId, now_s: float) -> None:
        """Retry later, at growing intervals, because the request could not be sent."""
        debt = self._missing.get(document)
        if debt is not None:
            debt.due_s = now_s + min(ASK_AGAIN_MAX_S, TRY_AGAIN_MIN_S * 2**debt.waits)
            debt.waits = min(debt.waits + 1, 16)
            debt.asked = max(0, debt.asked - 1)

    def retry_now(self, document: ContextId, now_s: float) -> None:
        """Retry now, because the reason for the failed attempts is gone."""
        debt = self._missing.get(document)
        if debt is not None and debt.waits:
            debt.due_s, debt.waits = now_s, 0

    def drop(self, document: ContextId) -> None:
        """Remove a document."""
        self._missing.pop(document, None)

    def next_due(self, now_s: float, limit: int) -> list[ContextId]:
        """Return documents to request now, and schedule their next request in case no answer comes."""
        due = []
        for document, debt in self._missing.items():
            if debt.due_s <= now_s:
                debt.due_s = now_s + min(ASK_AGAIN_MAX_S, ASK_AGAIN_MIN_S * 2**debt.asked)
                debt.asked = min(debt.asked + 1, 16)
                due.append(document)
                if len(due) >= limit:
                    break
        return due
