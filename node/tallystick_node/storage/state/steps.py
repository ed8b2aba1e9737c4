"""Tables and queries of steps and turns in SQLite.

- The newest attempts are buffered, and the names of the steps of new logs are cached, so a new step needs no query.
- The verification checks that the mutations of each step and turn exist. A step whose row is missing would be started
  again, and its side effect would happen twice.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from copy import replace
from typing import TYPE_CHECKING, Final, NamedTuple

from tallystick_node.core import checks, limits
from tallystick_node.core.logs import MutationEvent
from tallystick_node.core.runs import has_ended_run
from tallystick_node.core.state_machine import Event
from tallystick_node.core.steps import StepRecord, StepStatus, TurnRecord, step_not_found
from tallystick_node.core.types import LogRecord, Target
from tallystick_node.encoding.errors import Malformed
from tallystick_node.encoding.steps import cause_of, completed_result, input_digest_of, is_end_of_run
from tallystick_node.storage.checksums import check_sum, checksum_names, event_sum, row_sum, step_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.pages import Page, take_page
from tallystick_node.storage.sqlite import MAX_INTEGER, Row, SqliteConnection, Value
from tallystick_node.storage.state.ancestry import ancestry
from tallystick_node.storage.state.events import MUTATION, find_event, mutation_of

if TYPE_CHECKING:
    from tallystick_node.storage.state.tables import SqlTables

STEP_TABLES: Final = (
    """CREATE TABLE steps (
        log INTEGER NOT NULL, name TEXT NOT NULL, attempt INTEGER NOT NULL, status INTEGER NOT NULL,
        first_position INTEGER NOT NULL, begun_seq INTEGER NOT NULL, begun_position INTEGER NOT NULL,
        begun_unix_ms INTEGER NOT NULL, actor TEXT NOT NULL, epoch INTEGER NOT NULL, ended_seq INTEGER NOT NULL,
        ended_position INTEGER NOT NULL, ended_unix_ms INTEGER NOT NULL, sum INTEGER NOT NULL,
        PRIMARY KEY (log, name, attempt)) STRICT, WITHOUT ROWID""",
    """CREATE TABLE turns (
        log INTEGER NOT NULL, begun_seq INTEGER NOT NULL, begun_position INTEGER NOT NULL, ended_seq INTEGER NOT NULL,
        ended_position INTEGER NOT NULL, sum INTEGER NOT NULL,
        PRIMARY KEY (log, begun_seq)) STRICT, WITHOUT ROWID""",
    "CREATE INDEX ended_turns ON turns (log, ended_seq) WHERE ended_seq > 0",
)
"""Tables of steps and turns.

