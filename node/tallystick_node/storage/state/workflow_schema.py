"""The SQLite tables of runs, their output, inboxes and schedules, and the checks of their rows.

A database is compared with the exact text of these statements when it opens, so even their spaces must not change.
"""
# ruff: noqa: S608 - the statements are made of constants

from __future__ import annotations

import enum
from collections.abc import Sequence
from contextlib import closing
from operator import itemgetter
from typing import Any, Final, cast, get_type_hints

from tallystick_node.core.workflows.records import RunRecord, RunStatus, Text
from tallystick_node.storage.checksums import check_sum, row_sum, row_sum_for
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import SqliteConnection, Value
from tallystick_node.storage.state.permits import PERMIT_TABLES
from tallystick_node.storage.state.run_tags import RUN_COLUMNS, TAG_TABLE_NAMES, UNPAIRED_TAG_ROWS

# SQLite uses a partial index only if the query repeats its condition, so these match the indexes below.
IS_RUNNING: Final = f"status = {RunStatus.RUNNING}"
HAS_ENDED: Final = f"status >= {RunStatus.DONE}"
HAS_NOT_ENDED: Final = f"status < {RunStatus.DONE}"

WORKFLOW_TABLES: Final = (
    """CREATE TABLE workflows (
        id INTEGER PRIMARY KEY CHECK (id = 1),
        last_number INTEGER NOT NULL, last_event INTEGER NOT NULL, is_paused INTEGER NOT NULL,
        sum INTEGER NOT NULL) STRICT""",
    """CREATE TABLE runs (
        number INTEGER PRIMARY KEY,
        namespace TEXT NOT NULL, agent TEXT NOT NULL, id TEXT NOT NULL, workflow TEXT NOT NULL, token TEXT NOT NULL,
        fingerprint BLOB NOT NULL, actor TEXT NOT NULL, created_unix_ms INTEGER NOT NULL, due_unix_ms INTEGER NOT NULL,
        parent INTEGER NOT NULL, schedule TEXT NOT NULL, has_timer INTEGER NOT NULL, timeout_ms INTEGER NOT NULL,
        status INTEGER NOT NULL, cancel INTEGER NOT NULL, has_turn INTEGER NOT NULL, ready_unix_ms INTEGER NOT NULL,
        started_unix_ms INTEGER NOT NULL, deadline_unix_ms INTEGER NOT NULL, ended_unix_ms INTEGER NOT NULL,
        holder TEXT NOT NULL, claim TEXT NOT NULL, epoch INTEGER NOT NULL, max_recoveries INTEGER NOT NULL,
        claims INTEGER NOT NULL, recoveries INTEGER NOT NULL, fruitless INTEGER NOT NULL, retries INTEGER NOT NULL,
        first_seq INTEGER NOT NULL, read_seq INTEGER NOT NULL, last_seq INTEGER NOT NULL, outputs INTEGER NOT NULL,
        output_bytes INTEGER NOT NULL, batch INTEGER NOT NULL, usage BLOB NOT NULL, continued_by TEXT NOT NULL,
        sum INTEGER NOT NULL,
        UNIQUE (namespace, agent, id)) STRICT""",
    "CREATE INDEX runs_by_token ON runs (token)",
    "CREATE INDEX runs_by_agent ON runs (namespace, agent, number)",
    "CREATE INDEX runs_by_status ON runs (status, namespace, number)",
    "CREATE INDEX runs_by_arguments ON runs (namespace, agent, fingerprint, number)",
    "CREATE INDEX runs_in_queue ON runs (namespace, agent, has_turn DESC, due_unix_ms, number) WHERE status < 4",
    """CREATE INDEX runs_ready ON runs (namespace, workflow, has_timer, ready_unix_ms, number, agent)
        WHERE ready_unix_ms > 0""",
    "CREATE INDEX runs_ready_by_agent ON runs (namespace, has_timer, agent) WHERE ready_unix_ms > 0",
    "CREATE INDEX runs_by_holder ON runs (holder, claim) WHERE status = 2",
    "CREATE INDEX runs_by_parent ON runs (parent) WHERE status < 4 AND parent > 0",
    "CREATE INDEX runs_ended ON runs (ended_unix_ms) WHERE status >= 4",
    "CREATE INDEX runs_ended_with_output ON runs (ended_unix_ms) WHERE status >= 4 AND output_bytes > 0",
    """CREATE TABLE run_texts (
        run INTEGER NOT NULL, which INTEGER NOT NULL, text BLOB NOT NULL, sum INTEGER NOT NULL,
        PRIMARY KEY (run, which)) STRICT""",
    """CREATE TABLE run_waits (
        run INTEGER NOT NULL, kind INTEGER NOT NULL, name TEXT NOT NULL, namespace TEXT NOT NULL, sum INTEGER NOT NULL,
        PRIMARY KEY (run, kind, name)) STRICT, WITHOUT ROWID""",
    "CREATE INDEX run_waits_by_name ON run_waits (namespace, kind, name)",
    """CREATE TABLE run_output (
        run INTEGER NOT NULL, seq INTEGER NOT NULL,
        kind INTEGER NOT NULL, step TEXT NOT NULL, attempt INTEGER NOT NULL, value BLOB NOT NULL, sum INTEGER NOT NULL,
        PRIMARY KEY (run, seq)) STRICT""",
    "CREATE INDEX run_output_by_step ON run_output (run, step, kind)",
    """CREATE TABLE messages (
        number INTEGER PRIMARY KEY,
        namespace TEXT NOT NULL, agent TEXT NOT NULL, key TEXT NOT NULL, actor TEXT NOT NULL,
        sent_unix_ms INTEGER NOT NULL, value BLOB NOT NULL, taker TEXT NOT NULL, taken_unix_ms INTEGER NOT NULL,
        sum INTEGER NOT NULL,
        UNIQUE (namespace, agent, key)) STRICT""",
    "CREATE INDEX messages_by_taker ON messages (namespace, agent, taker, number)",
    "CREATE INDEX messages_taken ON messages (taken_unix_ms) WHERE taken_unix_ms > 0",
    """CREATE TABLE schedules (
        number INTEGER PRIMARY KEY,
        namespace TEXT NOT NULL, agent TEXT NOT NULL, name TEXT NOT NULL, workflow TEXT NOT NULL,
        arguments BLOB NOT NULL, cron TEXT NOT NULL, timezone TEXT NOT NULL, actor TEXT NOT NULL,
        due_unix_ms INTEGER NOT NULL, last_run INTEGER NOT NULL, sum INTEGER NOT NULL,
        UNIQUE (namespace, agent, name)) STRICT""",
    "CREATE INDEX schedules_due ON schedules (namespace, workflow, due_unix_ms, number, agent)",
    """CREATE TABLE pending_cancels (
        parent INTEGER PRIMARY KEY, why INTEGER NOT NULL, is_forced INTEGER NOT NULL,
        after_number INTEGER NOT NULL, upto_number INTEGER NOT NULL, sum INTEGER NOT NULL) STRICT""",
    "CREATE TABLE pending_wakes (number INTEGER PRIMARY KEY, namespace TEXT NOT NULL, sum INTEGER NOT NULL) STRICT",
    """CREATE TABLE payload_releases (
        namespace TEXT NOT NULL, time_unix_ms INTEGER NOT NULL, agent TEXT NOT NULL, sum INTEGER NOT NULL,
        PRIMARY KEY (namespace, time_unix_ms, agent)) STRICT, WITHOUT ROWID""",
)

