"""What the state keeps in memory to save queries. Each cache drops the least recently used entries first.

Everything in them can be loaded from the database again, and a failed transaction clears them.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from tallystick_node.core.editable_state import EditableState
from tallystick_node.core.logs import CheckpointEvent
from tallystick_node.core.types import LogRecord, Target
from tallystick_node.storage import limits
from tallystick_node.storage.state.logs import StoredLog

_BYTES_PER_JSON_BYTE: Final = 6
_BYTES_PER_STATE: Final = 1024

FEW_KEYS: Final = 32
"""Up to so many keys are loaded at the first query for a log, because that takes little longer than the query."""

LOOK_UPS_BEFORE_LOADING: Final = 8
"""Loading more keys of a log takes as long as about 30 queries at most, so it is done only for logs in use."""


class LogCache:
    """Cached records by name, names without a log, and states by log number.

    - A name is known to be absent until a log of that name is cached, or the cache is cleared.
    - The limit for states is estimated memory. The most recently used state stays, whatever its size.
    """

    def __init__(self, state_cache_bytes: int) -> None:
        self._limit_bytes = state_cache_bytes
        self._records: OrderedDict[Target, StoredLog] = OrderedDict()
        self._absent: OrderedDict[Target, None] = OrderedDict()
        self._documents: OrderedDict[int, tuple[EditableState, int]] = OrderedDict()
        self.document_bytes = 0

    def record(self, target: Target) -> StoredLog | None:
        """Return the record if it is cached."""
        found = self._records.get(target)
        if found is not None:
            self._records.move_to_end(target)
        return found

    def put_record(self, stored: StoredLog) -> None:
        target = stored.record.target
        self._absent.pop(target, None)
        self._records[target] = stored
        self._records.move_to_end(target)
        if len(self._records) > limits.LOGS_IN_MEMORY:
            self._records.popitem(last=False)

    def is_absent(self, target: Target) -> bool:
        """Return whether the database is known to have no log of that name."""
        return target in self._absent

    def put_absent(self, target: Target) -> None:
        """Record that the database has no log of that name."""
        self._absent[target] = None
        if len(self._absent) > limits.LOGS_IN_MEMORY:
            self._absent.popitem(last=False)

    def document(self, log_number: int) -> EditableState | None:
        """Return the state at the log's head if it is cached."""
        found = self._documents.get(log_number)
        if found is None:
            return None
        self._documents.move_to_end(log_number)
        return found[0]

    def put_document(self, log_number: int, document: EditableState) -> None:
        """Cache a state, and drop others until the limit is met."""
        _, bytes_before = self._documents.pop(log_number, (None, 0))
        size_bytes = document.size_bytes * _BYTES_PER_JSON_BYTE + _BYTES_PER_STATE
        self._documents[log_number] = (document, size_bytes)
        self.document_bytes += size_bytes - bytes_before
        while self.document_bytes > self._limit_bytes and len(self._documents) > 1:
            self._drop_document(next(iter(self._documents)))

    def drop(self, record: LogRecord) -> None:
        """Remove a log from the cache."""
        self._records.pop(record.target, None)
        self._drop_document(record.number)

    def clear(self) -> None:
        self._records.clear()
        self._absent.clear()
        self._documents.clear()
        self.document_bytes = 0

    def _drop_document(self, log_number: int) -> None:
        dropped = self._documents.pop(log_number, None)
        if dropped is not None:
            self.document_bytes -= dropped[1]


class KeyCache:
    """The idempotency keys of the logs in use, so that a new key, which is the usual case, needs no query.

    - A set has all keys that its log remembers, and possibly forgotten ones. So only keys in the set need a query.
    - Keys are stored as hashes to save memory. A collision costs one needless query.

    Args:
        load: returns the keys that the log with that number remembers, at most as many as its second argument says, or
            all if that is None.
    """

    def __init__(self, load: Callable[[int, int | None], Collection[str]]) -> None:
        self._load = load
        self._sets: OrderedDict[int, set[int]] = OrderedDict()
        self._look_ups: dict[int, int] = {}
        """Number of queries for logs without a set."""
        self.count = 0

    def may_have(self, log_number: int, key: str) -> bool:
        """Return whether the log may remember the key."""
        keys = self._sets.get(log_number)
        if keys is None:
            keys = self._load_if_in_use(log_number)
            if keys is None:
                return True
        self._sets.move_to_end(log_number)
        return hash(key) in keys

    def add(self, log_number: int, key: str, *, is_first: bool) -> None:
        """Add a key that the log remembers from now on. `is_first` means that it never had one before."""
        keys = self._sets.get(log_number)
        if keys is None:
            if not is_first:
                return
            keys = self._keep(log_number, set())
        before = len(keys)
        keys.add(hash(key))
        self.count += len(keys) - before
        if self.count > limits.KEYS_IN_MEMORY:
            self._drop_oldest()

    def drop(self, log_number: int) -> None:
        """Remove a log from the cache."""
        keys = self._sets.pop(log_number, None)
        if keys is not None:
            self.count -= len(keys)

    def clear(self) -> None:
        self._sets.clear()
        self._look_ups.clear()
        self.count = 0

    def _load_if_in_use(self, log_number: int) -> set[int] | None:
        look_ups = self._look_ups.pop(log_number, 0) + 1
        if look_ups == 1:
            few = self._load(log_number, FEW_KEYS + 1)
            if len(few) <= FEW_KEYS:
                return self._keep(log_number, set(map(hash, few)))
        if look_ups >= LOOK_UPS_BEFORE_LOADING:
            return self._keep(log_number, set(map(hash, self._load(log_number, None))))
        if len(self._look_ups) >= limits.LOGS_IN_MEMORY:
            self._look_ups.clear()
        self._look_ups[log_number] = look_ups
        return None

    def _keep(self, log_number: int, keys: set[int]) -> set[int]:
        self._sets[log_number] = keys
        self.count += len(keys)
        while len(self._sets) > limits.LOGS_IN_MEMORY or (self.count > limits.KEYS_IN_MEMORY and len(self._sets) > 1):
            self._drop_oldest()
        return keys

    def _drop_oldest(self) -> None:
        self.drop(next(iter(self._sets)))


class CachedHead(NamedTuple):
    """The newest checkpoint of a log, and the seq from which on the log is complete; 0 if nothing was removed."""

    checkpoint: CheckpointEvent | None
    oldest_seq: int


class HeadCache:
    """The newest checkpoint and the oldest retained mutation of logs, so that reading a head needs no SQL.

    A cached value is valid if the newest event of the log is a mutation of its own. Only retention and the deletion of
    checkpoints change these values in another way, and they clear the cache.
    """

    def __init__(self) -> None:
        self._heads: OrderedDict[int, CachedHead] = OrderedDict()

    def get(self, log: LogRecord) -> CachedHead | None:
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

    def put(self, log: LogRecord, head: CachedHead) -> None:
        self._heads[log.number] = head
        self._heads.move_to_end(log.number)
        if len(self._heads) > limits.LOGS_IN_MEMORY:
            self._heads.popitem(last=False)

    def clear(self) -> None:
        self._heads.clear()
