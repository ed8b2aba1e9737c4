"""Decide when a snapshot of a state is written, and which snapshots are kept. `rebuild.py` reads them.

- The cost of replaying mutations is their size in bytes plus `_MUTATION_COST` for each. A snapshot is due after at
  least `_MIN_MUTATIONS` mutations whose cost is a quarter of the state's size. So writing snapshots costs a constant
  factor of writing the log, and reading the head a constant factor of reading the state.
- A snapshot is kept permanently if the cost of the log has grown by twice the state's size since the last kept one. Any
  other snapshot is deleted when the next is written. This limits the cost of reading old states, and the disk space to
  half the log. If a state only grows, as a conversation does, no snapshot is kept: replaying the log costs no more than
  reading the state.
- The decision depends only on counters of the log record, so all replicas have the same snapshots.
- A branch starts without a snapshot and uses those of its parent until its first one is due.
"""

from __future__ import annotations

import hashlib
from typing import Final, NamedTuple

from tallystick_node.core.editable_state import EditableState
from tallystick_node.core.json_values import canonical_json
from tallystick_node.core.types import LogRecord
from tallystick_node.storage.checksums import row_sum
from tallystick_node.storage.sqlite import SqliteConnection

_MIN_MUTATIONS: Final = 128
_MUTATION_COST: Final = 256
_HEAD_SHARE: Final = 4
_KEPT_STATES: Final = 2


class SnapshotPositions(NamedTuple):
    """Sequence numbers of the newest snapshot and of the newest kept one, and the cost of the log up to each."""

    newest_seq: int = 0
    newest_cost: int = 0
    kept_seq: int = 0
    kept_cost: int = 0


def marks_of_branch(log: LogRecord) -> SnapshotPositions:
    """Return the positions for a new branch or copy: its next snapshot is due after as much growth as in any log."""
    cost = log.log_bytes + _MUTATION_COST * log.seq
    return SnapshotPositions(log.seq, cost, log.seq, cost)


def write_if_due(
    sql: SqliteConnection, log: LogRecord, document: EditableState, marks: SnapshotPositions
) -> SnapshotPositions:
    """Write a snapshot of the log's head if one is due, and return the new positions."""
    cost = log.log_bytes + _MUTATION_COST * log.seq
    if log.seq - marks.newest_seq < _MIN_MUTATIONS or cost - marks.newest_cost < log.state_bytes // _HEAD_SHARE:
        return marks
    if marks.newest_seq != marks.kept_seq:
        sql.execute("DELETE FROM snapshots WHERE log = ? AND seq = ?", (log.number, marks.newest_seq))
    state = canonical_json(document.root)
    digest = hashlib.sha256(state).digest()
    head = (log.number, log.seq, log.hash, digest)
    sql.execute("INSERT INTO snapshots VALUES (?, ?, ?, ?, ?, ?)", (*head, state, row_sum(*head)))
    if cost - marks.kept_cost >= _KEPT_STATES * log.state_bytes:
        return SnapshotPositions(log.seq, cost, log.seq, cost)
    return marks._replace(newest_seq=log.seq, newest_cost=cost)