Each attempt and each turn has a row, so their status at any point of a log is known. A branch needs that for the
history that it shares with its parent.
"""

STEP_COLUMNS: Final = (
    "s.log, s.name, s.attempt, s.status, s.first_position, s.begun_seq, s.begun_position, s.begun_unix_ms, s.actor,"
    " s.epoch, s.ended_seq, s.ended_position, s.ended_unix_ms, s.sum"
)
"""Columns that `step_of` reads."""

TURN_SELECT: Final = "SELECT log, begun_seq, begun_position, ended_seq, ended_position, sum FROM turns"
"""Start of each query whose rows `turn_of` reads. Only with `ended_seq > 0` it uses the partial index."""

RUN_START_STEPS: Final = 200
"""Maximum number of steps that come with the lease of a run. The client lists those of a longer run."""

_NEW_LOGS_KEPT: Final = 2048
_NAMES_KEPT: Final = 64
"""A log with more steps is dropped from the cache."""

_STATUSES: Final = {int(status): status for status in StepStatus}
_STEP_UPSERT: Final = "INSERT OR REPLACE INTO steps VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
_TURN_UPSERT: Final = "INSERT OR REPLACE INTO turns VALUES (?, ?, ?, ?, ?, ?)"

_ANCHORED: Final = (
    "WITH RECURSIVE line(log) AS (SELECT ?1 UNION SELECT b.parent FROM branches AS b JOIN line ON b.log = line.log)"
    " SELECT 1 FROM anchors WHERE log IN line AND seq >= ?2 LIMIT 1"
)
"""Finds out whether a log or one of its ancestors has an anchor at or after a sequence number."""


class SqlStepTables:
    """SQLite implementation of `tallystick_node.core.state_machine.StepTables`.

    Args:
        flush: writes buffered rows to the database.

    Attributes:
        buffered: the newest attempts that are not in the database yet, by their log and name.
    """

    def __init__(self, sql: SqliteConnection, flush: Callable[[], None]) -> None:
        self._sql = sql
        self._flush = flush
        self.buffered: dict[tuple[int, str], StepRecord] = {}
        self._names = OrderedDict[int, set[int]]()
        """The hashes of the names of all steps, for some new logs of agents that have no other branch."""

    def note_new_log(self, log: LogRecord) -> None:
        """Begin to cache the names of the steps of a log that its first mutation creates."""
        self._names[log.number] = set()
        if len(self._names) > _NEW_LOGS_KEPT:
            self._names.popitem(last=False)

    def forget_log(self, log_number: int) -> None:
        """Drop a log from the cache."""
        self._names.pop(log_number, None)

    def forget(self) -> None:
        """Clear the cache, but keep the buffered rows."""
        self._names.clear()

    def flush(self) -> None:
        """Write the buffered attempts to the database."""
        if self.buffered:
            self._sql.execute_many(_STEP_UPSERT, [_step_row(log, each) for (log, _), each in self.buffered.items()])
            self.buffered.clear()

    def lineage(self, log: LogRecord) -> Iterator[tuple[LogRecord, int]]:
        """Yield the logs that a log's steps are in, itself first, each with the last sequence number that counts."""
        if not log.parent:
            yield log, MAX_INTEGER
            return
        self._flush()
        for stretch in ancestry(self._sql, log):
            yield stretch.log, stretch.last_seq

    def newest(self, log: LogRecord, name: str) -> StepRecord | None:
        if (buffered := self.buffered.get((log.number, name))) is not None:
            return buffered
        if (names := self._names.get(log.number)) is not None and hash(name) not in names:
            return None
        for link, up_to in self.lineage(log):
            rows = self._sql.look_up(
                f"SELECT {STEP_COLUMNS} FROM steps AS s WHERE log = ? AND name = ? AND begun_seq <= ?"  # noqa: S608
                " ORDER BY attempt DESC LIMIT 1",
                (link.number, name, up_to),
            )
            if rows:
                found, record = step_of(self._sql, rows[0], up_to)
                self._check("a step", (found, record.name) == (link.number, name))
                return record
        return None

    def old_effect_origin(self, log: LogRecord, name: str) -> int:
        query = "SELECT 1 FROM branches WHERE parent = ? LIMIT 1"
        if log.number in self._names or not (log.parent or self._sql.look_up(query, (log.number,))):
            return 0  # it has no other branch; this saves writing the buffered rows
        self._flush()
        row = self._sql.row(
            "SELECT min(s.first_position) FROM logs AS l JOIN steps AS s ON s.log = l.number"
            " WHERE l.namespace = ? AND l.agent = ? AND s.name = ? AND s.first_position > 0",
            (log.target.namespace, log.target.agent, name),
        )
        return int(row[0] or 0) if row is not None else 0

    def save(self, log_number: int, record: StepRecord) -> None:
        other = self.buffered.get((log_number, record.name), record)
        if other.attempt != record.attempt:
            older, record = sorted((other, record), key=lambda each: each.attempt)
            self._sql.execute(_STEP_UPSERT, _step_row(log_number, older))
        self.buffered[log_number, record.name] = record
        if (names := self._names.get(log_number)) is not None:
            names.add(hash(record.name))
            if len(names) > _NAMES_KEPT:
                self.forget_log(log_number)

    def own_attempts(self, log_number: int, prefix: str) -> Generator[StepRecord]:
        self._flush()
        query = f"{_STEPS} WHERE log = ? AND name >= ? ORDER BY name, attempt"
        with closing(self._sql.each(query, (log_number, prefix))) as rows:
            for row in rows:
                found, record = step_of(self._sql, row, MAX_INTEGER)
                self._check("a step", found == log_number)
                if not record.name.startswith(prefix):
                    return
                yield record

    def remove(self, log_number: int, names: Sequence[str]) -> None:
        self._flush()
        self._sql.execute_many("DELETE FROM steps WHERE log = ? AND name = ?", [(log_number, name) for name in names])

    def newest_turn(self, log: LogRecord) -> TurnRecord | None:
        for link, up_to in self.lineage(log):
            row = self._sql.row(
                f"{TURN_SELECT} WHERE log = ? AND begun_seq <= ? ORDER BY begun_seq DESC LIMIT 1", (link.number, up_to)
            )
            if row is not None:
                found, record = turn_of(self._sql, row, up_to)
                self._check("a turn", found == link.number)
                return record
        return None

    def save_turn(self, log_number: int, record: TurnRecord) -> None:
        self._sql.execute(_TURN_UPSERT, _turn_row(log_number, record))

    def last_turn_end(self, log: LogRecord) -> int:
        """Return the sequence number of the mutation that ended the last completed turn, or 0."""
        for link, up_to in self.lineage(log):
            row = self._sql.row(
                f"{TURN_SELECT} WHERE log = ? AND ended_seq > 0 AND ended_seq <= ? ORDER BY ended_seq DESC LIMIT 1",
                (link.number, up_to),
            )
            if row is not None:
                found, record = turn_of(self._sql, row, up_to)
                self._check("a turn", found == link.number and record.ended_seq > 0)
                return record.ended_seq
        return 0

    def _check(self, what: str, is_it: bool) -> None:
        if not is_it:
            raise DatabaseDamagedError(self._sql.path, f"a lookup of {what} returned another row")