INDEXED_TABLES: Final = (
    "CREATE INDEX runs_by_workflow ON runs (namespace, workflow, status, number)",
    """CREATE INDEX runs_begun ON runs (namespace, workflow, has_timer, ready_unix_ms, number, agent)
    WHERE ready_unix_ms > 0 AND has_turn = 1""",
    """CREATE TABLE budgets (
    number INTEGER PRIMARY KEY, text BLOB NOT NULL, is_tightest INTEGER NOT NULL, spent TEXT NOT NULL,
    upto_number INTEGER NOT NULL, sum INTEGER NOT NULL) STRICT""",
    """CREATE TABLE usage (
    minute_unix_ms INTEGER NOT NULL, namespace TEXT NOT NULL, agent TEXT NOT NULL, workflow TEXT NOT NULL,
    figures BLOB NOT NULL, sum INTEGER NOT NULL, PRIMARY KEY (minute_unix_ms, namespace, agent, workflow))
    STRICT, WITHOUT ROWID""",
    *PERMIT_TABLES,
)

STAGE_TABLE: Final = """CREATE TABLE workflow_stage (
    id INTEGER PRIMARY KEY CHECK (id = 1), stage INTEGER NOT NULL, sum INTEGER NOT NULL) STRICT"""

TABLES_OF_RUNS: Final = ("run_texts", "run_waits", "run_output")
TABLES_OF_AGENTS: Final = ("runs", "messages", "schedules")

