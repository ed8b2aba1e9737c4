"""Find out whether one mutation happened before another, and store the observations that show it.

An observation records that the writer of a mutation had read another log up to some mutation. The writer of a mutation
also knew everything before it in the same log, the history shared with a parent, and everything known at each of these
mutations.

- A mutation can only have happened before one that was committed later. So the search goes backwards from the later
  mutation, and ignores everything committed before the earlier one.
- Logs are searched from the newest position back, so each is usually visited once, with the newest mutation known of
  it.
- The search runs on the event loop, so it is divided into short steps.
"""

from __future__ import annotations

import heapq
import zlib
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec import Struct

from tallystick_node.core import checks
from tallystick_node.core.causality import Observation, Place
from tallystick_node.core.retention import Point
from tallystick_node.core.types import LogRecord, Target
from tallystick_node.storage.checksums import check_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import MAX_INTEGER, Row, SqliteConnection, Value
from tallystick_node.storage.state.ancestry import ancestry, find_log_numbered, load_log_by_number
from tallystick_node.storage.state.anchors import has_state_only, is_readable, load_anchor, oldest_seq, point_at

if TYPE_CHECKING:
    from tallystick_node.storage.state.tables import SqlTables

OBSERVATION_TABLES: Final = (
    """CREATE TABLE observations (
        log INTEGER NOT NULL, other INTEGER NOT NULL, seq INTEGER NOT NULL, other_seq INTEGER NOT NULL,
        other_position INTEGER NOT NULL, sum INTEGER NOT NULL,
        PRIMARY KEY (log, other, seq)) STRICT, WITHOUT ROWID""",
)
"""Tables of observations.

A row with a negative `other` is a merge of that log. It needs no format of its own: copies of the database must be
readable for older nodes, and there is none left when the first merge is recorded.

A row is deleted with the log that made the observation. The observed log may have been deleted before; its number is
not used again.
"""

OBSERVATION_SELECT: Final = "SELECT log, other, seq, other_seq, other_position, sum FROM observations"
"""Start of each query whose rows `observation_of` reads."""

_OBSERVATION_INSERT: Final = "INSERT INTO observations VALUES (?, ?, ?, ?, ?, ?)"

_FORGET: Final = (
    "DELETE FROM observations WHERE log = ? AND seq < ? AND EXISTS (SELECT 1 FROM observations AS later"
    " WHERE later.log = observations.log AND later.other = observations.other AND later.seq > observations.seq"
    " AND later.seq <= ?)"
)

LOOK_OBSERVATIONS: Final = 500
"""Approximate number of observations in one step of the search."""


class SqlObservationTables:
    """SQLite implementation of `tallystick_node.core.causality.ObservationTables`."""

    def __init__(self, sql: SqliteConnection) -> None:
        self._sql = sql

    def newest(self, log_number: int, other: int) -> Observation | None:
        return self.at(log_number, other, MAX_INTEGER)

    def add(self, observations: Sequence[Observation]) -> None:
        self._sql.execute_many(_OBSERVATION_INSERT, [observation_row(each) for each in observations])

    def at(self, log_number: int, other: int, seq: int) -> Observation | None:
        """Return the newest observation of the log `other` up to a sequence number of the log, or None."""
        row = self._sql.row(
            f"{OBSERVATION_SELECT} WHERE log = ? AND other = ? AND seq <= ? ORDER BY seq DESC LIMIT 1",
            (log_number, other, seq),
        )
        if row is None:
            return None
        found = observation_of(self._sql, row)
        if found[:2] != (log_number, other) or found.seq > seq:
            raise DatabaseDamagedError(
                self._sql.path, f"a lookup of what log {log_number} had read of {other} returned another row"
            )
        return found

    def next_other(self, log_number: int, after: int) -> int | None:
        """Return the lowest number above `after` of a log that this log has observed, or None."""
        row = self._sql.row(
            "SELECT other FROM observations WHERE log = ? AND other > ? ORDER BY other LIMIT 1", (log_number, after)
        )
        return int(row[0]) if row is not None else None