_STEPS = f"SELECT {STEP_COLUMNS} FROM steps AS s"  # noqa: S608

_END_COLUMNS = ("position", "log", "kind", "seq", "time_unix_ms", "actor", "hash", "body", "sum")

_STEPS_WITH_ENDS = (
    f"SELECT {STEP_COLUMNS},"  # noqa: S608
    + ", ".join(f"coalesce(e.{name}, r.{name})" for name in _END_COLUMNS)
    + " FROM steps AS s LEFT JOIN events AS e ON e.position = s.ended_position"
    " LEFT JOIN remains AS r ON r.position = s.ended_position"
)

_RESULTS = (
    "SELECT s.name, s.attempt, s.ended_position, s.ended_seq, s.ended_unix_ms, coalesce(e.actor, r.actor),"
    " coalesce(e.hash, r.hash), coalesce(e.body, r.body), coalesce(e.sum, r.sum)"
    " FROM steps AS s LEFT JOIN events AS e ON e.position = s.ended_position"
    " LEFT JOIN remains AS r ON r.position = s.ended_position"
    " WHERE s.log = ? AND s.name > ? AND s.status = ? AND s.ended_seq <= ? ORDER BY s.name"
)

_LASTING = " UNION ALL ".join(
    f"{_STEPS} WHERE log = ?1 AND {names} AND begun_unix_ms >= ?2 AND begun_seq <= ?3"
    for names in ("name < 'run::'", "name >= 'run:;'")
)
"""Finds the attempts whose names belong to no run. As two ranges, it doesn't visit the others."""

_NONE = StepRecord("", 0, StepStatus.BEGUN, 0, 0, 0, 0, "", 0)

_STEP_WIDTH = STEP_COLUMNS.count(",") + 1


class StepRead(NamedTuple):
    """The newest attempt of a step, and the mutation that ended it, if there is one and it was requested."""

    record: StepRecord
    end: MutationEvent | None


type StepReturnValue = tuple[str, int, bytes]
"""Name, attempt and result (JSON text) of a completed step. A plain tuple, since a resuming agent needs thousands."""


