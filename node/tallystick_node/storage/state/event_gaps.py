"""Find out whether agents have events in an old part of the global history, without reading it.

So a watch with an old cursor can continue if its agents were quiet. Events have no index by agent, so each kind is
looked up in its own table. Where that is not enough, or would take too long, the result is that there may be events.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from tallystick_node.storage import limits
from tallystick_node.storage.pages import AFTER_ANY_NAME
from tallystick_node.storage.sqlite import SqliteConnection
from tallystick_node.storage.state.anchors import load_anchor

_AFTER_NAME: Final = "\x01"
"""A name with this suffix sorts after the name itself and before every longer name."""

_LOGS: Final = (
    "SELECT l.number, l.seq, l.position, coalesce(b.fork_seq, 0), coalesce(b.fork_position, 0) FROM logs AS l"
    " LEFT JOIN branches AS b ON b.log = l.number WHERE l.namespace = ? AND l.agent >= ? AND l.agent < ? LIMIT ?"
)
_DELETIONS: Final = (
    "SELECT namespace = ? AND agent >= ? AND agent < ? FROM deletions WHERE position > ? AND position <= ? LIMIT ?"
)
_LEASES: Final = "SELECT 1 FROM leases WHERE namespace = ? AND agent >= ? AND agent < ? AND position > ? LIMIT 1"
_CHECKPOINTS: Final = "SELECT 1 FROM checkpoints WHERE log = ? AND position > ? AND position <= ? LIMIT 1"
_PINS_AND_DELETIONS: Final = (
    "SELECT 1 FROM retention_events AS r JOIN events AS e ON e.position = r.position"
    " WHERE r.log = ? AND r.position > ? AND r.position <= ? AND e.kind IN (12, 18) LIMIT 1"
)
_OF_NAMESPACE: Final = (
    "SELECT 1 FROM contexts WHERE namespace = ? AND position > ? LIMIT 1",
    "SELECT 1 FROM context_deletions WHERE namespace = ? AND position > ? LIMIT 1",
    "SELECT 1 FROM team_checkpoints WHERE namespace = ? AND position > ? LIMIT 1",
    "SELECT 1 FROM events INDEXED BY events_of_deleted_cuts WHERE kind = 17 AND ? <> '' AND position > ? LIMIT 1",
    "SELECT 1 FROM retention WHERE namespace = ? AND position > ? LIMIT 1",
    "SELECT 1 FROM schemas WHERE namespace = ? AND position > ? LIMIT 1",
)


class Gap(NamedTuple):
    """The global positions after one, up to another."""

    after: int
    upto: int


def may_have_events(sql: SqliteConnection, namespace: str, agent: str | None, prefix: str | None, gap: Gap) -> bool:
    """Return False if one agent, the agents with a name prefix, or an entire namespace have no events in the gap.

    Removals by retention do not count as events. Buffered rows must be written before.
    """
    first = agent if agent is not None else prefix or ""
    names = (namespace, first, first + (_AFTER_NAME if agent is not None else AFTER_ANY_NAME))
    if agent is None and prefix is None and any(sql.row(query, (namespace, gap.after)) for query in _OF_NAMESPACE):
        return True
    if sql.row(_LEASES, (*names, gap.after)) is not None:  # only the newest change of each lease has a row
        return True
    deletions = sql.rows(_DELETIONS, (*names, *gap, limits.GAP_DELETIONS))
    if len(deletions) == limits.GAP_DELETIONS or (1,) in deletions:
        return True
    logs = sql.rows(_LOGS, (*names, limits.GAP_BRANCHES))
    active = [log for log in logs if log[2] > gap.after]
    if len(logs) == limits.GAP_BRANCHES or len(active) > limits.GAP_ACTIVE_BRANCHES:
        return True
    if any(gap.after < fork_position <= gap.upto for *_, fork_position in active):
        return True
    if any(sql.row(_PINS_AND_DELETIONS, (log[0], *gap)) is not None for log in logs):
        return True
    if any(sql.row(_CHECKPOINTS, (log[0], *gap)) is not None for log in active):
        return True
    return any(_has_mutation(sql, number, fork_seq, seq, gap) for number, seq, _, fork_seq, _ in active)


def _has_mutation(sql: SqliteConnection, log: int, fork_seq: int, last_seq: int, gap: Gap) -> bool:
    """Find the first mutation of a log after the start of the gap, by binary search."""
    anchor = load_anchor(sql, log)
    low = max(fork_seq, anchor.point.seq if anchor is not None else 0) + 1
    end = last_seq + 1
    high = end
    while low < high:
        middle = (low + high) // 2
        if _position(sql, log, middle) > gap.after:
            high = middle
        else:
            low = middle + 1
    return low < end and _position(sql, log, low) <= gap.upto


def _position(sql: SqliteConnection, log: int, seq: int) -> int:
    row = sql.row("SELECT position FROM events WHERE kind = 1 AND log = ? AND seq = ?", (log, seq))
    return int(row[0]) if row is not None else 0