_LOGLESS = "SELECT log FROM observations AS o LEFT JOIN logs AS l ON l.number = o.log WHERE l.number IS NULL LIMIT 1"


def check_observations(sql: SqliteConnection) -> None:
    """Raise DatabaseDamagedError if an observation is damaged, or contradicts others or its mutation."""
    before: Observation | None = None
    with closing(sql.each(f"{OBSERVATION_SELECT} ORDER BY log, other, seq")) as rows:
        for row in rows:
            found = observation_of(sql, row)
            is_merge = found.other < 0
            if not is_merge and before is not None and before[:2] == found[:2] and before.other_seq >= found.other_seq:
                raise DatabaseDamagedError(
                    sql.path, f"log {found.log}: the seqs that it read of log {found.other} are not in order"
                )
            _check_order(sql, found)
            before = found
    logless = sql.row(_LOGLESS)
    if logless is not None:
        raise DatabaseDamagedError(sql.path, f"observations of log {logless[0]} exist, but the log does not")


def observation_of(sql: SqliteConnection, row: Row) -> Observation:
    """Return an observation from its row. Raises DatabaseDamagedError if the row does not match its checksum."""
    *columns, stored = row
    check_sum(sql.path, "a row with observed logs", stored, *columns)
    return Observation(*columns)


def observation_row(observation: Observation) -> tuple[Value, ...]:
    return (*observation, zlib.crc32(repr([*observation]).encode()))  # the same as `row_sum`, for integers alone


def forget_observations(sql: SqliteConnection, log_number: int, seq: int) -> None:
    """Remove the observations of a log's mutations before `seq`, except the newest one of each other log.

    So everything that the writer of the mutation at `seq` knew is still stored.
    """
    sql.execute(_FORGET, (log_number, seq, seq))


class QueriedMutation(NamedTuple):
    """A mutation in a query: the log that was asked for, and in `place` the log that has it as its own."""

    target: Target
    point: Point
    place: Place


class ObservationEdge(NamedTuple):
    """The writer of the mutation at `seq` of one log had read another log up to `other_seq`."""

    target: Target
    seq: int
    other: Target
    other_seq: int


class Found(Struct, frozen=True):
    """Result of a search.

    Attributes:
        is_before: the earlier mutation happened before the later one.
        path: the observations that show it, from the later mutation back. History shared with a parent needs none.
        has_gaps: no path was found, but there may be one: history was removed, or the search reached its limit.
    """

    is_before: bool
    path: tuple[ObservationEdge, ...] = ()
    has_gaps: bool = False


class _SearchStep(NamedTuple):
    """The newest mutation known of a log, and the log `of` that knows it: by an observation, or as a branch (None)."""

    seq: int
    of: int
    observation: Observation | None


