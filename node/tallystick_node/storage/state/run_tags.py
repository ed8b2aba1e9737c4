"""The tables of tags and priorities. They stand beside `runs` and `schedules`, whose rows keep their older format."""
# ruff: noqa: S608 - the statements are made of constants

from __future__ import annotations

from typing import Final

from tallystick_node.core.workflows.permit_records import PermitState
from tallystick_node.core.workflows.records import RunRecord, Schedule
from tallystick_node.storage.sqlite import Value

TAG_TABLES: Final = (
    """CREATE TABLE tags (
    number INTEGER NOT NULL, tag TEXT NOT NULL, namespace TEXT NOT NULL, sum INTEGER NOT NULL,
    PRIMARY KEY (number, tag)) STRICT, WITHOUT ROWID""",
    "CREATE INDEX tags_by_text ON tags (namespace, tag, number)",
    "CREATE TABLE priorities (number INTEGER PRIMARY KEY, priority INTEGER NOT NULL, sum INTEGER NOT NULL) STRICT",
    # The next table is an index of the ready runs that have a priority.
    """CREATE TABLE urgent_runs (
    number INTEGER PRIMARY KEY, namespace TEXT NOT NULL, workflow TEXT NOT NULL, agent TEXT NOT NULL,
    priority INTEGER NOT NULL, has_turn INTEGER NOT NULL, has_timer INTEGER NOT NULL, ready_unix_ms INTEGER NOT NULL,
    claim TEXT NOT NULL, sum INTEGER NOT NULL) STRICT""",
    """CREATE INDEX urgent_runs_by_time
    ON urgent_runs (namespace, workflow, priority, has_turn, has_timer, ready_unix_ms, number, agent)""",
    "CREATE INDEX urgent_runs_by_agent ON urgent_runs (namespace, priority, has_turn, has_timer, agent)",
    # And this one of the waiters at limits whose runs have a priority.
    """CREATE TABLE urgent_permits (
    number INTEGER PRIMARY KEY, queue BLOB NOT NULL, priority INTEGER NOT NULL, sum INTEGER NOT NULL) STRICT""",
    "CREATE INDEX urgent_permits_in_queue ON urgent_permits (queue, priority DESC, number)",
    """CREATE TABLE overtaken_permits (
    number INTEGER PRIMARY KEY, times INTEGER NOT NULL, sum INTEGER NOT NULL) STRICT""",
)

OWNED_TAG_TABLES: Final = ("tags", "priorities", "urgent_runs")
"""The tables whose rows go with the run or the schedule of their number."""
TAG_TABLE_NAMES: Final = (*OWNED_TAG_TABLES, "urgent_permits", "overtaken_permits")

_HAS_NO_OWNER: Final = "number NOT IN (SELECT number FROM runs) AND number NOT IN (SELECT number FROM schedules)"
UNPAIRED_TAG_ROWS: Final = (
    f"tags WHERE {_HAS_NO_OWNER}",
    f"priorities WHERE {_HAS_NO_OWNER}",
    "priorities JOIN runs USING (number) WHERE ready_unix_ms AND number NOT IN (SELECT number FROM urgent_runs)",
    "urgent_runs WHERE (number, ready_unix_ms) NOT IN (SELECT number, ready_unix_ms FROM runs)",
    f"urgent_permits WHERE number NOT IN (SELECT number FROM permits WHERE state = {PermitState.WAITING})",
    "overtaken_permits WHERE number NOT IN (SELECT number FROM permits)",
)
"""What only a damaged database has."""

RUN_COLUMNS: Final = RunRecord._fields.index("tags")
"""So many fields of a run are in the table `runs`."""
SCHEDULE_COLUMNS: Final = Schedule._fields.index("tags")


def tag_rows(owner: RunRecord | Schedule) -> list[tuple[str, tuple[Value, ...]]]:
    """Return the rows for the tags and the priority of a run or schedule, each with its table."""
    rows: list[tuple[str, tuple[Value, ...]]] = [("tags", (owner.number, tag, owner.namespace)) for tag in owner.tags]
    return [*rows, ("priorities", (owner.number, owner.priority))] if owner.priority else rows


def urgent_row(run: RunRecord) -> tuple[Value, ...]:
    """Return the row of `urgent_runs` for a run that is ready."""
    place = run.priority, int(run.has_turn), int(run.has_timer), run.ready_unix_ms
    return run.number, run.namespace, run.workflow, run.agent, *place, run.claim
