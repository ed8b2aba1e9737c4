"""The move of a replica to a new generation of its document: what became of its edits of the old one.

- Nodes convert such edits, or refuse them one by one. The new document is fetched when each has its answer.
- A node converts an edit only after it has seen all earlier late edits of the writer. So none leaves the outbox before
  the move ends, and each stream sends them all again, except those that were refused for good.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from copy import replace
from operator import attrgetter
from typing import Final, NamedTuple

from tallystick.contexts.store import AckLevel, Row
from tallystick.contexts.unsent_edits import EditGroup, UnsentEdits
from tallystick.errors import TallystickError

MOVE_ROUNDS: Final = 4
"""Number of times that the new document is fetched while newer edits would have to be handed back."""


class NotConverted(NamedTuple):
    """A node's refusal of a late edit. `may_be_stored`: the edit was sent before, to a node whose answer is unknown."""

    error: TallystickError
    may_be_stored: bool


class EpochMove:
    """One move, over any number of streams.

    Attributes:
        rows: the edits that nodes are asked to convert, in order.
        refused: by id, those that were refused.
        queue: the edits that the current stream sends.
        local_id: id up to which a node has stored all edits.
    """

    def __init__(self) -> None:
        self.rows: list[Row] = []
        self.refused: dict[int, NotConverted] = {}
        self.queue = UnsentEdits()
        self.local_id = 0
        self._rounds = 0
        self._alone: set[int] = set()
        self._converted: set[int] = set()
        self._sent_id = 0
        self._unanswered: deque[EditGroup] = deque()
        self._stored: deque[EditGroup] = deque()

    @property
    def last_id(self) -> int:
        """Id of the newest edit that nodes are asked to convert."""
        return self.rows[-1].id if self.rows else 0

    @property
    def is_answered(self) -> bool:
        """Whether the current stream has nothing more to send or to wait for."""
        return not (self.queue.has_unsent or self._unanswered or self._stored)

    @property
    def is_done(self) -> bool:
        """Whether each edit is refused, or converted and stored by a majority."""
        return len(self._converted) + len(self.refused) == len(self.rows)

    def needs_round(self, handed_back_id: int) -> bool:
        """Count a fetched document, and return whether to drop it: a node may convert this edit, which it never got."""
        self._rounds += 1
        return handed_back_id > self.last_id and not self.refused and self._rounds < MOVE_ROUNDS

    def begin_stream(self, pending: Sequence[Row], sent_id: int) -> None:
        """Prepare to send the pending edits, of which earlier streams may have sent those up to `sent_id`."""
        last_id = self.last_id
        self.rows += [row for row in pending if row.id > last_id]
        self._sent_id = sent_id
        self._unanswered.clear()
        self._stored.clear()
        self.queue = UnsentEdits()
        for row in self.rows:
            if row.id not in self.refused:  # a copy, which the queue does not merge with others
                self.queue.add(replace(row, level=AckLevel.MADE, goes_alone=row.id in self._alone))

    def next_group(self, now_s: float) -> EditGroup | None:
        """Return the next edits to send, or None."""
        group = self.queue.next_group(now_s)
        if group is not None:
            self._unanswered.append(group)
        return group

    def on_ack(self, number: int, level: AckLevel) -> None:
        """Record an acknowledgement, which covers all groups up to this one that were not refused."""
        self.queue.on_ack(number, AckLevel.LOCAL)
        while self._unanswered and self._unanswered[0].number <= number:
            self._stored.append(self._unanswered.popleft())
            if not self.refused and not self._alone:
                self._on_stored(self._stored[-1].last_id)
        while level is AckLevel.QUORUM and self._stored and self._stored[0].number <= number:
            self._converted.update(row.id for row in self._stored.popleft().rows)

    def _on_stored(self, through_id: int) -> None:
        first, end = (bisect_right(self.rows, row_id, key=attrgetter("id")) for row_id in (self.local_id, through_id))
        for row in self.rows[first:end]:
            row.level = AckLevel.LOCAL
        self.local_id = max(self.local_id, through_id)

    def on_refused(self, number: int, error: TallystickError) -> None:
        """Record a refusal. A group that was sent before is sent again edit by edit, since a part may be stored."""
        group = next((group for group in self._unanswered if group.number == number), None)
        if group is None:
            return
        self._unanswered.remove(group)
        self.queue.on_ack(number, AckLevel.LOCAL)  # makes room for the next groups
        ids = [row.id for row in group.rows if row.id not in self._converted]
        if len(group.rows) > 1 and ids and ids[0] <= self._sent_id:
            self._alone.update(row_id for row_id in ids if row_id <= self._sent_id)
            ids = [row_id for row_id in ids if row_id > self._sent_id]
        self.refused.update((row_id, NotConverted(error, row_id <= self._sent_id)) for row_id in ids)