class CausalityQueries:
    """Queries on the connection of the thread that applies entries."""

    def __init__(self, sql: SqliteConnection, tables: SqlTables) -> None:
        self._sql = sql
        self._tables = tables

    def log(self, target: Target) -> LogRecord | None:
        """Return the record of a log, or None if it does not exist."""
        return self._tables.log(target)

    def place(self, log: LogRecord, seq: int) -> Place | None:
        """Return the location of the mutation at a sequence number of a log, or None if it was removed."""
        return self._tables.branches.place(log, seq)

    def point(self, target: Target, seq: int) -> QueriedMutation:
        """Return the mutation at a sequence number of a log; 0 means the newest one.

        Raises:
            NotFound: the log or the mutation does not exist.
            Compacted: the mutation was removed by retention.
        """
        log = checks.find_log(self._tables, target)
        if seq > log.seq or not log.seq:
            raise checks.seq_not_found(log.seq)
        seq = seq or log.seq
        line = ancestry(self._sql, log)
        if not is_readable(self._sql, line, seq):
            raise checks.compacted(oldest_seq(self._sql, line))
        point = point_at(self._sql, line, seq)
        owner = next(stretch.log for stretch in line if seq > stretch.log.fork_seq)
        return QueriedMutation(target, point, Place(owner.number, seq, point.position, point.hash))

    def check_kept(self, asked: QueriedMutation) -> None:
        """Check that the observations up to a mutation are retained.

        Raises:
            Compacted: they were removed with the mutations before it.
        """
        line = ancestry(self._sql, checks.find_log(self._tables, asked.target))
        if has_state_only(self._sql, line, asked.point.seq):
            raise checks.compacted(oldest_seq(self._sql, line))

    def search(self, earlier: Place, later: Place, limit: int) -> Generator[None, None, Found]:
        """Search whether `earlier` happened before `later`, which was committed after it. Yields between two steps.

        Args:
            limit: maximum number of observations to visit.
        """
        if later.log == earlier.log:
            return Found(is_before=True)
        targets = {
            earlier.log: load_log_by_number(self._sql, earlier.log).target
        }  # a log may be deleted between two steps
        reached = {later.log: _SearchStep(later.seq, 0, None)}
        waiting = [(-later.position, later.log, later.seq)]
        looked_at, has_gaps = 0, False
        while waiting:
            _, number, seq = heapq.heappop(waiting)
            if seq < reached[number].seq:
                continue  # a newer mutation of this log was found since
            log = find_log_numbered(self._sql, number)
            if log is None:
                has_gaps = True
                continue
            targets[number] = log.target
            has_gaps = has_gaps or self._is_cut(number, seq)
            for other, position, way in self._known(log, seq):
                looked_at += 1
                if looked_at % LOOK_OBSERVATIONS == 0:
                    yield
                if position >= earlier.position and (other not in reached or reached[other].seq < way.seq):
                    reached[other] = way
                    if other == earlier.log and way.seq >= earlier.seq:
                        return Found(is_before=True, path=_path(reached, targets, other))
                    heapq.heappush(waiting, (-position, other, way.seq))
            if looked_at >= limit:
                return Found(is_before=False, has_gaps=True)
        return Found(is_before=False, has_gaps=has_gaps)

    def _known(self, log: LogRecord, seq: int) -> Iterator[tuple[int, int, _SearchStep]]:
        """Yield what the writer of a mutation knew directly: log number, highest position, and the step to it."""
        if log.parent and log.fork_seq:
            yield log.parent, log.fork_position, _SearchStep(min(seq, log.fork_seq), log.number, None)
        observations = self._tables.observations
        other = observations.next_other(log.number, 0)
        while other is not None:
            found = observations.at(log.number, other, seq)
            if found is not None:
                yield other, found.other_position, _SearchStep(found.other_seq, log.number, found)
            other = observations.next_other(log.number, other)

    def _is_cut(self, number: int, seq: int) -> bool:
        """Return whether observations of the log may have been removed with its oldest mutations."""
        anchor = load_anchor(self._sql, number)
        return anchor is not None and seq < anchor.point.seq


def _check_order(sql: SqliteConnection, found: Observation) -> None:
    """Check that the observed mutation was committed before its reader, as far as both are retained."""
    query = "SELECT position FROM events WHERE kind = 1 AND log = ? AND seq = ?"
    position = sql.row(query, (found.log, found.seq))
    other = sql.row(query, (abs(found.other), found.other_seq))
    if (position is not None and position[0] <= found.other_position) or other not in (None, (found.other_position,)):
        raise DatabaseDamagedError(
            sql.path, f"log {found.log}: the observations at seq {found.seq} do not match its mutation"
        )


def _path(
    reached: Mapping[int, _SearchStep], targets: Mapping[int, Target], number: int
) -> tuple[ObservationEdge, ...]:
    edges: list[ObservationEdge] = []
    while reached[number].of:
        way = reached[number]
        if way.observation is not None:
            edges.append(ObservationEdge(targets[way.of], way.observation.seq, targets[number], way.seq))
        number = way.of
    return tuple(reversed(edges))
