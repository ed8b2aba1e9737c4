"""Rebuild a state from the newest snapshot before it and the mutations after that.

- All data is verified: a snapshot by its digest and the checksum of its other columns, a mutation by the hash chain.
- States retained permanently (`anchors.py`) are used like snapshots. Before it asks for a state older than the log's
  anchor, a caller must check that this state is retained.
- A branch without a snapshot uses its parent's. Its mutations continue the hash chain of its parent.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final, NamedTuple

from tallystick.errors import Refused
from tallystick_node.core.editable_state import EditableState
from tallystick_node.core.hashing import NO_HASH, hash_mutation
from tallystick_node.core.json_values import load_json
from tallystick_node.core.operations import apply_operation
from tallystick_node.core.types import LogRecord
from tallystick_node.encoding.errors import WireError
from tallystick_node.encoding.mutations import decode_mutation
from tallystick_node.storage.checksums import check_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import Row, SqliteConnection
from tallystick_node.storage.state.ancestry import AncestrySegment
from tallystick_node.storage.state.anchors import kept_state


class RebuiltState(NamedTuple):
    """A state, the hash of its last mutation, and the number of replayed mutations."""

    document: EditableState
    hash: bytes
    replayed: int


MUTATIONS: Final = (
    "SELECT seq, time_unix_ms, actor, hash, body FROM events"
    " WHERE kind = 1 AND log = ? AND seq > ? AND seq <= ? ORDER BY seq"
)

type _Start = tuple[EditableState, bytes, int]
"""A state to start from, the hash of its last mutation, and its sequence number."""


def rebuild(
    sql: SqliteConnection, line: Sequence[AncestrySegment], seq: int, between: Callable[[], None] = lambda: None
) -> RebuiltState:
    """Return the state at a sequence number.

    Args:
        between: called before each mutation; an exception from it stops the rebuild.

    Raises:
        DatabaseDamagedError: the stored data is inconsistent.
    """
    stretches: list[tuple[int, int]] = []  # number of each log and the last seq to replay from it; newest first
    start: _Start | None = None
    for log, last_seq, _ in line:
        upto = min(seq, last_seq)
        if upto > log.fork_seq:
            stretches.append((log.number, upto))
        if upto >= log.fork_seq:
            start = _newest_start(sql, log.number, upto)
        if start is not None:
            break
    document, chained, first = start or (EditableState.empty(), NO_HASH, 0)
    at = first
    for log_number, upto in reversed(stretches):
        chained, at = _replay_stretch(sql, log_number, (at, upto), document, chained, between)
    return RebuiltState(document, chained, at - first)


def rebuild_short(sql: SqliteConnection, log: LogRecord) -> RebuiltState | None:
    """Return the state at the head of a log that has no snapshot, or None if its first mutations were removed.

    This saves the search for a snapshot or a retained state. Its callers take the time of the head from the log's
    record, so it also returns None for a new copy, whose record has a later time. Raises as `rebuild`.
    """
    rows = sql.rows(MUTATIONS, (log.number, 0, log.seq))
    if not rows or rows[0][0] != 1 or (rows[-1][1] != log.time_unix_ms and not log.checkpoint):
        return None
    document = EditableState.empty()
    chained, replayed = _replay_rows(sql, log.number, (0, log.seq), rows, document, NO_HASH)
    return RebuiltState(document, chained, replayed)


def check_end(sql: SqliteConnection, log_number: int, rebuilt: RebuiltState, hash_: bytes) -> None:
    """Raise DatabaseDamagedError if the last mutation of a state does not have this hash."""
    if rebuilt.hash != hash_:
        raise DatabaseDamagedError(sql.path, f"log {log_number}: a state does not match its last mutation")


def apply_row(path: Path, log_number: int, seq: int, row: Row, document: EditableState, chained: bytes) -> bytes:
    """Apply a row of `MUTATIONS` without committing the state, and return its hash.

    Raises:
        DatabaseDamagedError: it is not the mutation at `seq` that follows the hash `chained`, or does not fit.
    """
    found, time_unix_ms, actor, stored_hash, raw = row
    if found != seq or not _continues(chained, seq, time_unix_ms, actor, stored_hash, raw):
        raise DatabaseDamagedError(path, f"log {log_number}: the hash chain breaks at seq {seq}")
    try:
        for operation in decode_mutation(raw).operations:
            apply_operation(document, operation)
    except (Refused, WireError) as error:
        raise DatabaseDamagedError(path, f"log {log_number}: seq {seq} cannot be applied: {error}") from error
    return bytes(stored_hash)


def _replay_stretch(
    sql: SqliteConnection,
    log_number: int,
    seqs: tuple[int, int],
    document: EditableState,
    chained: bytes,
    between: Callable[[], None],
) -> tuple[bytes, int]:
    """Apply a log's mutations after the first seq up to the second. Return the last hash and its seq."""
    with closing(sql.each(MUTATIONS, (log_number, *seqs))) as rows:
        return _replay_rows(sql, log_number, seqs, rows, document, chained, between)


def _replay_rows(
    sql: SqliteConnection,
    log_number: int,
    seqs: tuple[int, int],
    rows: Iterable[Row],
    document: EditableState,
    chained: bytes,
    between: Callable[[], None] = lambda: None,
) -> tuple[bytes, int]:
    at, last = seqs
    for row in rows:
        between()
        at += 1
        chained = apply_row(sql.path, log_number, at, row, document, chained)
        document.commit()
    if at != last:
        raise DatabaseDamagedError(sql.path, f"log {log_number} ends at seq {at}, not at {last}")
    return chained, at


def _newest_start(sql: SqliteConnection, log_number: int, seq: int) -> _Start | None:
    """Return the newest snapshot or retained state of a log up to a sequence number, or None."""
    snapshot, kept = _load(sql, log_number, seq), kept_state(sql, log_number, seq)
    if kept is None or (snapshot is not None and snapshot[2] >= kept.point.seq):
        return snapshot
    return EditableState(load_json(kept.state), len(kept.state)), kept.point.hash, kept.point.seq


def _load(sql: SqliteConnection, log_number: int, seq: int) -> _Start | None:
    """Return the newest snapshot of a log up to a sequence number, or None."""
    row = sql.row(
        "SELECT log, seq, hash, digest, state, sum FROM snapshots WHERE log = ? AND seq <= ? ORDER BY seq DESC LIMIT 1",
        (log_number, seq),
    )
    if row is None:
        return None
    log, at, chained, digest, state, stored = row
    check_sum(sql.path, f"log {log_number}: the snapshot at seq {at}", stored, log, at, chained, digest)
    if log != log_number or at > seq:
        raise DatabaseDamagedError(sql.path, f"log {log_number}: a lookup of a snapshot returned another one")
    if type(state) is not bytes or hashlib.sha256(state).digest() != digest:
        raise DatabaseDamagedError(sql.path, f"log {log_number}: the snapshot at seq {at} does not match its checksum")
    return EditableState(load_json(state), len(state)), chained, at


def _continues(previous: bytes, seq: int, time_unix_ms: int, actor: str, stored_hash: bytes, raw: bytes) -> bool:
    try:
        return hash_mutation(previous, seq, time_unix_ms, actor.encode(), raw) == stored_hash
    except AttributeError, TypeError, struct.error:
        return False  # damage changed a type or a sign
