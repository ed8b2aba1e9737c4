"""Merges of branches in SQLite, and the search for the base of the next one.

The past of a point of a branch is its log up to there, and the past of each point that was merged into it. The base is
the newest point in the past of both branches, as `git merge-base` finds it. There are several if two branches were
merged into each other at the same time.

A merge that was taken back differs from git: the branch can be merged again, and keeps its changes if it merges the
other one. So the client makes such merges again first, on the side that took them back, if the base still has them.
"""

from __future__ import annotations

import heapq
from bisect import bisect_right
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from operator import itemgetter
from typing import Final, NamedTuple

from tallystick_node.core import checks
from tallystick_node.core.causality import Observation
from tallystick_node.core.merges import MergeRecord
from tallystick_node.core.state_machine import Tables
from tallystick_node.core.types import LogRecord, Target
from tallystick_node.storage.sqlite import MAX_INTEGER, SqliteConnection
from tallystick_node.storage.state.ancestry import ancestry, find_log_numbered
from tallystick_node.storage.state.anchors import is_readable, kept_state
from tallystick_node.storage.state.causality import OBSERVATION_SELECT, SqlObservationTables, observation_of

STEP_LOGS: Final = 50
"""Logs that are visited in one step of a search for the base, since it runs on the event loop."""


class SqlMergeTables:
    """SQLite implementation of `tallystick_node.core.merges.MergeTables`, in the table of observations.

    Args:
        flush: writes buffered rows to the database.
    """

    def __init__(self, sql: SqliteConnection, observations: SqlObservationTables, flush: Callable[[], None]) -> None:
        self._sql = sql
        self._observations = observations
        self._flush = flush

    def merged(self, log: LogRecord, seq: int) -> Mapping[int, MergeRecord]:
        found = self._of_log(log.number, seq)
        if log.parent:
            self._flush()
            for segment in ancestry(self._sql, log)[1:]:
                found = self._of_log(segment.log.number, min(seq, segment.last_seq)) | found
        return found

    def add(self, records: Sequence[MergeRecord]) -> None:
        self._observations.add([Observation(*record)._replace(other=-record.other) for record in records])

    def records(self, log: LogRecord, other: int, seq: int) -> list[MergeRecord]:
        """Return the records of one other log up to `seq`, oldest first, with those of the log's ancestors."""
        rows = [
            row
            for segment in reversed(ancestry(self._sql, log))
            for row in self._sql.rows(
                f"{OBSERVATION_SELECT} WHERE log = ? AND other = ? AND seq <= ? ORDER BY seq",
                (segment.log.number, -other, min(seq, segment.last_seq)),
            )
        ]
        return [MergeRecord(*observation_of(self._sql, row)) for row in rows]

    def begun_at(self, record: MergeRecord) -> int:
        """Return the seq from which on the log has had the other one up to the same point, without a break."""
        row = self._sql.row(
            "SELECT min(seq) FROM observations WHERE log = ?1 AND other = ?2 AND other_seq = ?3 AND seq > coalesce("
            "(SELECT max(seq) FROM observations WHERE log = ?1 AND other = ?2 AND other_seq < ?3 AND seq < ?4), 0)",
            (record.log, -record.other, record.other_seq, record.seq),
        )
        return int(row[0]) if row is not None and row[0] is not None else record.seq

    def newest_points(self, log: LogRecord) -> set[int]:
        """Return the points of a log up to which other branches have it now, or had it when a branch began there."""
        names = (log.target.namespace, log.target.agent)
        rows = self._sql.rows(
            "SELECT o.log, o.seq, o.other_seq FROM observations AS o JOIN logs AS l ON l.number = o.log"
            " WHERE l.namespace = ? AND l.agent = ? AND o.other = ? ORDER BY o.log, o.seq",
            (*names, -log.number),
        )
        if not rows:
            return set()
        forks = self._sql.rows(
            "SELECT b.parent, b.fork_seq FROM branches AS b JOIN logs AS l ON l.number = b.log"
            " WHERE l.namespace = ? AND l.agent = ?",
            names,
        )
        ends: dict[int, list[int]] = {}
        for parent, fork_seq in forks:
            ends.setdefault(parent, []).append(fork_seq)
        found: set[int] = set()
        for number, records in groupby(rows, key=itemgetter(0)):
            points = [(seq, other_seq) for _, seq, other_seq in records]
            for end in (MAX_INTEGER, *ends.get(number, ())):
                at = bisect_right(points, end, key=itemgetter(0))
                if at:
                    found.add(points[at - 1][1])
        return found - {0}

    def _of_log(self, number: int, seq: int) -> dict[int, MergeRecord]:
        found: dict[int, MergeRecord] = {}
        other = self._observations.next_other(number, -MAX_INTEGER)
        while other is not None and other < 0:
            record = self._observations.at(number, other, seq)
            if record is not None:
                found[-other] = MergeRecord(*record)._replace(other=-other)
            other = self._observations.next_other(number, other)
        return found