class StepQueries:
    """Queries of steps, on the connection of the thread that applies entries."""

    def __init__(self, sql: SqliteConnection, tables: SqlTables, steps: SqlStepTables) -> None:
        self._sql = sql
        self._tables = tables
        self._steps = steps

    def step(self, target: Target, name: str) -> StepRead:
        """Return a step by its name.

        Raises:
            NotFound: the log does not exist, or the step was never started.
        """
        record = self._steps.newest(checks.find_log(self._tables, target), name)
        if record is None:
            raise step_not_found(name)
        if not record.ended_position:
            return StepRead(record, None)
        event = find_event(self._sql, record.ended_position)
        if event is None:
            raise DatabaseDamagedError(self._sql.path, f"the mutation that ended step {name!r} is missing")
        return StepRead(record, self._checked(record, event))

    def steps(self, target: Target, after: str, limit: int, *, with_ends: bool) -> Page[StepRead]:
        """Return the steps of a log whose names sort after `after`, by name.

        Raises:
            NotFound: the log does not exist.
        """
        with self._reading(checks.find_log(self._tables, target), after, with_ends) as reads:
            return take_page(reads, limit, limits.PAGE_BYTES, _end_bytes)

    def of_newest_run(self, target: Target, prefix: str) -> Page[StepRead]:
        """Return the steps with the prefix of a function's runs, by name, up to the first that has ended a run."""
        log = self._tables.log(target)
        if log is None:
            return Page([], more=False)
        with self._reading(log, prefix, with_ends=True) as reads:
            return take_page(_until_ended(reads, prefix), RUN_START_STEPS, limits.PAGE_BYTES, _end_bytes)

    def results(self, target: Target, after: str, limit: int) -> Page[StepReturnValue]:
        """Return the return values of a log's completed steps whose names sort after `after`, by name.

        Agents that resume need many of these at once.

        Raises:
            NotFound: the log does not exist.
        """
        log = checks.find_log(self._tables, target)
        with ExitStack() as stack:
            streams = [
                stack.enter_context(closing(self._results(link, up_to, after)))
                for link, up_to in self._steps.lineage(log)
            ]
            reads = streams[0] if len(streams) == 1 else heapq.merge(*streams)
            return take_page(reads, limit, limits.PAGE_BYTES, _result_bytes)

    def first_with(self, target: Target, prefixes: Sequence[str]) -> list[StepRecord]:
        """Return the first step whose name continues each prefix, if there is one. Raises as `steps`."""
        log, found = checks.find_log(self._tables, target), []
        for prefix in prefixes:
            with self._reading(log, prefix, with_ends=False) as reads:
                if (first := next(reads, None)) is not None and first.record.name.startswith(prefix):
                    found.append(first.record)
        return found

    def lasting(
        self, target: Target, since_unix_ms: int, before_seq: int, limit: int
    ) -> list[tuple[StepRecord, bytes]]:
        """Return the attempts whose names belong to no run, newest first, with their digests. Raises as `steps`."""
        found: list[tuple[StepRecord, bytes]] = []
        for link, up_to in self._steps.lineage(checks.find_log(self._tables, target)):
            last_seq = min(up_to, before_seq - 1) if before_seq else up_to
            values = (link.number, min(since_unix_ms, MAX_INTEGER), last_seq, limit - len(found))
            for row in self._sql.rows(f"{_LASTING} ORDER BY s.begun_seq DESC LIMIT ?4", values):
                _, record = step_of(self._sql, row, up_to)
                begin = find_event(self._sql, record.begun_position)
                found.append((record, input_digest_of(begin.raw) if isinstance(begin, MutationEvent) else b""))
        return found

    def cause(self, record: StepRecord) -> str | None:
        """Return the cause of the mutation that began an attempt, or None if that has been removed."""
        begin = find_event(self._sql, record.begun_position)
        if isinstance(begin, MutationEvent) and begin.seq == record.begun_seq and begin.raw:
            return cause_of(begin.raw)
        return None

    def has_lasting(self, target: Target) -> bool:
        """Return whether a log has a step whose name belongs to no run."""
        links = self._steps.lineage(log) if (log := self._tables.log(target)) else ()
        return any(self._sql.row(f"{_LASTING} LIMIT 1", (link.number, 0, up_to)) for link, up_to in links)

    def ends_run(self, target: Target) -> bool:
        """Return whether the last entry of a log ends a plain run. Raises as `steps`."""
        last = find_event(self._sql, checks.find_log(self._tables, target).position)
        return isinstance(last, MutationEvent) and is_end_of_run(last.raw)

    def deletion_count(self, target: Target) -> int:
        """Return how often an agent of this name was deleted, which gives its steps new effect keys."""
        return self._tables.deletion_count(target)

    def last_seq(self, target: Target) -> int:
        """Return the sequence number at which a log ends; 0 if it does not exist."""
        log = self._tables.log(target)
        return 0 if log is None else log.seq

    def last_turn_end(self, log: LogRecord) -> int:
        """Return the sequence number at which the last completed turn ended, or 0."""
        return self._steps.last_turn_end(log)

    def open_turn(self, log: LogRecord) -> int:
        """Return the sequence number at which the open turn started, or 0 if there is none."""
        turn = self._steps.newest_turn(log)
        return turn.begun_seq if turn is not None and not turn.ended_seq else 0

    @contextmanager
    def _reading(self, log: LogRecord, after: str, with_ends: bool) -> Iterator[Iterator[StepRead]]:
        """Yield the steps of a log and of the history that it shares, by name."""
        with ExitStack() as stack:
            streams = [
                stack.enter_context(closing(self._newest(link, up_to, after, with_ends)))
                for link, up_to in self._steps.lineage(log)
            ]
            yield streams[0] if len(streams) == 1 else _first_of_each(streams)

    def _newest(self, log: LogRecord, up_to: int, after: str, with_ends: bool) -> Generator[StepRead]:
        """Yield the newest attempt of each step that was started in one log up to a sequence number, by name."""
        rows = self._sql.each(
            f"{_STEPS_WITH_ENDS if with_ends else _STEPS} WHERE s.log = ? AND s.name > ? AND s.begun_seq <= ?"
            " ORDER BY s.name, s.attempt",
            (log.number, after, up_to),
        )
        newest, event = _NONE, ()
        last = (after, limits.STEP_ATTEMPTS)
        with closing(rows):
            for row in rows:
                number, record = step_of(self._sql, row[:_STEP_WIDTH], up_to)
                key = (record.name, record.attempt)
                if number != log.number or key <= last:
                    raise DatabaseDamagedError(self._sql.path, f"the steps of log {log.number} are not in order")
                if newest.name != record.name and newest is not _NONE:
                    yield StepRead(newest, self._end(log, newest, event))
                newest, event, last = record, row[_STEP_WIDTH:], key
        if newest is not _NONE:
            yield StepRead(newest, self._end(log, newest, event))

    def _results(self, log: LogRecord, up_to: int, after: str) -> Generator[StepReturnValue]:
        """Yield the return values of steps that had ended in one log at a sequence number, by name.

        The checksum of a step's own row need not be verified. The mutation that ended the step proves the same: its
        checksum covers log, position, sequence number and time, and it names the step and the attempt.
        """
        rows = self._sql.each(_RESULTS, (log.number, after, int(StepStatus.COMPLETED), up_to))
        number, last, named_by, names = log.number, after, "", checksum_names("", *log.target)
        with closing(rows):
            for name, attempt, position, seq, time_unix_ms, actor, hash_, body, stored in rows:
                try:
                    if actor != named_by:
                        named_by, names = actor, checksum_names(actor, *log.target)
                    summed = event_sum(position, number, MUTATION, seq, time_unix_ms, hash_, body, names)
                    is_valid = summed == stored and name > last
                    result = completed_result(body, name, attempt)
                except TypeError, Malformed:  # it is missing or damaged
                    is_valid = False
                if not is_valid:
                    raise DatabaseDamagedError(
                        self._sql.path, f"the mutation that ended step {name!r} does not match its checksum"
                    )
                yield name, attempt, result
                last = name

    def _end(self, log: LogRecord, record: StepRecord, row: Row) -> MutationEvent | None:
        """Return the mutation that ended a step, from the further columns of its row, or None."""
        if not row or not record.ended_position:
            return None
        if row[0] is None:
            raise DatabaseDamagedError(self._sql.path, f"the mutation that ended step {record.name!r} is missing")
        return self._checked(record, mutation_of(self._sql, log.target, row))

    def _checked(self, record: StepRecord, event: Event) -> MutationEvent:
        if not isinstance(event, MutationEvent) or event.position != record.ended_position:
            raise DatabaseDamagedError(
                self._sql.path, f"the mutation that ended step {record.name!r} belongs to another step"
            )
        return event


