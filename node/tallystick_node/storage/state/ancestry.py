"""The history of a branch: its own rows, then those of its parent up to the fork, and so on.

- A log's number is higher than its parent's, so the walk ends even if rows are damaged.
- A branch shares the mutations of its parent up to its `fork_seq`, and the checkpoints taken before the fork. So
  sequence numbers and global positions ascend along the ancestry, and checkpoint names are unique in it.
- Buffered rows must be written before any call.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import closing
from typing import NamedTuple

from tallystick_node.core.logs import CheckpointEvent, MutationEvent
from tallystick_node.core.types import LogRecord
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import MAX_INTEGER, Row, SqliteConnection
from tallystick_node.storage.state.checkpoints import CHECKPOINT_SELECT, checkpoint_of
from tallystick_node.storage.state.events import MUTATION_SELECT, mutation_of
from tallystick_node.storage.state.logs import LOG_SELECT, log_of


class AncestrySegment(NamedTuple):
    """One log of an ancestry, with its mutations up to `last_seq` and its checkpoints before position `before`."""

    log: LogRecord
    last_seq: int
    before: int


def ancestry(sql: SqliteConnection, log: LogRecord) -> list[AncestrySegment]:
    """Return the log and its ancestors, newest first.

    Raises:
        DatabaseDamagedError: a parent is missing, or does not match.
    """
    stretches = [AncestrySegment(log, log.seq, MAX_INTEGER)]
    while log.parent:
        child, log = log, load_log_by_number(sql, log.parent)
        if log.number >= child.number or log.seq < child.fork_seq or log.target[:2] != child.target[:2]:
            raise DatabaseDamagedError(sql.path, f"log {child.number} cannot start from log {log.number}")
        _, last_seq, before = stretches[-1]
        stretches.append(AncestrySegment(log, min(last_seq, child.fork_seq), min(before, child.fork_position)))
    return stretches


def mutation_at(sql: SqliteConnection, line: Sequence[AncestrySegment], seq: int) -> MutationEvent:
    """Return the mutation at a sequence number.

    Raises:
        DatabaseDamagedError: it is missing.
    """
    mutation = find_mutation_at(sql, line, seq)
    if mutation is None:
        raise DatabaseDamagedError(sql.path, f"log {line[0].log.number} has no mutation {seq}")
    return mutation


def find_mutation_at(sql: SqliteConnection, line: Sequence[AncestrySegment], seq: int) -> MutationEvent | None:
    """Return the mutation at a sequence number from 1 on, or None if it was removed."""
    log = next(stretch.log for stretch in line if seq > stretch.log.fork_seq)
    return own_mutation(sql, log, seq)


def own_mutation(sql: SqliteConnection, log: LogRecord, seq: int) -> MutationEvent | None:
    """Return a mutation of the log itself, not of its ancestors, or None if it is not stored."""
    row = sql.row(f"{MUTATION_SELECT} AND log = ? AND seq = ?", (log.number, seq))
    if row is None:
        return None
    mutation = mutation_of(sql, log.target, row)
    if mutation.seq != seq:
        raise DatabaseDamagedError(sql.path, f"a lookup of mutation {seq} returned {mutation.seq}")
    return mutation


def newest_seq(
    sql: SqliteConnection, line: Sequence[AncestrySegment], fits: Callable[[MutationEvent], bool], low: int = 0
) -> int:
    """Find the last mutation after `low` for which `fits` is true, by binary search; return its seq, or `low`."""
    high = line[0].last_seq
    while low < high:
        middle = (low + high + 1) // 2
        if fits(mutation_at(sql, line, middle)):
            low = middle
        else:
            high = middle - 1
    return low


def mutations_after(
    sql: SqliteConnection, line: Sequence[AncestrySegment], after_seq: int, limit: int
) -> Generator[MutationEvent]:
    """Yield the mutations after a sequence number, oldest first, at most `limit` per log. Must be closed."""
    for log, last_seq, _ in reversed(line):
        rows = sql.each(
            f"{MUTATION_SELECT} AND log = ? AND seq > ? AND seq <= ? ORDER BY seq LIMIT ?",
            (log.number, min(after_seq, MAX_INTEGER), last_seq, limit),
        )
        with closing(rows):
            for row in rows:
                yield mutation_of(sql, log.target, row)


def checkpoints_after(
    sql: SqliteConnection, line: Sequence[AncestrySegment], after_position: int, limit: int
) -> Generator[CheckpointEvent]:
    """Yield the checkpoints after a global position, oldest first, at most `limit` per log. Must be closed."""
    for log, last_seq, before in reversed(line):
        rows = sql.each(
            f"{CHECKPOINT_SELECT} WHERE c.log = ? AND c.position > ? AND c.position < ? AND c.seq <= ?"
            " ORDER BY c.position LIMIT ?",
            (log.number, min(after_position, MAX_INTEGER), before, last_seq, limit),
        )
        with closing(rows):
            for row in rows:
                yield checkpoint_of(sql, log.number, log.target, row)


def checkpoint_named(sql: SqliteConnection, line: Sequence[AncestrySegment], name: str) -> CheckpointEvent | None:
    """Return the checkpoint with that name, or None."""
    for stretch in line:
        row = sql.row(f"{CHECKPOINT_SELECT} WHERE c.log = ? AND c.name = ?", (stretch.log.number, name))
        taken = _taken(sql, stretch, row)
        if taken is not None and taken.name != name:
            raise DatabaseDamagedError(sql.path, f"a lookup of checkpoint {name!r} returned {taken.name!r}")
        if taken is not None and taken.seq <= stretch.last_seq and taken.position < stretch.before:
            return taken
    return None


def newest_checkpoint(sql: SqliteConnection, line: Sequence[AncestrySegment], seq: int) -> CheckpointEvent | None:
    """Return the newest checkpoint at or before a sequence number, or None."""
    for stretch in line:
        row = sql.row(
            f"{CHECKPOINT_SELECT} WHERE c.log = ? AND c.seq <= ? AND c.position < ?"
            " ORDER BY c.seq DESC, c.position DESC LIMIT 1",
            (stretch.log.number, min(seq, stretch.last_seq), stretch.before),
        )
        taken = _taken(sql, stretch, row)
        if taken is not None and (taken.seq > seq or taken.position >= stretch.before):
            raise DatabaseDamagedError(
                sql.path, f"a lookup of a checkpoint up to seq {seq} returned one at {taken.seq}"
            )
        if taken is not None:
            return taken
    return None


def _taken(sql: SqliteConnection, stretch: AncestrySegment, row: Row | None) -> CheckpointEvent | None:
    return checkpoint_of(sql, stretch.log.number, stretch.log.target, row) if row is not None else None


def load_log_by_number(sql: SqliteConnection, number: int) -> LogRecord:
    """Return the parent log of a branch by its number.

    Raises:
        DatabaseDamagedError: it is missing.
    """
    found = find_log_numbered(sql, number)
    if found is None:
        raise DatabaseDamagedError(sql.path, f"log {number} is missing, but a branch starts from it")
    return found


def find_log_numbered(sql: SqliteConnection, number: int) -> LogRecord | None:
    """Return the log with that number, or None if it was removed."""
    row = sql.row(f"{LOG_SELECT} WHERE l.number = ?", (number,))
    if row is None:
        return None
    found = log_of(sql, row).record
    if found.number != number:
        raise DatabaseDamagedError(sql.path, f"a lookup of log {number} returned {found.number}")
    return found