def _in_force(records: Sequence[MergeRecord]) -> list[MergeRecord]:
    """Return the records of merges that later ones did not take back."""
    found: list[MergeRecord] = []
    for record in records:
        while found and found[-1].other_seq > record.other_seq:
            found.pop()
        if record.other_seq > (found[-1].other_seq if found else 0):
            found.append(record)
    return found


class _Reached(NamedTuple):
    """The newest point of a log in the past of a branch, and the seq of that branch from which on it is there."""

    seq: int
    since: int


type _Past = dict[int, _Reached]
type _Search = Generator[None, None, _Past]


class TakenBack(NamedTuple):
    """A merge that a branch made and took back.

    Attributes:
        seq: the last mutation of the merge.
        until_seq: the last mutation before it was taken back.
        by_other: it was the branch that is merged now, not the one that gets the changes.
    """

    target: Target
    seq: int
    until_seq: int
    by_other: bool


class MergeBases(NamedTuple):
    """The bases of a merge, as logs and seqs, and where two of its branches met before.

    Attributes:
        bases: the newest points in the past of both branches.
        taken_back: merges in the past of the bases that one branch made and took back since.
        branch_point: up to here, the first branch and the other one are one log.
        since, other_since: the seq at which each branch last met the other one, by a merge in either direction.
        other_merged: the newest seq of the other branch that the first one has.
    """

    bases: tuple[tuple[Target, int], ...]
    taken_back: tuple[TakenBack, ...]
    branch_point: tuple[Target, int]
    since: int
    other_since: int
    other_merged: int


