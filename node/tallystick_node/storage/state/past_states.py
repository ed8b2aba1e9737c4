"""Rebuild old states on a thread, one at a time, and cache them.

A caller may time out before a large state is ready, and retry. So the work continues without it.

A state is cached under the hash of its newest mutation, which covers the whole history and so identifies the state.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Final

from tallystick._common.shield import shield
from tallystick.errors import Overloaded
from tallystick_node.core.access import Checked
from tallystick_node.core.agent_deletions import DeleteAgents
from tallystick_node.core.json_values import canonical_json
from tallystick_node.core.logs import Append, Checkpoint
from tallystick_node.core.state_machine import Command
from tallystick_node.core.steps import BeginStep, BeginTurn, EndStep, EndTurn, StoreStep
from tallystick_node.core.teams import TakeTeamCheckpoint
from tallystick_node.core.transactions import Transact
from tallystick_node.core.types import LogRecord, Target
from tallystick_node.core.workflows.inbox import TakeMessage
from tallystick_node.storage import limits
from tallystick_node.storage.sqlite import SqliteConnection
from tallystick_node.storage.state.ancestry import AncestrySegment, ancestry, find_log_numbered
from tallystick_node.storage.state.anchors import is_readable
from tallystick_node.storage.state.rebuild import RebuiltState, check_end, rebuild

MUTATION_COST: Final = 256
"""Cost of replaying a mutation, in addition to its size in bytes."""

type Rebuild = Callable[[int, int, bytes], RebuiltState | None]
"""Returns a state or None if it was removed, given the log's number, a seq, and the hash of the mutation there."""


def changed_logs(command: Command) -> tuple[Target, ...]:
    """Return the logs whose complete states a command needs."""
    match command:
        case Checked():
            return changed_logs(command.command)
        case StoreStep() | Append() | Checkpoint() | BeginStep() | EndStep() | BeginTurn() | EndTurn() | TakeMessage():
            return (command.target,)
        case Transact():
            return tuple(part.target for part in command.parts if part.mutations)
        case DeleteAgents(transaction=Transact() as transaction):
            return changed_logs(transaction)
        case TakeTeamCheckpoint():
            return command.members
        case _:
            return ()


def rebuild_cost(sql: SqliteConnection, log: LogRecord, line: Sequence[AncestrySegment] | None = None) -> int:
    """Return the approximate number of bytes to process to rebuild a state of a log."""
    line = line if line is not None else ancestry(sql, log)
    return log.state_bytes + sum(_replay_cost(each.log) for each in line)


def is_short(log: LogRecord) -> bool:
    """Return whether the newest state of a log that is no branch is rebuilt in some 100 us."""
    return not log.parent and log.state_bytes + _replay_cost(log) <= limits.SHORT_LOG_BYTES


def _replay_cost(log: LogRecord) -> int:
    return log.log_bytes + MUTATION_COST * log.seq


class _Stopped(Exception):
    """The connection has to be closed."""


def rebuild_state(
    sql: SqliteConnection, log_number: int, seq: int, hash_: bytes, should_stop: Callable[[], bool]
) -> RebuiltState | None:
    """Return the state of a log at a sequence number, or None if it was removed or `should_stop` returned True.

    Raises:
        DatabaseDamagedError: the stored data is inconsistent.
    """

    def look() -> None:
        if should_stop():
            raise _Stopped

    sql.execute("BEGIN")  # keeps data visible that retention or a deletion removes
    try:
        log = find_log_numbered(sql, log_number)
        line = ancestry(sql, log) if log is not None and seq <= log.seq else []
        if not line or not is_readable(sql, line, seq):
            return None
        rebuilt = rebuild(sql, line, seq, look)
    except _Stopped:
        return None
    finally:
        sql.execute("ROLLBACK")
    check_end(sql, log_number, rebuilt, hash_)
    return rebuilt


class PastStates:
    """Cache of rebuilt states.

    Args:
        rebuild: function that rebuilds a state.
    """

    def __init__(self, rebuild: Rebuild) -> None:
        self._rebuild = rebuild
        self._kept: OrderedDict[bytes, bytes] = OrderedDict()
        self._in_flight: dict[bytes, asyncio.Task[bytes | None]] = {}
        self._turn = asyncio.Lock()
        self.kept_bytes = 0

    async def get(self, log_number: int, seq: int, hash_: bytes) -> bytes | None:
        """Return the state of a log after the mutation at `seq`, which has this hash, or None if it was removed.

        Raises:
            Overloaded: too many other states are being rebuilt.
            DatabaseDamagedError, DiskFailedError: it cannot be read.
        """
        kept = self._kept.get(hash_)
        if kept is not None:
            self._kept.move_to_end(hash_)
            return kept
        task = self._in_flight.get(hash_)
        if task is None:
            if len(self._in_flight) >= limits.PAST_STATES_RUNNING:
                raise Overloaded(
                    f"this node is already rebuilding {limits.PAST_STATES_RUNNING} earlier states, the maximum; retry"
                )
            task = asyncio.create_task(self._make(log_number, seq, hash_), name="rebuild a state")
            self._in_flight[hash_] = task
            task.add_done_callback(lambda ended: self._ended(hash_, ended))
        return await shield(task)

    def clear(self) -> None:
        """Drop all cached states."""
        self._kept.clear()
        self.kept_bytes = 0

    async def _make(self, log_number: int, seq: int, hash_: bytes) -> bytes | None:
        async with self._turn:
            state = await asyncio.to_thread(self._json, log_number, seq, hash_)
        if state is not None:
            self._kept[hash_] = state
            self.kept_bytes += len(state)
            while self.kept_bytes > limits.PAST_STATES_BYTES and len(self._kept) > 1:
                self.kept_bytes -= len(self._kept.popitem(last=False)[1])
        return state

    def _json(self, log_number: int, seq: int, hash_: bytes) -> bytes | None:
        rebuilt = self._rebuild(log_number, seq, hash_)
        return canonical_json(rebuilt.document.root) if rebuilt is not None else None

    def _ended(self, hash_: bytes, task: asyncio.Task[bytes | None]) -> None:
        del self._in_flight[hash_]
        if not task.cancelled():
            task.exception()  # marks the error as retrieved, since all callers may have given up