def step_of(sql: SqliteConnection, row: Row, up_to: int) -> tuple[int, StepRecord]:
    """Return a log's number, and an attempt of a step as it was at the sequence number `up_to`.

    Raises:
        DatabaseDamagedError: the row does not match its checksum.
    """
    columns, stored = row[:-1], row[-1]
    if step_sum(columns) != stored:
        raise DatabaseDamagedError(sql.path, "an attempt of a step does not match its checksum")
    log, name, attempt, status, *rest = columns
    record = StepRecord(name, attempt, _STATUSES[status], *rest)
    if record.ended_seq > up_to:
        record = record._replace(status=StepStatus.BEGUN, ended_seq=0, ended_position=0, ended_unix_ms=0)
    return log, record


def turn_of(sql: SqliteConnection, row: Row, up_to: int) -> tuple[int, TurnRecord]:
    """Return a log's number, and a turn as it was at the sequence number `up_to`. Raises as `step_of`."""
    *columns, stored = row
    check_sum(sql.path, "a turn", stored, *columns)
    log, *rest = columns
    record = TurnRecord(*rest)
    return log, replace(record, ended_seq=0, ended_position=0) if record.ended_seq > up_to else record


def check_steps(sql: SqliteConnection) -> None:
    """Raise DatabaseDamagedError if a step or a turn is damaged, or one of its mutations is missing."""
    with closing(sql.each(f"SELECT {STEP_COLUMNS} FROM steps AS s")) as rows:  # noqa: S608
        for row in rows:
            log, step = step_of(sql, row, MAX_INTEGER)
            _check_begun(sql, log, step.begun_position, step.begun_seq)
            if step.ended_position:
                _check_mutation(sql, log, step.ended_position, step.ended_seq)
    with closing(sql.each(TURN_SELECT)) as rows:
        for row in rows:
            log, turn = turn_of(sql, row, MAX_INTEGER)
            _check_begun(sql, log, turn.begun_position, turn.begun_seq)
            if turn.ended_position:
                _check_begun(sql, log, turn.ended_position, turn.ended_seq)
    if sql.row("SELECT count(*) FROM turns WHERE ended_seq > 0") != sql.row(
        "SELECT count(*) FROM turns NOT INDEXED WHERE ended_seq > 0"
    ):
        raise DatabaseDamagedError(sql.path, "a completed turn is missing in its index")