class MergeQueries:
    """Queries on the connection of the thread that applies entries."""

    def __init__(self, sql: SqliteConnection, tables: Tables, merges: SqlMergeTables) -> None:
        self._sql = sql
        self._tables = tables
        self._merges = merges

    def bases(
        self, points: Sequence[tuple[Target, int]], other: tuple[Target, int]
    ) -> Generator[None, None, MergeBases]:
        """Search for the bases of a merge of one branch into others, each at a seq. Yields between two steps.

        Raises:
            NotFound: a log or a mutation does not exist.
        """
        past = yield from self._past([(self._log(*point).number, point[1]) for point in points])
        other_past = yield from self._past([(self._log(*other).number, other[1])])
        found: dict[int, tuple[int, _Past]] = {}
        for number in sorted(past.keys() & other_past.keys()):
            shared = min(past[number].seq, other_past[number].seq)
            found[number] = (shared, (yield from self._past([(number, shared)])))
        ours = [(self._log(*point), point[1]) for point in points]  # they may have been deleted meanwhile
        theirs = (self._log(*other), other[1])
        bases = self._newest(found)
        pasts = [found[log.number][1] for log, _ in bases]
        taken_back = [
            *[each for branch in ours for each in self._taken_back(pasts, branch, theirs[0], past, by_other=False)],
            *[each for log, _ in ours for each in self._taken_back(pasts, theirs, log, other_past, by_other=True)],
        ]
        readable = tuple([self._readable(*base) for base in bases])
        return self._meeting(readable, taken_back, (*ours[0], past), (*theirs, other_past))

    def _log(self, target: Target, seq: int) -> LogRecord:
        log = checks.find_log(self._tables, target)
        if seq > log.seq:
            raise checks.seq_not_found(log.seq)
        return log

    def _past(self, points: Iterable[tuple[int, int]]) -> _Search:
        """Return the newest points in the past of some points, by the numbers of their logs."""
        found: _Past = {}
        # Newest first, so that each log is usually visited once.
        waiting = [(-MAX_INTEGER, number, seq, 0) for number, seq in points]
        visited = 0
        while waiting:
            _, number, seq, since = heapq.heappop(waiting)
            log = find_log_numbered(self._sql, number)
            if log is None or (number in found and found[number].seq >= seq):
                continue
            newer: set[int] = set()  # a newer point was visited of the others, which may have taken back merges since
            for each, last_seq, _ in ancestry(self._sql, log):
                newest = min(seq, last_seq)
                if each.number not in found or found[each.number].seq < newest:
                    found[each.number] = _Reached(newest, since)
                    newer.add(each.number)
            for other, record in self._merges.merged(log, seq).items():
                is_new = other not in found or found[other].seq < record.other_seq
                if record.other_seq and record.log in newer and is_new:
                    begun = since or self._merges.begun_at(record)
                    heapq.heappush(waiting, (-record.other_position, other, record.other_seq, begun))
            visited += 1
            if visited % STEP_LOGS == 0:
                yield
        return found

    def _newest(self, found: Mapping[int, tuple[int, _Past]]) -> list[tuple[LogRecord, int]]:
        """Return the points that are not in the past of another one."""
        logs = {number: log for number in found if (log := find_log_numbered(self._sql, number)) is not None}
        own = {number: log for number, log in logs.items() if not log.parent or found[number][0] > log.fork_seq}
        newest: list[tuple[LogRecord, int]] = []
        for number, log in own.items():
            seq = found[number][0]
            pasts = [found[other][1] for other in own if other != number]
            if not any(number in past and past[number].seq >= seq for past in pasts):
                newest.append((log, seq))
        return newest

    def _taken_back(
        self,
        bases: Sequence[_Past],
        branch: tuple[LogRecord, int],
        other: LogRecord,
        past: _Past,
        *,
        by_other: bool,
    ) -> Iterator[TakenBack]:
        """Yield the merges of another branch that the pasts of the bases have, and that a branch made and took back.

        Args:
            past: the past of the branch.
        """
        for merged in [segment.log.number for segment in ancestry(self._sql, other)]:
            records = self._merges.records(branch[0], merged, branch[1])
            known_seq = past[merged].seq if merged in past else 0
            known = {
                made
                for base in bases
                for made in _in_force([each for each in records if each.log in base and each.seq <= base[each.log].seq])
                if made.other_seq > known_seq
            }
            for made in sorted(known, key=lambda record: record.seq):
                last = max(at for at, record in enumerate(records) if record.other_seq >= made.other_seq)
                until_seq = records[last + 1].seq - 1 if last + 1 < len(records) else made.seq
                yield TakenBack(branch[0].target, made.seq, until_seq, by_other=by_other)

    def _readable(self, log: LogRecord, seq: int) -> tuple[Target, int]:
        """Return the point, or the newest one before it whose state is retained."""
        if not is_readable(self._sql, ancestry(self._sql, log), seq):
            kept = kept_state(self._sql, log.number, seq)
            seq = kept.point.seq if kept is not None else seq
        return log.target, seq

    def _meeting(
        self,
        bases: tuple[tuple[Target, int], ...],
        taken_back: Sequence[TakenBack],
        ours: tuple[LogRecord, int, _Past],
        theirs: tuple[LogRecord, int, _Past],
    ) -> MergeBases:
        (log, seq, past), (other, other_seq, other_past) = ours, theirs
        own_seq, other_since = self._last_known(log, seq, other_past)
        merged_seq, since = self._last_known(other, other_seq, past)
        shared = {each.number: min(seq, last_seq) for each, last_seq, _ in ancestry(self._sql, log)}
        branch_point = next(
            (each.target, min(other_seq, last_seq, shared[each.number]))
            for each, last_seq, _ in ancestry(self._sql, other)
            if each.number in shared
        )
        return MergeBases(
            bases, tuple(taken_back), branch_point, max(own_seq, since), max(merged_seq, other_since), merged_seq
        )

    def _last_known(self, log: LogRecord, seq: int, other_past: _Past) -> tuple[int, int]:
        """Return the newest seq of a log that the other side has, and the other side's seq from which on it had it."""
        for each, last_seq, _ in ancestry(self._sql, log):
            if each.number in other_past:
                known = min(seq, last_seq, other_past[each.number].seq)
                return known, other_past[each.number].since or known
        return 0, 0