_RUN_TYPES: Final = tuple(get_type_hints(RunRecord).values())[:RUN_COLUMNS]
_texts_of_run: Final = itemgetter(*[at for at, each in enumerate(_RUN_TYPES) if each is str])
_sum_of_ascii_run: Final = row_sum_for(*_RUN_TYPES)


class Stage(enum.IntEnum):
    """How far the log has used workflows. Replicas agree on it, since the events of some commands depend on it."""

    UNUSED = 0
    """There never was a run, a message, a schedule or a permit."""
    UNLINKED = 1
    """Runs have no links to their descendants yet, and no usage is kept. Release 0.3.0 stays at this stage."""
    LINKED = 2


def load_stage(sql: SqliteConnection) -> Stage:
    """Return the stored stage. Raises DatabaseDamagedError if it is missing or damaged."""
    if (row := sql.row("SELECT * FROM workflow_stage")) is None:
        raise DatabaseDamagedError(sql.path, "the row of workflow_stage is missing")
    return Stage(checked_row(sql, "workflow_stage", row)[1])


def save_stage(sql: SqliteConnection, stage: Stage) -> None:
    """Store the stage. That is no change for the digest."""
    sql.execute("INSERT OR REPLACE INTO workflow_stage VALUES (1, ?, ?)", (int(stage), row_sum(1, int(stage))))


def check_workflows(sql: SqliteConnection) -> None:
    """Raise DatabaseDamagedError if a row of workflows is damaged, or lacks the row that it belongs to."""
    present = {name for (name,) in sql.rows("SELECT name FROM sqlite_schema")}  # A backup can have an older format.
    if "workflow_stage" in present:
        load_stage(sql)
    others = ("workflows", "budgets", "usage", "permits", "permit_times", "pending_cancels", "pending_wakes")
    of_erasures = ("payload_releases", "run_writes")
    for table in sorted(
        present.intersection((*others, *of_erasures, *TAG_TABLE_NAMES, *TABLES_OF_AGENTS, *TABLES_OF_RUNS))
    ):
        with closing(sql.each(f"SELECT * FROM {table}")) as rows:
            for row in rows:
                checked_row(sql, table, row)
    unpaired = [
        *UNPAIRED_TAG_ROWS,
        f"permits WHERE run AND run NOT IN (SELECT number FROM runs WHERE {HAS_NOT_ENDED})",
        f"runs WHERE NOT EXISTS (SELECT 1 FROM run_texts WHERE run = number AND which = {Text.ARGUMENTS})",
        *(f"{table} WHERE run NOT IN (SELECT number FROM runs)" for table in TABLES_OF_RUNS),
        *(f"{table} WHERE (namespace, agent) NOT IN (SELECT namespace, agent FROM logs)" for table in TABLES_OF_AGENTS),
    ]
    for which in unpaired:
        if (table := which.split()[0]) in present and sql.row(f"SELECT 1 FROM {which} LIMIT 1") is not None:
            raise DatabaseDamagedError(sql.path, f"a row of {table} has no matching row in another table")


def checked_row(sql: SqliteConnection, table: str, row: Sequence[Any]) -> list[Any]:
    """Verify the checksum of a row, and return the other columns."""
    *columns, stored = row
    check_sum(sql.path, f"a row of {table}", stored, *portable(columns))
    return columns


def run_sum(run: RunRecord) -> int:
    """Return the checksum of the row of a run."""
    if "".join(_texts_of_run(run)).isascii():
        return _sum_of_ascii_run(run[:RUN_COLUMNS])
    return row_sum(
        *portable([int(each) if isinstance(each, int) else each for each in cast("Sequence[Value]", run[:RUN_COLUMNS])])
    )


def portable(columns: Sequence[Value]) -> list[Value]:
    """Return the values for a checksum. It takes the `repr` of a text, which for new characters depends on Python."""
    return [each.encode() if type(each) is str and not each.isascii() else each for each in columns]
