"""Find out whether a newer copy of the state lacks events that this node has applied.

That happens only if a majority returned to older disks and continued from there. Raft's terms cannot show it: the
journal that had them is compacted, and both histories may have used the same ones. So the events are compared.

- After two histories have parted, all later events differ. It is enough to look at the newest ones.
- Deletions and retention remove events. A missing event counts as lost only if nothing in the copy explains its
  absence, so an ordinary catch-up never finds one. A loss goes unnoticed if the other history has itself deleted or
  compacted each log that was written, and has nothing left at those positions.
"""

from __future__ import annotations

from contextlib import closing
from typing import Final, NamedTuple

from tallystick_node.core.contexts import WriterIdsEvent
from tallystick_node.core.leases import LeaseEvent
from tallystick_node.core.logs import DeletedEvent
from tallystick_node.core.schemas import SchemaEvent
from tallystick_node.core.state_machine import EVENTS
from tallystick_node.core.types import Target
from tallystick_node.storage import limits
from tallystick_node.storage.sqlite import Row, SqliteConnection
from tallystick_node.storage.state.anchors import load_anchor
from tallystick_node.storage.state.events import EVENT_SELECT, MUTATION, event_of
from tallystick_node.storage.state.meta import load_meta

_NEVER_REMOVED: Final = frozenset(
    {EVENTS[DeletedEvent].kind, EVENTS[LeaseEvent].kind, EVENTS[SchemaEvent].kind, EVENTS[WriterIdsEvent].kind}
)
_CONTENT: Final = "SELECT kind, seq, time_unix_ms, actor, hash FROM events WHERE position = ?"
_DELETED: Final = "SELECT 1 FROM deletions WHERE namespace = ? AND agent = ? AND position > ? LIMIT 1"


class EventMark(NamedTuple):
    """An event without its body. `target` is set for a mutation."""

    position: int
    log: int
    kind: int
    seq: int
    time_unix_ms: int
    actor: str
    hash: bytes
    target: Target | None

    @property
    def content(self) -> Row:
        """The columns that are compared."""
        return (self.kind, self.seq, self.time_unix_ms, self.actor, self.hash)


def newest_events(sql: SqliteConnection) -> list[EventMark]:
    """Return the newest events, the newest first. Raises DatabaseDamagedError if one of them is damaged."""
    marks, size_bytes = [], 0
    with closing(sql.each(f"{EVENT_SELECT} ORDER BY e.position DESC LIMIT {limits.COMPARED_EVENTS}")) as rows:
        for row in rows:
            event_of(sql, row)  # a damaged row must not pass for a lost write
            position, log, kind, seq, time_unix_ms, actor, hash_, body, _, *names = row
            target = Target(*names) if kind == MUTATION else None
            marks.append(EventMark(position, log, kind, seq, time_unix_ms, actor, hash_, target))
            size_bytes += len(body)
            if size_bytes > limits.COMPARED_EVENTS_BYTES:
                break
    return marks


def lacks_events(copy: SqliteConnection, marks: list[EventMark]) -> bool:
    """Return whether a copy with a higher applied index is of another history than these events."""
    position = load_meta(copy).position
    return any(mark.position > position or _is_lost(copy, mark) for mark in marks)


def _is_lost(copy: SqliteConnection, mark: EventMark) -> bool:
    found = copy.row(_CONTENT, (mark.position,))
    if found is not None:
        return found != mark.content
    if mark.target is None:
        return mark.kind in _NEVER_REMOVED
    names = copy.row("SELECT namespace, agent, branch FROM logs WHERE number = ?", (mark.log,))
    if names is None:
        return copy.row(_DELETED, (mark.target.namespace, mark.target.agent, mark.position)) is None
    anchor = load_anchor(copy, mark.log)
    if names != mark.target or anchor is None or anchor.point.seq < mark.seq:
        return True
    return anchor.point.seq == mark.seq and anchor.point.hash != mark.hash
