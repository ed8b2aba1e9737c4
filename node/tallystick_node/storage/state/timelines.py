"""The summary of a range of a log, with limited work for any range.

- Samples, checkpoints and turns are looked up by seq. Their checksums cover content that is not read here.
- Steps have no index by seq, and changes of leases none by agent. They are searched in batches, up to a limit.
- Entries are applied between batches. Newer ones than the log's end at the start are left out, as are removed rows.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

import orjson
from msgspec import Struct, field

from tallystick_node.core.leases import LeaseChange, LeaseEvent
from tallystick_node.core.steps import StepRecord
from tallystick_node.core.types import LogRecord
from tallystick_node.storage import limits
from tallystick_node.storage.sqlite import MAX_INTEGER, Row, SqliteConnection
from tallystick_node.storage.state.activities import step_batches
from tallystick_node.storage.state.ancestry import AncestrySegment, ancestry
from tallystick_node.storage.state.anchors import oldest_seq
from tallystick_node.storage.state.events import EVENT_SELECT, event_of
from tallystick_node.storage.state.leases import LeaseQueries
from tallystick_node.storage.state.steps import STEP_COLUMNS, step_of

_LOOKUPS_AT_ONCE: Final = 200
_SEARCHES_AT_ONCE: Final = 10
"""Binary searches of a log in one batch."""

_CHECKPOINTS: Final = (
    "SELECT c.seq, c.name, e.time_unix_ms FROM checkpoints AS c INDEXED BY checkpoints_by_seq"
    " JOIN events AS e ON e.position = c.position"
    " WHERE c.log = ?1 AND c.seq >= ?2 AND c.seq <= min(?3, ?5) AND c.position < ?6 ORDER BY c.seq, c.position LIMIT ?4"
)
"""Like `_TURNS`, it takes a log, a range of seqs, a limit, and `last_seq` and `before` of an ancestry."""
_TURNS: Final = (
    "SELECT begun_seq, iif(ended_seq > ?5, 0, ended_seq) FROM turns"
    " WHERE log = ?1 AND begun_seq >= ?2 AND begun_seq <= min(?3, ?5) AND ?6 ORDER BY begun_seq LIMIT ?4"
)
_SPREAD: Final = 40_503
"""2**16 divided by the golden ratio: the seqs whose product with it has low 16 bits below a bound are evenly spread."""
_ALL: Final = 1 << 16
_STEPS: Final = (
    f"SELECT {STEP_COLUMNS} FROM steps AS s WHERE log = ?1 AND name > ?2 AND name <= ?3 AND begun_seq <= ?4"  # noqa: S608
    f" AND (?8 AND (ended_seq = 0 OR ended_seq > ?4) OR (begun_seq * {_SPREAD} & {_ALL - 1} < ?7"
    " AND begun_seq <= ?6 AND max(begun_seq, ended_seq) >= ?5))"
)


class Span(NamedTuple):
    """A range of seqs with both ends, and the maximum numbers of samples and of the items of each other list."""

    first_seq: int
    last_seq: int
    samples: int
    limit: int


class Timeline(Struct):
    """As `tallystick.Timeline`. The rows have the fields of its values; a change of a lease is a seq and an event."""

    first_seq: int
    last_seq: int
    oldest_seq: int
    head_seq: int
    samples: list[Row] = field(default_factory=list)
    checkpoints: list[Row] = field(default_factory=list)
    turns: list[Row] = field(default_factory=list)
    steps: list[StepRecord] = field(default_factory=list)
    open_steps: list[StepRecord] = field(default_factory=list)
    leases: list[tuple[int, LeaseEvent]] = field(default_factory=list)
    forks: list[Row] = field(default_factory=list)
    partial: set[str] = field(default_factory=set)


class TimelineQueries:
    """Queries of timelines, on the connection of the thread that applies entries."""

    def __init__(self, sql: SqliteConnection, leases: LeaseQueries) -> None:
        self._sql = sql
        self._leases = leases

    def begin(self, log: LogRecord, span: Span) -> tuple[Timeline, Iterator[None]]:
        """Return an empty timeline, and the work that fills it, which yields between batches."""
        line = ancestry(self._sql, log)
        oldest = oldest_seq(self._sql, line) + 1
        timeline = Timeline(max(span.first_seq, oldest), min(span.last_seq, log.seq), oldest, log.seq)
        lease = self._leases.lease(log.target)
        return timeline, _Reader(self._sql, line, timeline, span).fill(lease.position if lease else 0)


class _Reader:
    """Fills one timeline."""

    def __init__(self, sql: SqliteConnection, line: list[AncestrySegment], timeline: Timeline, span: Span) -> None:
        self._sql = sql
        self._line = line
        self._timeline = timeline
        self._first, self._last = timeline.first_seq, timeline.last_seq
        self._samples, self._limit = span.samples, span.limit
        self._bound = _ALL
        """Only steps whose `_rank` is below it are kept. It is lowered whenever there are too many."""

    def fill(self, lease_position: int) -> Iterator[None]:
        yield from self._steps()
        if self._first > self._last:
            return
        yield from self._sample()
        yield from self._spread("checkpoints", self._timeline.checkpoints, _CHECKPOINTS)
        yield from self._spread("turns", self._timeline.turns, _TURNS)
        self._earlier_turn()
        self._forks()
        yield from self._lease_changes(lease_position)

    def _mutation(self, columns: str, seq: int) -> Row | None:
        log = next(stretch.log for stretch in self._line if seq > stretch.log.fork_seq)
        query = f"SELECT {columns} FROM events WHERE kind = 1 AND log = ? AND seq = ?"  # noqa: S608
        return self._sql.row(query, (log.number, seq))

    def _sample(self) -> Iterator[None]:
        count = min(self._samples, self._last - self._first + 1)
        for number in range(count):
            seq = self._first + (self._last - self._first) * number // max(1, count - 1)
            if (row := self._mutation("seq, time_unix_ms, actor", seq)) is not None:
                self._timeline.samples.append(row)
            if number % _LOOKUPS_AT_ONCE == 0:
                yield

    def _rows(self, query: str, first: int, last: int, limit: int) -> list[Row]:
        """Return the first rows from one seq to another, of the log and its ancestors."""
        rows: list[Row] = []
        for log, last_seq, before in reversed(self._line):
            if len(rows) < limit and first <= last_seq and last >= log.fork_seq:
                rows += self._sql.rows(query, (log.number, first, last, limit - len(rows), last_seq, before))
        return rows

    def _spread(self, name: str, items: list[Row], query: str) -> Iterator[None]:
        """Add all rows of the range, or if these are too many, the first one in each of its equal parts."""
        rows = self._rows(query, self._first, self._last, self._limit + 1)
        if len(rows) <= self._limit:
            items += rows
            return
        self._timeline.partial.add(name)
        seqs = self._last - self._first + 1
        for number in range(self._limit):
            first, end = (self._first + seqs * each // self._limit for each in (number, number + 1))
            items += self._rows(query, first, end - 1, 1)
            if number % _LOOKUPS_AT_ONCE == 0:
                yield

    def _earlier_turn(self) -> None:
        """Add the turn that began before the range, if it ends in or after it, or is still open."""
        turns = self._timeline.turns
        for log, last_seq, _ in self._line:
            row = self._sql.row(
                "SELECT begun_seq, iif(ended_seq > ?3, 0, ended_seq) FROM turns"
                " WHERE log = ?1 AND begun_seq <= min(?2, ?3) ORDER BY begun_seq DESC LIMIT 1",
                (log.number, self._first - 1, last_seq),
            )
            if row is not None:
                if not 0 < row[1] < self._first:
                    turns.insert(0, row)
                break
        self._cut("turns", turns)

    def _forks(self) -> None:
        self._timeline.forks += self._sql.rows(
            "SELECT b.fork_seq, l.branch FROM branches AS b JOIN logs AS l ON l.number = b.log"
            " WHERE b.parent = ? AND b.fork_seq >= ? AND b.fork_seq <= ? ORDER BY b.fork_seq, b.log LIMIT ?",
            (self._line[0].log.number, self._first if self._first > 1 else 0, self._last, self._limit + 1),
        )
        self._cut("forks", self._timeline.forks)

    def _cut(self, name: str, items: list[Row] | list[StepRecord]) -> None:
        if len(items) > self._limit:
            self._timeline.partial.add(name)
            del items[self._limit :]

    def _steps(self) -> Iterator[None]:
        timeline = self._timeline
        batches = ((each, names) for each in self._line for names in step_batches(self._sql, each.log.number))
        for stretch, names in islice(batches, limits.TIMELINE_STEPS // limits.SCAN_BATCH_ROWS + len(self._line)):
            values = (stretch.log.number, *names, stretch.last_seq, self._first, self._last, self._bound)
            wants_open = len(timeline.open_steps) <= self._limit
            for number, row in enumerate(self._sql.rows(_STEPS, (*values, wants_open)), start=1):
                self._add_step(stretch, step_of(self._sql, row, stretch.last_seq)[1])
                if number % _LOOKUPS_AT_ONCE == 0:
                    yield
            yield
        if next(batches, None) is not None:
            timeline.partial |= {"steps", "open_steps"}
        self._cut("open_steps", timeline.open_steps)
        for steps in (timeline.steps, timeline.open_steps):
            steps.sort(key=lambda step: step.begun_seq)

    def _add_step(self, stretch: AncestrySegment, step: StepRecord) -> None:
        timeline = self._timeline
        if not step.ended_seq:
            depth = self._line.index(stretch)
            if self._has_attempt(self._line[:depth], step.name, step.attempt):
                return  # a branch that shares its beginning has ended it, and has a row of its own
            has_room = len(timeline.open_steps) <= self._limit
            if has_room and not self._has_attempt(self._line[: depth + 1], step.name, step.attempt + 1):
                timeline.open_steps.append(step)
        overlaps = step.begun_seq <= self._last and max(step.begun_seq, step.ended_seq) >= self._first
        if overlaps and self._first <= self._last and _rank(step) < self._bound:
            insort(timeline.steps, step, key=_rank)
            if len(timeline.steps) > self._limit:
                timeline.partial.add("steps")
                self._bound = _rank(timeline.steps.pop())

    def _has_attempt(self, line: list[AncestrySegment], name: str, attempt: int) -> bool:
        query = "SELECT 1 FROM steps WHERE log = ? AND name = ? AND attempt = ? AND begun_seq <= ?"
        return any(self._sql.row(query, (log.number, name, attempt, last_seq)) for log, last_seq, _ in line)

    def _position(self, seq: int) -> int:
        row = self._mutation("position", seq)
        return 0 if row is None else int(row[0])

    def _lease_changes(self, newest: int) -> Iterator[None]:
        """Search backwards from the end of the range, or from the lease's newest change."""
        timeline, start = self._timeline, self._position(self._first)
        end = min(newest, self._position(self._last + 1) if self._last < timeline.head_seq else MAX_INTEGER)
        seqs = range(timeline.oldest_seq, self._last + 1)
        for event in self._lease_events(end):
            if event is not None:
                if len(timeline.leases) == self._limit:
                    timeline.partial.add("leases")
                    return
                seq = seqs.start - 1 + bisect_left(seqs, event.position, key=self._position)
                timeline.leases.insert(0, (seq, event))
                if event.position < start or (event.epoch, event.change) == (1, LeaseChange.ACQUIRED):
                    return
            if event is None or len(timeline.leases) % _SEARCHES_AT_ONCE == 0:
                yield
        if end > limits.TIMELINE_EVENTS:
            timeline.partial.add("leases")

    def _lease_events(self, end: int) -> Iterator[LeaseEvent | None]:
        """Yield the changes of the log's lease up to a global position, newest first, and None between batches."""
        names = orjson.dumps([*self._line[0].log.target])[1:-1] + b","  # in a body, they follow `[1,`
        lowest = max(0, end - limits.TIMELINE_EVENTS)
        for upto in range(end, lowest, -limits.SCAN_BATCH_ROWS):
            rows = self._sql.rows(
                f"{EVENT_SELECT} WHERE e.position > ? AND e.position <= ? AND e.kind = 6"
                " AND substr(e.body, 4, ?) = ? ORDER BY e.position DESC LIMIT ?",
                (max(lowest, upto - limits.SCAN_BATCH_ROWS), upto, len(names), names, self._limit + 1),
            )
            events = (event_of(self._sql, row) for row in rows)
            yield from (event for event in events if isinstance(event, LeaseEvent))
            yield None


def _rank(step: StepRecord) -> int:
    return step.begun_seq * _SPREAD % _ALL
