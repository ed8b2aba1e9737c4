"""Tables of steps and turns.

Each attempt and each turn has a row, so their status at any point of a log is known. A branch needs that for the
history that it shares with its parent.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from tallystick_node.core.steps import StepRecord, StepStatus, TurnRecord
from tallystick_node.storage.checksums import check_sum, row_sum, step_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import Row, SqliteConnection, Value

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
"""Tables of steps and turns, added in format 4."""

STEP_COLUMNS: Final = (
    "s.log, s.name, s.attempt, s.status, s.first_position, s.begun_seq, s.begun_position, s.begun_unix_ms, s.actor,"
    " s.epoch, s.ended_seq, s.ended_position, s.ended_unix_ms, s.sum"
)
"""Columns that `step_of` reads."""

TURN_SELECT: Final = "SELECT log, begun_seq, begun_position, ended_seq, ended_position, sum FROM turns"
"""Start of each query whose rows `turn_of` reads. Only with `ended_seq > 0` it uses the partial index."""

_STATUSES: Final = {int(status): status for status in StepStatus}
STEP_UPSERT: Final = "INSERT OR REPLACE INTO steps VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
TURN_UPSERT: Final = "INSERT OR REPLACE INTO turns VALUES (?, ?, ?, ?, ?, ?)"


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


def step_row(log_number: int, record: StepRecord) -> tuple[Value, ...]:
    row = (log_number, record.name, record.attempt, int(record.status), *record[3:])
    return (*row, step_sum(row))


def turn_of(sql: SqliteConnection, row: Row, up_to: int) -> tuple[int, TurnRecord]:
    """Return a log's number, and a turn as it was at the sequence number `up_to`. Raises as `step_of`."""
    *columns, stored = row
    check_sum(sql.path, "a turn", stored, *columns)
    log, *rest = columns
    record = TurnRecord(*rest)
    return log, replace(record, ended_seq=0, ended_position=0) if record.ended_seq > up_to else record


def turn_row(log_number: int, record: TurnRecord) -> tuple[Value, ...]:
    row = (log_number, record.begun_seq, record.begun_position, record.ended_seq, record.ended_position)
    return (*row, row_sum(*row))
