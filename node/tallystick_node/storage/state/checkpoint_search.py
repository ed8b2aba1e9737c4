"""Search the checkpoints of a log and its ancestors, in either order, with a limit on the rows that are examined.

A checkpoint is taken at the end of its log, so within a log the order of positions is also that of sequence numbers.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import closing
from typing import NamedTuple

from tallystick_node.core import limits
from tallystick_node.core.logs import CheckpointEvent
from tallystick_node.storage import limits as storage_limits
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import MAX_INTEGER, SqliteConnection
from tallystick_node.storage.state.ancestry import AncestrySegment
from tallystick_node.storage.state.checkpoints import CHECKPOINT_SELECT, checkpoint_of
from tallystick_node.storage.state.events import event_bytes


class Range(NamedTuple):
    """The global positions between two, without these."""

    after: int = 0
    before: int = MAX_INTEGER


class Search(NamedTuple):
    """A search for at most `limit` checkpoints. `matches` gets the name and the metadata of each."""

    within: Range
    newest_first: bool
    matches: Callable[[str, bytes], bool]
    limit: int


class Found(NamedTuple):
    """Checkpoints that match, perhaps none, and the range that was not examined; None if nothing is left."""

    checkpoints: list[CheckpointEvent]
    rest: Range | None


def search_checkpoints(sql: SqliteConnection, line: Sequence[AncestrySegment], search: Search) -> Found:
    """Return one page of a search.

    Raises:
        DatabaseDamagedError: a row is damaged or out of order.
    """
    found: list[CheckpointEvent] = []
    rest, size_bytes = search.within, 0
    with closing(_in_order(sql, line, search)) as checkpoints:
        for examined, taken in enumerate(checkpoints):
            if not rest.after < taken.position < rest.before:
                raise DatabaseDamagedError(sql.path, f"the checkpoint at position {taken.position} is out of order")
            size_bytes += event_bytes(taken)
            is_full = len(found) == search.limit or size_bytes > limits.PAGE_BYTES
            if examined and (is_full or examined == storage_limits.CHECKPOINTS_EXAMINED):
                return Found(found, rest)
            if search.matches(taken.name, taken.metadata):
                found.append(taken)
            rest = Range(rest.after, taken.position) if search.newest_first else Range(taken.position, rest.before)
    return Found(found, None)


def _in_order(sql: SqliteConnection, line: Sequence[AncestrySegment], search: Search) -> Generator[CheckpointEvent]:
    order = "DESC" if search.newest_first else "ASC"
    for segment in line if search.newest_first else reversed(line):
        log = segment.log
        before = min(search.within.before, MAX_INTEGER if segment is line[0] else _end_of_shared(sql, segment))
        rows = sql.each(
            f"{CHECKPOINT_SELECT} WHERE c.log = ? AND c.position > ? AND c.position < ? ORDER BY c.position {order}",
            (log.number, min(search.within.after, MAX_INTEGER), before),
        )
        with closing(rows):
            for row in rows:
                yield checkpoint_of(sql, log.number, log.target, row)


def _end_of_shared(sql: SqliteConnection, segment: AncestrySegment) -> int:
    """Return the position before which a branch shares an ancestor's checkpoints, without visiting the later ones."""
    row = sql.row(
        "SELECT position FROM checkpoints WHERE log = ? AND seq > ? ORDER BY seq, position LIMIT 1",
        (segment.log.number, segment.last_seq),
    )
    return segment.before if row is None else min(segment.before, int(row[0]))
