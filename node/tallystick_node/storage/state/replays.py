"""States that move along their logs, so that reading many points of a log costs about one replay.

A `Replay` moves forward by applying mutations, and back by undoing them. It is kept between reads, so the next page of
a read continues where the last one ended. A new one starts where a rebuild would start, or nearer.

- A reader has its replay to itself. Two readers of a log do not move each other's.
- All rows are read before the first `await`: afterwards the log may be compacted or deleted.
- Each state is verified by the hash of its last mutation.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from tallystick._common.shield import shield
from tallystick.errors import Overloaded
from tallystick_node.core.editable_state import EditableState
from tallystick_node.core.json_values import load_json
from tallystick_node.core.types import LogRecord
from tallystick_node.storage import limits
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import Row, SqliteConnection
from tallystick_node.storage.state.ancestry import AncestrySegment, ancestry
from tallystick_node.storage.state.anchors import point_at
from tallystick_node.storage.state.past_states import MUTATION_COST, PastStates, rebuild_cost
from tallystick_node.storage.state.rebuild import MUTATIONS, apply_row, check_end, rebuild
from tallystick_node.storage.state.tables import SqlTables

_BYTES_PER_JSON_BYTE: Final = 6
_BYTES_PER_REPLAY: Final = 1024
_NEAR: Final = 128
"""Mutations that are replayed although a snapshot lies between: snapshots are at least that far apart."""


class Wanted(NamedTuple):
    """A readable point of a log: its seq, the hash there, and the seq from which on the log is complete."""

    log: LogRecord
    seq: int
    hash: bytes
    oldest_seq: int


class _Step(NamedTuple):
    """A point that a replay can return to, and the cost of the mutations up to it."""

    mark: tuple[int, int]
    hash: bytes
    cost_bytes: int


class Replay:
    """The state of a log at `seq`, which can return to any seq from `first_seq` on."""

    def __init__(self, log_number: int, document: EditableState, seq: int, hash_: bytes) -> None:
        self.log_number = log_number
        self.document = document
        self._begin_at(seq, hash_)

    def _begin_at(self, seq: int, hash_: bytes) -> None:
        self.document.commit()
        self.first_seq = seq
        self._first_bytes = self.document.size_bytes
        self._steps = [_Step(self.document.mark(), hash_, 0)]

    @property
    def seq(self) -> int:
        """Sequence number of the last mutation in the state."""
        return self.first_seq + len(self._steps) - 1

    @property
    def hash(self) -> bytes:
        """Hash of that mutation."""
        return self._steps[-1].hash

    @property
    def memory_bytes(self) -> int:
        """Estimated memory of the state and of the values that undoing needs."""
        return (self._first_bytes + self._steps[-1].cost_bytes) * _BYTES_PER_JSON_BYTE + _BYTES_PER_REPLAY

    def back_to(self, seq: int) -> None:
        """Undo the mutations after a sequence number."""
        del self._steps[seq - self.first_seq + 1 :]
        self.document.rollback_to(self._steps[-1].mark)

    def forward(self, path: Path, rows: Sequence[Row]) -> None:
        """Apply the next mutations. Any thread may call it.

        Raises:
            DatabaseDamagedError: they do not continue the log.
        """
        if self._steps[-1].cost_bytes + _cost(rows) > limits.REPLAY_BYTES:
            self._begin_at(self.seq, self.hash)
        for row in rows:
            last = self._steps[-1]
            hash_ = apply_row(path, self.log_number, self.seq + 1, row, self.document, last.hash)
            self._steps.append(_Step(self.document.mark(), hash_, last.cost_bytes + MUTATION_COST + len(row[-1])))


class Replays:
    """The replays of a node. Of those that no reader has, the ones of the log read longest ago are dropped first."""

    def __init__(self, sql: SqliteConnection, tables: SqlTables, past_states: PastStates) -> None:
        self.sql = sql
        self.tables = tables
        self.past_states = past_states
        self.kept_bytes = 0
        self._kept: OrderedDict[int, list[Replay]] = OrderedDict()
        self._readers = 0

    @contextmanager
    def reader(self) -> Iterator[StateReader]:
        """Return a reader for one page of states."""
        reader = StateReader(self)
        try:
            yield reader
        finally:
            reader.close()

    def admit(self) -> None:
        """Count a reader that needs a replay.

        Raises:
            Overloaded: too many others have one.
        """
        if self._readers >= limits.REPLAYS_RUNNING:
            raise Overloaded(f"this node is already replaying {limits.REPLAYS_RUNNING} logs, the maximum; retry")
        self._readers += 1

    def dismiss(self) -> None:
        """Stop counting a reader."""
        self._readers -= 1

    def take(self, wanted: Wanted) -> Replay | None:
        """Remove and return the nearest replay that can move to a point, or None."""
        kept = self._kept.get(wanted.log.number, [])
        usable = [each for each in kept if _can_move(each, wanted)]
        if not usable:
            return None
        replay = min(usable, key=lambda each: abs(each.seq - wanted.seq))
        self._remove(replay)
        return replay

    def keep(self, replay: Replay) -> None:
        """Keep a replay for later reads."""
        of_log = self._kept.setdefault(replay.log_number, [])
        of_log.append(replay)
        self._kept.move_to_end(replay.log_number)
        self.kept_bytes += replay.memory_bytes
        if len(of_log) > limits.REPLAYS_OF_A_LOG:
            self._remove(of_log[0])
        while self.kept_bytes > limits.REPLAYS_BYTES and (oldest := next(iter(self._kept.values()))[0]) is not replay:
            self._remove(oldest)

    def clear(self) -> None:
        """Drop the replays that no reader has."""
        self._kept.clear()
        self.kept_bytes = 0

    def _remove(self, replay: Replay) -> None:
        of_log = self._kept[replay.log_number]
        of_log.remove(replay)
        self.kept_bytes -= replay.memory_bytes
        if not of_log:
            del self._kept[replay.log_number]


class StateReader:
    """Reads states one after the other.

    Attributes:
        cost_bytes: the work so far, in the unit of `rebuild_cost`.
    """

    def __init__(self, replays: Replays) -> None:
        self.cost_bytes = 0
        self._replays = replays
        self._sql = replays.sql
        self._replay: Replay | None = None
        self._moving: asyncio.Task[None] | None = None
        self._is_admitted = False

    async def document(self, wanted: Wanted) -> EditableState | None:
        """Return the state at a point, or None if it was removed meanwhile. It is valid until the next `await`.

        Raises:
            Overloaded: too many states are being rebuilt.
            DatabaseDamagedError, DiskFailedError: it cannot be read.
        """
        document = self._head(wanted.log) if wanted.seq == wanted.log.seq else None
        if document is not None:
            return document
        if not self._is_admitted:
            self._replays.admit()
            self._is_admitted = True
        if self._replay is None or not _can_move(self._replay, wanted):
            self._exchange(self._replays.take(wanted))
        if self._replay is not None and self._replay.seq >= wanted.seq:
            self._replay.back_to(wanted.seq)
        else:
            await self._advance(wanted)
        if self._replay is not None and self._replay.hash != wanted.hash:
            raise DatabaseDamagedError(self._sql.path, f"log {wanted.log.number}: a state does not match its mutation")
        return None if self._replay is None else self._replay.document

    def close(self) -> None:
        """Give the replay back. If a thread still moves it, that happens afterwards, so that a retry finds it."""
        moving, self._moving = self._moving, None
        if moving is not None and not moving.done():
            self._moving = moving
            moving.add_done_callback(lambda _: self.close())
            return
        if moving is not None and (moving.cancelled() or moving.exception() is not None):
            self._replay = None
        self._exchange(None)
        if self._is_admitted:
            self._replays.dismiss()

    def _head(self, log: LogRecord) -> EditableState | None:
        """Return the newest state if it is in memory or quickly rebuilt, else None."""
        tables = self._replays.tables
        document = tables.cached_document(log)
        if document is None and (cost_bytes := rebuild_cost(self._sql, log)) <= limits.REBUILT_AT_ONCE_BYTES:
            self.cost_bytes += cost_bytes
            return tables.document(log)
        return document

    def _exchange(self, replay: Replay | None) -> None:
        if self._replay is not None:
            self._replays.keep(self._replay)
        self._replay = replay

    async def _advance(self, wanted: Wanted) -> None:
        """Move the replay forward to a point, or start another one if it is far behind."""
        line = ancestry(self._sql, wanted.log)
        rows = _mutations_between(self._sql, line, self._start_for(line, wanted), wanted.seq)
        first_seq, cost_bytes = wanted.seq - len(rows), _cost(rows)
        if self._replay is None or self._replay.seq != first_seq:
            self._exchange(None)
            self._replay = await self._new_replay(line, first_seq)
        if self._replay is None:
            return
        self.cost_bytes += cost_bytes
        self._replays.tables.replayed += len(rows)
        if cost_bytes <= limits.REBUILT_AT_ONCE_BYTES:
            self._replay.forward(self._sql.path, rows)
        else:
            work = asyncio.to_thread(self._replay.forward, self._sql.path, rows)
            self._moving = asyncio.create_task(work, name="replay a log")
            await shield(self._moving)

    def _start_for(self, line: Sequence[AncestrySegment], wanted: Wanted) -> int:
        """Return the seq of the best state to replay from: this reader's, a snapshot, or the oldest one."""
        replay = self._replay
        if replay is not None and wanted.seq - replay.seq <= _NEAR:
            return replay.seq
        stored = max(_newest_snapshot(self._sql, line, wanted.seq), min(wanted.oldest_seq, wanted.seq))
        return stored if replay is None else max(stored, replay.seq)

    async def _new_replay(self, line: Sequence[AncestrySegment], seq: int) -> Replay | None:
        number, hash_ = line[0].log.number, point_at(self._sql, line, seq).hash
        if seq == 0:
            return Replay(number, EditableState.empty(), seq, hash_)
        cost_bytes = rebuild_cost(self._sql, line[0].log, line)
        if cost_bytes <= limits.REBUILT_AT_ONCE_BYTES:
            rebuilt = rebuild(self._sql, line, seq)
            check_end(self._sql, number, rebuilt, hash_)
            self.cost_bytes += cost_bytes
            return Replay(number, rebuilt.document, seq, hash_)
        self._sql.prepare()  # The thread sees only committed rows.
        state = await self._replays.past_states.get(number, seq, hash_)
        if state is None:
            return None
        self.cost_bytes += limits.REBUILT_AT_ONCE_BYTES + len(state)
        return Replay(number, EditableState(load_json(state), len(state)), seq, hash_)


