"""Edits that were refused permanently: handed back by `flush` and to listeners, and kept until they are forgotten."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from tallystick.contexts.changes import Change
from tallystick.contexts.limits import REFUSED_BYTES, REFUSED_EDITS
from tallystick.contexts.store import RefusedRow, Store
from tallystick.contexts.subscribers import call_each
from tallystick.errors import TallystickError

_ALL: Final = 2**63 - 1


@dataclass(frozen=True, slots=True)
class Refusal:
    """An edit that was refused. It is not part of the document, unless it `may_be_stored`.

    Attributes:
        error: reason of the refusal.
        update: the edit in Yjs's update format v1.
        changes: what the edit changed, as `Context.changes` reports it, with the positions that its author saw. A
            removal from a list or text has the removed content in `old`. If `error.metadata` has `deletions`, the
            replica no longer knows all that the edit deleted.
        may_be_stored: the edit was sent before, to a node that may have stored it. Look at the content before you make
            the edit again.

    Example:
        for change in refusal.changes:
            print(change.kind, change.path, change.new)
    """

    error: TallystickError
    cause: str
    time_unix_ms: int
    update: bytes
    changes: tuple[Change, ...] = ()
    may_be_stored: bool = False


class RejectedEdits:
    """The refused edits of one replica. Its length is the number that `flush` has not reported yet."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._kept: deque[RefusedRow] = deque()
        self._size_bytes = 0
        self._last_id = 0
        self._flushed_id = 0  # `flush` has reported the edits up to this one
        self._reported_id = 0  # `flush` or a listener has reported the edits up to this one
        self._listeners: list[Callable[[Refusal], None]] = []

    def __len__(self) -> int:
        return min(self._last_id - self._flushed_id, len(self._kept))

    @property
    def kept(self) -> list[Refusal]:
        """All refused edits that were not forgotten, oldest first."""
        return self._after(0)

    def load(self, rows: Iterable[RefusedRow], reported_id: int) -> None:
        """Take over the refused edits of a store, of which earlier processes reported those up to `reported_id`."""
        self._kept = deque(rows)
        self._size_bytes = sum(len(row.update) for row in self._kept)
        self._flushed_id = self._reported_id = reported_id
        self._last_id = max(reported_id, self._kept[-1].id if self._kept else 0)

    def add(self, refusal: Refusal) -> None:
        """Record a refused edit, and call the listeners."""
        self._last_id += 1
        row = RefusedRow(
            self._last_id, refusal.error, refusal.cause, refusal.time_unix_ms, refusal.update, refusal.changes,
            refusal.may_be_stored,
        )  # fmt: skip
        self._kept.append(row)
        self._size_bytes += len(row.update)
        self._store.add_refused(row)
        while len(self._kept) > REFUSED_EDITS or self._size_bytes > REFUSED_BYTES:
            self._forget_through(self._kept[0].id)
        if self._listeners:
            self._mark_reported()
            call_each(self._listeners, refusal, "on_refused")

    def forget(self) -> None:
        """Drop the refused edits, also from the store."""
        self._forget_through(self._last_id)
        self._mark_reported()

    def reset(self) -> None:
        """Remove what the store has of the refused edits of another document."""
        self._store.forget_refused(_ALL)
        self._store.mark_reported(0)

    def listen(self, callback: Callable[[Refusal], None]) -> Callable[[], None]:
        """Call the function with each refused edit not reported yet. Return a function that unsubscribes it."""
        self._listeners.append(callback)
        unheard = self._after(self._reported_id)
        self._mark_reported()
        for refusal in unheard:
            call_each([callback], refusal, "on_refused")

        def remove() -> None:
            if callback in self._listeners:
                self._listeners.remove(callback)

        return remove

    def raise_first(self) -> None:
        """Raise the error of the first edit that was refused since the last call, if there is one."""
        if len(self):
            refusals, self._flushed_id = self._after(self._flushed_id), self._last_id
            self._mark_reported()
            raise _error_of(refusals)

    def unheard(self) -> TallystickError | None:
        """Return the error of the first refused edit that neither `flush` nor a listener has reported, once."""
        refusals = self._after(self._reported_id)
        self._mark_reported()
        return _error_of(refusals) if refusals else None

    def _after(self, row_id: int) -> list[Refusal]:
        return [Refusal(*row[1:]) for row in self._kept if row.id > row_id] if row_id < self._last_id else []

    def _mark_reported(self) -> None:
        if self._reported_id < self._last_id:
            self._reported_id = self._last_id
            self._store.mark_reported(self._last_id)

    def _forget_through(self, row_id: int) -> None:
        while self._kept and self._kept[0].id <= row_id:
            self._size_bytes -= len(self._kept.popleft().update)
        self._store.forget_refused(row_id)


def _error_of(refusals: list[Refusal]) -> TallystickError:
    """Return the error of the first refusal, with all of them in its attribute `refusals`."""
    error = refusals[0].error
    metadata = {**error.metadata, "refused_edits": str(len(refusals))}
    found = type(error)(error.message, reason=error.reason, metadata=metadata)
    found.__cause__ = error
    vars(found)["refusals"] = tuple(refusals)
    return found
