"""The rows of runs that are not in the database yet. A run that ends before they are written is inserted once."""
# ruff: noqa: S608 - the statements are made of constants

from __future__ import annotations

from collections import defaultdict
from itertools import compress
from operator import ne
from typing import Final, cast

import msgspec

from tallystick_node.core.workflows.records import RunRecord, RunStatus, WorkflowEvent
from tallystick_node.storage.checksums import row_sum
from tallystick_node.storage.sqlite import SqliteConnection, Value
from tallystick_node.storage.state.events import encode_plain_event, insert_events
from tallystick_node.storage.state.run_tags import RUN_COLUMNS, urgent_row
from tallystick_node.storage.state.workflow_schema import portable

_COLUMNS: Final = (*RunRecord._fields[:RUN_COLUMNS], "sum")
_INSERT: Final = f"INSERT INTO runs VALUES ({', '.join('?' * len(_COLUMNS))})"


class BufferedRuns(msgspec.Struct):
    """What the commands since the last flush have changed. The rows have their checksums.

    Attributes:
        runs, sums: the changed runs and their checksums, by their numbers.
        unended: those of them that have not ended.
        stored: what the database has of those runs. New ones are missing.
        agents: the namespaces and agents of those runs.
        texts: the rows of `run_texts` by their keys, and `text_bytes` is their size.
        tags: the rows for the tags and priorities of new runs, each with its table.
        counters: the row of `workflows`; empty if it has not changed.
        event: the newest event of workflows, which replaces the one at the position `stored_event`.
    """

    runs: dict[int, RunRecord] = {}
    sums: dict[int, int] = {}
    unended: dict[int, RunRecord] = {}
    stored: dict[int, RunRecord] = {}
    agents: set[tuple[str, str]] = set()
    texts: dict[tuple[int, int], tuple[int, int, bytes, int]] = {}
    text_bytes: int = 0
    tags: list[tuple[str, tuple[Value, ...]]] = []
    counters: tuple[int, ...] = ()
    event: WorkflowEvent | None = None
    stored_event: int = 0

    def add(self, run: RunRecord, total: int, before: RunRecord | None) -> None:
        """Add a run with its checksum. `before` is its previous record."""
        number = run.number
        if before is not None and number not in self.runs:
            self.stored[number] = before
        self.runs[number], self.sums[number] = run, total
        self.agents.add((run.namespace, run.agent))
        if run.status < RunStatus.DONE:
            self.unended[number] = run
        else:
            self.unended.pop(number, None)

    def copy(self) -> BufferedRuns:
        """Return a copy that later changes leave as it is."""
        return msgspec.structs.replace(
            self,
            runs=self.runs.copy(),
            sums=self.sums.copy(),
            unended=self.unended.copy(),
            stored=self.stored.copy(),
            agents=self.agents.copy(),
            texts=self.texts.copy(),
            tags=self.tags.copy(),
        )

    def write(self, sql: SqliteConnection) -> None:
        """Write all rows. After an error the caller rolls the transaction back."""
        for statement, rows in self._statements().items():
            sql.execute_many(statement, rows)
        if self.texts:
            sql.execute_many("INSERT OR REPLACE INTO run_texts VALUES (?, ?, ?, ?)", self.texts.values())
        if self.counters:
            sql.execute("INSERT OR REPLACE INTO workflows VALUES (?, ?, ?, ?, ?)", self.counters)
        if self.event is not None:
            sql.execute("DELETE FROM events WHERE position = ?", (self.stored_event,))
            insert_events(sql, [encode_plain_event(self.event)])

    def _statements(self) -> dict[str, list[tuple[Value, ...]]]:
        found = defaultdict[str, list[tuple[Value, ...]]](list)
        for number, run in self.runs.items():
            row = cast("tuple[Value, ...]", (*run[:RUN_COLUMNS], self.sums[number]))
            if (stored := self.stored.get(number)) is None:
                found[_INSERT].append(row)
            else:  # SQLite rewrites only the indexes of the columns that an update names.
                is_changed = [*map(ne, stored[:RUN_COLUMNS], run[:RUN_COLUMNS], strict=True), True]
                update = f"UPDATE runs SET {' = ?, '.join(compress(_COLUMNS, is_changed))} = ? WHERE number = ?"
                found[update].append((*compress(row, is_changed), number))
            if run.priority and run.ready_unix_ms:
                row = urgent_row(run)
                found[_insert("urgent_runs", row)].append((*row, row_sum(*portable(row))))
            elif run.priority and stored is not None and stored.ready_unix_ms:
                found["DELETE FROM urgent_runs WHERE number = ?"].append((number,))
        for table, row in self.tags:
            found[_insert(table, row[:-1])].append(row)
        return found


def _insert(table: str, columns: tuple[Value, ...]) -> str:
    return f"INSERT OR REPLACE INTO {table} VALUES ({'?, ' * len(columns)}?)"
