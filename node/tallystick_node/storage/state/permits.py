"""Permits and the times of their queues in SQLite."""
# ruff: noqa: S608 - the statements are made of constants

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Final

from tallystick_node.core.limits import PERMIT_CLOCK_AHEAD_MS
from tallystick_node.core.types import MAIN, Target
from tallystick_node.core.workflows.permit_records import Permit, PermitState, QueueTimes, Wanted
from tallystick_node.core.workflows.records import RunStatus, WaitKind
from tallystick_node.storage.pages import AFTER_ANY_NAME
from tallystick_node.storage.sqlite import SqliteConnection, Value

PERMIT_TABLES: Final = (
    """CREATE TABLE permits (
        number INTEGER PRIMARY KEY, queue BLOB NOT NULL, state INTEGER NOT NULL,
        namespace TEXT NOT NULL, agent TEXT NOT NULL, branch TEXT NOT NULL, call TEXT NOT NULL,
        name TEXT NOT NULL, key TEXT NOT NULL, run INTEGER NOT NULL, workflow TEXT NOT NULL, epoch INTEGER NOT NULL,
        concurrency INTEGER NOT NULL, interval_ns INTEGER NOT NULL, units INTEGER NOT NULL,
        period_ms INTEGER NOT NULL, period_units INTEGER NOT NULL,
        outlasts_lease INTEGER NOT NULL, since_unix_ms INTEGER NOT NULL, around TEXT NOT NULL, awaited TEXT NOT NULL,
        sum INTEGER NOT NULL) STRICT""",
    "CREATE INDEX permits_in_queue ON permits (queue, state)",
    "CREATE INDEX permits_by_call ON permits (namespace, agent, branch, call)",
    "CREATE INDEX permits_wanted ON permits (namespace, agent, branch, queue, around) WHERE state > 1",
    "CREATE INDEX permits_nested ON permits (namespace, around) WHERE state = 3 AND around != ''",
    """CREATE TABLE permit_times (
        queue BLOB PRIMARY KEY, granted_unix_us INTEGER NOT NULL, units INTEGER NOT NULL,
        kept_until_unix_ms INTEGER NOT NULL, served_unix_ms INTEGER NOT NULL, due_unix_ms INTEGER NOT NULL,
        recent TEXT NOT NULL, sum INTEGER NOT NULL) STRICT, WITHOUT ROWID""",
    "CREATE INDEX permit_times_due ON permit_times (due_unix_ms)",
    "CREATE INDEX permit_times_served ON permit_times (served_unix_ms)",
)

_IS_HELD: Final = f"state = {PermitState.HELD}"
_IS_GIVEN: Final = f"state < {PermitState.WAITING}"
_IS_WAITING: Final = f"state = {PermitState.WAITING}"
_IS_WANTED: Final = f"state > {PermitState.HELD}"
_AGENT: Final = "namespace = ? AND agent = ? AND branch = ?"
_WANTED_BY_CALLS: Final = f"""SELECT DISTINCT queue, concurrency FROM permits INDEXED BY permits_nested
    WHERE {_IS_WAITING} AND around != '' AND namespace = ?
    AND instr(' ' || around || ' ', ?) AND around BETWEEN ? AND ?"""
# If a waiter belongs to another run of the agent, the awaited run is queued behind that one.
_WANTED_BY_RUNS: Final = f"""WITH RECURSIVE below(number) AS (SELECT value FROM json_each(?) UNION
        SELECT CAST(name AS INTEGER) FROM below CROSS JOIN run_waits ON run = number AND kind = {WaitKind.RUN})
    SELECT DISTINCT queue, concurrency FROM below CROSS JOIN runs USING (number)
    CROSS JOIN permits INDEXED BY permits_wanted USING (namespace, agent)
    WHERE status < {RunStatus.DONE} AND branch = ? AND {_IS_WANTED} AND +{_IS_WAITING}"""


def subject_of(namespace: str, number: int) -> Target:
    """Return the name under which the changes of a permit are announced. No agent can have it."""
    return Target(namespace, f"#{number}")