def _step_row(log_number: int, record: StepRecord) -> tuple[Value, ...]:
    row = (log_number, record.name, record.attempt, int(record.status), *record[3:])
    return (*row, step_sum(row))


def _turn_row(log_number: int, record: TurnRecord) -> tuple[Value, ...]:
    row = (log_number, record.begun_seq, record.begun_position, record.ended_seq, record.ended_position)
    return (*row, row_sum(*row))


def _first_of_each(streams: list[Generator[StepRead]]) -> Iterator[StepRead]:
    """Merge steps by name. If several logs have a step, take it from the first of them."""
    last = ""
    for read in heapq.merge(*streams, key=lambda read: read.record.name):  # equal names keep the order of the streams
        if read.record.name != last:
            last = read.record.name
            yield read


def _until_ended(reads: Iterator[StepRead], prefix: str) -> Iterator[StepRead]:
    for read in reads:
        if not read.record.name.startswith(prefix):
            return
        yield read
        if has_ended_run(read.record):
            return


def _result_bytes(read: StepReturnValue) -> int:
    return len(read[2])


def _end_bytes(read: StepRead) -> int:
    return len(read.end.raw) if read.end is not None else 0


def _check_begun(sql: SqliteConnection, log: int, position: int, seq: int) -> None:
    """Check a mutation as `_check_mutation` does, unless retention may have removed it."""
    if sql.row(_ANCHORED, (log, seq)) is None:
        _check_mutation(sql, log, position, seq)


def _check_mutation(sql: SqliteConnection, log: int, position: int, seq: int) -> None:
    """Raise DatabaseDamagedError if a mutation is missing.

    It is looked up by position, because a branch may share it with its parent. Mutations that ended a step stay in
    `remains` when the log is compacted.
    """
    found = sql.row("SELECT seq FROM events WHERE kind = 1 AND position = ?", (position,)) or sql.row(
        "SELECT seq FROM remains WHERE position = ?", (position,)
    )
    if found != (seq,):
        raise DatabaseDamagedError(sql.path, f"log {log}: a step or a turn has no mutation at seq {seq}")