def _can_move(replay: Replay, wanted: Wanted) -> bool:
    """Return whether a replay can be undone to a point, or all mutations from it up to the point are retained."""
    if replay.log_number != wanted.log.number or wanted.seq < replay.first_seq:
        return False
    return wanted.seq <= replay.seq or replay.seq >= wanted.oldest_seq


def _cost(rows: Sequence[Row]) -> int:
    return sum([MUTATION_COST + len(row[-1]) for row in rows])


def _newest_snapshot(sql: SqliteConnection, line: Sequence[AncestrySegment], seq: int) -> int:
    """Return the sequence number of the newest snapshot up to another, or 0. `rebuild` verifies it."""
    for log, last_seq, _ in line:
        row = sql.row("SELECT max(seq) FROM snapshots WHERE log = ? AND seq <= ?", (log.number, min(seq, last_seq)))
        if row is not None and row[0] is not None:
            return int(row[0])
    return 0


def _mutations_between(sql: SqliteConnection, line: Sequence[AncestrySegment], after_seq: int, seq: int) -> list[Row]:
    """Return the rows after a seq up to another, oldest first: the newest of them that a replay can undo."""
    found: list[Row] = []
    cost_bytes = 0
    for log, last_seq, _ in line:
        with closing(sql.each(f"{MUTATIONS} DESC", (log.number, after_seq, min(seq, last_seq)))) as rows:
            for row in rows:
                if type(row[-1]) is not bytes:
                    raise DatabaseDamagedError(sql.path, f"log {log.number}: a mutation has no content")
                cost_bytes += MUTATION_COST + len(row[-1])
                if cost_bytes > limits.REPLAY_BYTES:
                    return found[::-1]
                found.append(row)
    return found[::-1]