class SqlPermitTables:
    """SQLite implementation of `PermitTables`. It knows which agents have rows, so the others cost no query.

    Args:
        select, put, delete, note: those of the tables of workflows, which check, hash and announce rows.
        priority_of: returns the priority of the run with a number.
    """

    def __init__(
        self,
        sql: SqliteConnection,
        select: Callable[..., list[list[Any]]],
        put: Callable[[str, Sequence[Value]], None],
        delete: Callable[..., None],
        note: Callable[[Target], None],
        priority_of: Callable[[int], int],
    ) -> None:
        self._sql, self._select, self._put, self._delete, self._note = sql, select, put, delete, note
        self._priority_of = priority_of
        self.reset()

    def reset(self) -> None:
        """Load what is kept in memory from the database."""
        query = "SELECT number, awaited != '', namespace, agent, branch FROM permits"
        rows = self._sql.rows(query)
        self._of_agents = Counter(Target(*row[2:]) for row in rows)
        self.count = len(rows)
        self.awaiting: set[int] = {row[0] for row in rows if row[1]}
        self.timed_queues = self._number("SELECT count(*) FROM permit_times")
        self.changed = set[bytes]()

    def count_of(self, target: Target) -> int:
        return self._of_agents.get(target, 0)

    def numbered(self, number: int) -> Permit | None:
        return next(iter(self._permits("WHERE number = ?", number)), None)

    def of_agent(self, target: Target) -> Sequence[Permit]:
        return self._of(target, "permits_by_call", "ORDER BY number")

    def of_call(self, target: Target, call: str) -> Sequence[Permit]:
        return self._of(target, "permits_by_call", "AND call = ? ORDER BY number", call)

    def place_of(self, target: Target, queue: bytes, around: Sequence[int]) -> Permit | None:
        which = f"AND {_IS_WANTED} AND queue = ? AND around = ? ORDER BY number"
        return next(iter(self._of(target, "permits_wanted", which, queue, " ".join(map(str, around)))), None)

    def wanted_under(self, holder: Permit) -> Sequence[Wanted]:
        found = [*self._sql.rows(_WANTED_BY_RUNS, (json.dumps(holder.awaited), MAIN))] if holder.awaited else []
        for first in (holder.number, *holder.around):  # A waiter's list begins with the outermost one that was held.
            found += self._sql.rows(_WANTED_BY_CALLS, (holder.namespace, f" {holder.number} ", str(first), f"{first}!"))
        return sorted({Wanted(queue, concurrency) for queue, concurrency in found if concurrency})

    def awaited_limit(self, target: Target) -> str:
        """Return the name of a limit at which an agent waits, or ""."""
        return "".join(each.limit for each in self._of(target, "permits_wanted", f"AND {_IS_WANTED} LIMIT 1"))

    def in_state(self, queue: bytes, state: PermitState, limit: int) -> Sequence[Permit]:
        return self._permits("WHERE queue = ? AND state = ? ORDER BY number LIMIT ?", queue, int(state), limit)

    def urgent(self, queue: bytes, limit: int) -> Sequence[Permit]:
        rows = self._select("urgent_permits", "WHERE queue = ? ORDER BY priority DESC, number LIMIT ?", queue, limit)
        return [permit for row in rows for permit in self._permits("WHERE number = ?", row[0])]

    def overtaken(self, number: int) -> int:
        return sum(row[1] for row in self._select("overtaken_permits", "WHERE number = ?", number))

    def overtake(self, number: int) -> None:
        self._put("overtaken_permits", (number, self.overtaken(number) + 1))

    def count_given(self, queue: bytes) -> int:
        return self._number(f"SELECT count(*) FROM permits WHERE queue = ? AND {_IS_GIVEN}", queue)

    def count_waiters(self) -> int:
        return self.count and self._number(f"SELECT count(*) FROM permits WHERE {_IS_WANTED}")

    def has_other_waiter(self, queue: bytes, workflow: str) -> bool:
        return bool(self._permits(f"WHERE queue = ? AND {_IS_WAITING} AND workflow != ? LIMIT 1", queue, workflow))

    def has_lasting_holder(self, queue: bytes) -> bool:
        """Return whether a permit is held that stays while its run is suspended."""
        return bool(self._permits(f"WHERE queue = ? AND {_IS_HELD} AND outlasts_lease LIMIT 1", queue))

    def listed(self, namespace: str, prefix: str, agent: str, name: str, after: int, limit: int) -> Sequence[Permit]:
        """Return the rows after a number, of one agent or else of those with a prefix, and of one limit or all."""
        index = "INDEXED BY permits_by_call" if agent else "NOT INDEXED"
        which = "namespace = ? AND agent BETWEEN ? AND ? AND ? IN ('', name) AND number > ? ORDER BY number LIMIT ?"
        agents = agent or prefix, agent or prefix + AFTER_ANY_NAME
        return self._permits(f"{index} WHERE {which}", namespace, *agents, name, after, limit)

    def save(self, permit: Permit) -> None:
        is_new = not self._number("SELECT count(*) FROM permits WHERE number = ?", permit.number)
        lists = [" ".join(map(str, each)) for each in permit[-2:]]
        self._put("permits", (*permit[:2], int(permit.state), *permit[3:-2], *lists))
        if permit.state is PermitState.WAITING and (priority := self._priority_of(permit.run)):
            self._put("urgent_permits", (permit.number, permit.queue, priority))
        else:
            self._discard("urgent_permits", permit.number)
        self._record(permit, is_new)
        if permit.awaited:
            self.awaiting.add(permit.number)

    def remove(self, permit: Permit) -> None:
        self._delete("permits", "number = ?", permit.number)
        self._discard("urgent_permits", permit.number)
        self._discard("overtaken_permits", permit.number)
        self._record(permit, -1)

    def times(self, queue: bytes) -> QueueTimes | None:
        return next(iter(self._times("WHERE queue = ?", queue)), None)

    def save_times(self, times: QueueTimes) -> None:
        existed = self.times(times.queue) is not None
        if times.due_unix_ms:
            self._put("permit_times", (*times[:-1], json.dumps(times.recent)))
        elif existed:
            self._delete("permit_times", "queue = ?", times.queue)
        self.timed_queues += bool(times.due_unix_ms) - existed

    def due_queues(self, now_unix_ms: int, limit: int) -> Sequence[bytes]:
        ahead = "WHERE served_unix_ms > ? ORDER BY served_unix_ms, queue LIMIT ?"
        found = self._times("WHERE due_unix_ms <= ? ORDER BY due_unix_ms, queue LIMIT ?", now_unix_ms, limit)
        return [each.queue for each in found + self._times(ahead, now_unix_ms + PERMIT_CLOCK_AHEAD_MS, limit)]

    def next_due_unix_ms(self) -> int:
        """Return when a queue has to be served next, or 0."""
        return self.timed_queues and self._number("SELECT min(due_unix_ms) FROM permit_times")

    def _discard(self, table: str, number: int) -> None:
        if self._select(table, "WHERE number = ?", number):  # A deletion of nothing would change older digests.
            self._delete(table, "number = ?", number)

    def _record(self, permit: Permit, added: int) -> None:
        self.count += added
        self._of_agents[permit.target] += added
        if not self._of_agents[permit.target]:
            del self._of_agents[permit.target]
        self.awaiting.discard(permit.number)
        self.changed.add(permit.queue)
        self._note(subject_of(permit.namespace, permit.number))

    def _of(self, target: Target, index: str, which: str, *values: Value) -> list[Permit]:
        if target not in self._of_agents:
            return []
        return self._permits(f"INDEXED BY {index} WHERE {_AGENT} {which}", *target, *values)

    def _permits(self, which: str, *values: Value) -> list[Permit]:
        return [
            Permit._make([*row[:2], PermitState(row[2]), *row[3:-2], *(tuple(map(int, n.split())) for n in row[-2:])])
            for row in (self._select("permits", which, *values) if self.count else ())
        ]

    def _times(self, which: str, *values: Value) -> list[QueueTimes]:
        rows = self._select("permit_times", which, *values) if self.timed_queues else []
        return [QueueTimes._make([*row[:-1], tuple(map(tuple, json.loads(row[-1])))]) for row in rows]

    def _number(self, query: str, *values: Value) -> int:
        return int(self._sql.rows(query, values)[0][0])
