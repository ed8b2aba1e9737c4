"""Outbox: local edits, in order, until a majority has acknowledged them.

- An edit stays until its `QUORUM` acknowledgement: a node may fail before it has replicated the edit, which is then
  sent to another node. Sending an edit twice does no harm.
- Waiting edits of the same writer, generation and cause are sent as one update (`EditGroup`). The edits of a refused
  group are sent again one by one, so that only the invalid one is refused.
- If many edits wait, as in a long partition, neighbours that one node has stored are merged.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

import pycrdt
from msgspec import Struct

from tallystick.contexts.limits import (
    GROUP_BYTES,
    GROUP_SPAN_MS,
    GROUP_UPDATES,
    OUTBOX_BYTES,
    OUTBOX_UPDATES,
    UNANSWERED,
)
from tallystick.contexts.store import AckLevel, Row
from tallystick.contexts.typed_document import convert_panics
from tallystick.errors import Overloaded

MERGE_FROM: Final = 1024
"""Number of waiting edits from which those that a node has stored are merged."""


class EditGroup(Struct, frozen=True):
    """Edits that are sent as one update.

    Attributes:
        number: position in the stream, from 1.
        rows: the edits, in order.
        sent_s: monotonic time of sending, in seconds.
    """

    number: int
    rows: tuple[Row, ...]
    update: bytes
    sent_s: float

    @property
    def last_id(self) -> int:
        """Id of the newest edit in the group."""
        return self.rows[-1].id


class UnsentEdits:
    """The edits of one replica that no majority has acknowledged."""

    def __init__(self) -> None:
        self._rows: deque[Row] = deque()  # sent ones first
        self._size_bytes = 0
        self._unsent: deque[Row] = deque()
        self._sent: deque[EditGroup] = deque()  # groups that no node has acknowledged
        self._synced: deque[tuple[int, int]] = deque()  # number and last id of groups that one node has stored
        self._next = 1
        self._merges_at = MERGE_FROM
        self.local_id = 0
        self.made_id = 0
        self._sent_id = 0  # of the newest edit that was sent on any stream

    def __len__(self) -> int:
        return len(self._rows)

    @property
    def rows(self) -> tuple[Row, ...]:
        """All edits, oldest first."""
        return tuple(self._rows)

    @property
    def has_unsent(self) -> bool:
        """Whether there are edits to send."""
        return bool(self._unsent)

    @property
    def unreceived(self) -> int:
        """Number of edits that no node has acknowledged."""
        return sum(row.level < AckLevel.LOCAL for row in self._rows)

    @property
    def undecided(self) -> int:
        """Number of edits that were sent without an answer, so that a node may have stored them."""
        return sum(row.level < AckLevel.LOCAL and row.id <= self._sent_id for row in self._rows)

    @property
    def quorum_id(self) -> int:
        """Id up to which all edits are acknowledged by a majority, or refused."""
        return self.first_id - 1

    @property
    def first_id(self) -> int:
        """Id of the oldest edit; if there are none, the id after the newest."""
        return _first_id(self._rows[0]) if self._rows else self.made_id + 1

    def check_capacity(self) -> None:
        """Check that there is space for another edit.

        Raises:
            Overloaded: too many edits are waiting.
        """
        if self._size_bytes >= OUTBOX_BYTES or len(self._rows) >= OUTBOX_UPDATES:
            raise Overloaded(
                f"{len(self._rows)} edits of {self._size_bytes} bytes wait for a majority; retry when they are stored",
                metadata={"limit": str(OUTBOX_BYTES), "limit_updates": str(OUTBOX_UPDATES)},
            )

    def add(self, row: Row) -> None:
        """Add an edit."""
        self._rows.append(row)
        self._unsent.append(row)
        self._size_bytes += len(row.update)
        self.made_id = row.id
        if len(self._rows) >= self._merges_at:
            self._merge()
            self._merges_at = max(MERGE_FROM, 2 * len(self._rows))  # doubling keeps the number of merge runs small

    def restart(self) -> None:
        """Mark all edits as unsent, for a new stream."""
        self._sent.clear()
        self._synced.clear()
        self._unsent = deque(self._rows)
        self._next = 1

    def next_group(self, now_s: float) -> EditGroup | None:
        """Return the next edits to send; None if there are none or too many are unacknowledged."""
        if not self._unsent or len(self._sent) >= UNANSWERED:
            return None
        rows = [self._unsent.popleft()]
        size_bytes = len(rows[0].update)
        while self._unsent and len(rows) < GROUP_UPDATES and _fits(rows[0], self._unsent[0]):
            size_bytes += len(self._unsent[0].update)
            if size_bytes > GROUP_BYTES:
                break
            rows.append(self._unsent.popleft())
        group = EditGroup(self._next, tuple(rows), _merge_updates(rows), now_s)
        self._next += 1
        self._sent_id = max(self._sent_id, group.last_id)
        self._sent.append(group)
        return group

    def mark_all_sent(self) -> None:
        """Record that all edits were sent in another way than as groups, so that a node may have them."""
        self._sent_id = self.made_id

    def oldest_unacknowledged_s(self) -> float | None:
        """Return when the oldest unacknowledged group was sent, or None."""
        return self._sent[0].sent_s if self._sent else None

    def on_ack(self, number: int, level: AckLevel) -> None:
        """Record that a group and all before it have reached this level."""
        while self._sent and self._sent[0].number <= number:
            group = self._sent.popleft()
            self._synced.append((group.number, group.last_id))
            self.local_id = max(self.local_id, group.last_id)
            for row in group.rows:
                row.level = max(row.level, AckLevel.LOCAL)
        if level is AckLevel.QUORUM:
            last_id = 0
            while self._synced and self._synced[0][0] <= number:
                last_id = self._synced.popleft()[1]
            self._drop(last_id)

    def done(self, through_id: int) -> None:
        """Remove edits up to this id: a new generation of the document contains them."""
        self._drop(through_id)
        self.local_id = max(self.local_id, through_id)

    def group(self, number: int) -> EditGroup | None:
        """Return an unacknowledged group by its number, or None."""
        return next((group for group in self._sent if group.number == number), None)

    def pop_from(self, from_id: int) -> list[Row]:
        """Remove and return the edits from this id on. All others are sent again."""
        out = [row for row in self._rows if row.id >= from_id]
        kept = [row for row in self._rows if row.id < from_id]
        self._rows = deque(kept)
        self._size_bytes = sum(len(row.update) for row in kept)
        self.restart()
        return out

    def _drop(self, through_id: int) -> None:
        while self._rows and self._rows[0].id <= through_id:
            self._size_bytes -= len(self._rows.popleft().update)
        while self._unsent and self._unsent[0].id <= through_id:
            self._unsent.popleft()

    def _merge(self) -> None:
        """Merge edits that one node has stored, but no majority. Groups that were sent keep their own rows."""
        kept: deque[Row] = deque()
        run: list[Row] = []
        for row in self._rows:
            if run and not (row.level is AckLevel.LOCAL and _fits(run[0], row) and len(run) < GROUP_UPDATES):
                kept.append(_merge_rows(run))
                run = []
            run.append(row)
        kept.extend([_merge_rows(run)] if run else [])
        self._rows = kept
        self._size_bytes = sum(len(row.update) for row in kept)


def _fits(first: Row, other: Row) -> bool:
    """Return whether two edits may be sent as one update."""
    return (
        first.writer == other.writer
        and first.epoch == other.epoch
        and first.cause == other.cause
        and not (first.goes_alone or other.goes_alone)
        and abs(other.time_unix_ms - first.time_unix_ms) <= GROUP_SPAN_MS
    )


def _merge_updates(rows: Iterable[Row]) -> bytes:
    updates = [row.update for row in rows]
    if len(updates) == 1:
        return updates[0]
    with convert_panics():
        return pycrdt.merge_updates(*updates)


def _merge_rows(rows: list[Row]) -> Row:
    if len(rows) == 1 or rows[0].level is not AckLevel.LOCAL:
        return rows[0]
    last = rows[-1]
    return Row(
        id=last.id,
        update=_merge_updates(rows),
        is_local=True,
        writer=last.writer,
        epoch=last.epoch,
        time_unix_ms=last.time_unix_ms,
        actor=last.actor,
        cause=last.cause,
        level=AckLevel.LOCAL,
        first_id=_first_id(rows[0]),
    )


def _first_id(row: Row) -> int:
    return row.first_id or row.id
