"""Cache of the newest checkpoint and the oldest retained mutation of logs, so that reading a head needs no SQL.

- A cached value is valid if the newest event of the log is a mutation of its own. Otherwise a read queries the
  database.
- Only retention and the deletion of checkpoints change these values in another way. The cache is cleared then, and
  after a failed transaction.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

from tallystick_node.core.logs import CheckpointEvent
from tallystick_node.core.types import LogRecord
from tallystick_node.storage import limits


class HeadOf(NamedTuple):
    """The newest checkpoint of a log, and the seq from which on the log is complete; 0 if nothing was removed."""

    checkpoint: CheckpointEvent | None
    oldest_seq: int


class Heads:
    """Cached values by log number. The least recently read one is dropped first."""

    def __init__(self) -> None:
        self._heads: OrderedDict[int, HeadOf] = OrderedDict()

    def get(self, log: LogRecord) -> HeadOf | None:
        """Return the cached value, or None if there is none or the newest event is not a mutation of the log itself."""
        found = self._heads.get(log.number)
        if found is None:
            return None
        taken = found.checkpoint
        if (taken.name if taken is not None else "") != log.checkpoint:
            return None
        newest_other = max(taken.position if taken is not None else 0, log.fork_position)
        if log.position <= newest_other:
            return None
        self._heads.move_to_end(log.number)
        return found

    def put(self, log: LogRecord, head: HeadOf) -> None:
        self._heads[log.number] = head
        self._heads.move_to_end(log.number)
        if len(self._heads) > limits.LOGS_IN_MEMORY:
            self._heads.popitem(last=False)

    def clear(self) -> None:
        self._heads.clear()
