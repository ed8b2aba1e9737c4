"""Track what a client has read, and attach it to its writes.

- A mutation carries only reads since the last acknowledged mutation of its log, since that one has the earlier ones.
  Reads that are sent twice do no harm; reads that are never sent are missing in comparisons.
- Reads of the written log itself are not attached, and a client's own writes do not count as reads.
- All tables have a limit, and drop the oldest reads first.
"""

from __future__ import annotations

import asyncio
import threading
from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Final, NamedTuple, TypeAlias
from weakref import WeakKeyDictionary

from msgspec import Struct

from tallystick._model.causality import Observed, ObservedContext, ObservedLog, observed_message
from tallystick._model.cursor import Cursor
from tallystick.v1 import common_pb2, state_pb2

LOGS_KEPT: Final = 256
"""Maximum number of logs that are remembered as read."""
CONTEXTS_KEPT: Final = 64
"""Maximum number of contexts that are remembered as read."""
WRITERS_KEPT: Final = 8192
"""Maximum number of written logs with a record of the reads they carry. Without it, all reads are attached again."""
PREPARED_KEPT: Final = 16
"""Maximum number of messages with reads that are kept for further logs."""
LOGS_CARRIED: Final = 64
"""Maximum number of logs that one mutation carries; others follow with the next."""
CONTEXTS_CARRIED: Final = 16
"""Maximum number of contexts that one mutation carries; others follow with the next."""
CURSOR_BYTES: Final = 4 * 1024
"""Larger cursors, of documents with many writers, are not attached."""

REQUEST_BYTES: Final = 512 * 1024
"""Nothing is attached to larger requests; the reads follow with the next one."""

Log: TypeAlias = tuple[str, str]
"""An agent's name and a branch."""


class _Seen[WhatT: (ObservedLog, ObservedContext)](Struct):
    """A read with its number. Later reads have higher numbers."""

    what: WhatT
    stamp: int


class NewReads(NamedTuple):
    """The reads that a mutation carries. All reads up to number `stamp` are included."""

    message: common_pb2.Observed
    stamp: int


class ReadTracker:
    """Tracks the reads of one client. With `is_on=False` it records and attaches nothing."""

    def __init__(self, *, is_on: bool) -> None:
        self._is_on = is_on
        self._logs: OrderedDict[Log, _Seen[ObservedLog]] = OrderedDict()
        self._contexts: OrderedDict[str, _Seen[ObservedContext]] = OrderedDict()
        self._open: dict[str, Callable[[], Cursor | None]] = {}
        self._cursors: dict[str, tuple[bytes, int, bytes, bytes]] = {}
        self._carried: OrderedDict[Log, int] = OrderedDict()
        self._stamp = 0
        self._prepared: dict[int, NewReads] = {}
        """The reads after a number, for logs that are not among them. A program that starts many agents needs the same
        ones for each. Cleared when a read changes."""

    def current(self) -> ReadTracker:
        """Return this tracker, which all tasks share."""
        return self

    def record_read(self, agent: str, branch: str, seq: int, hash_: bytes = b"", *, is_head: bool = False) -> None:
        """Record that a log was read up to a seq.

        With `is_head`, the log ends there. If more of it was read before, that was a deleted agent of the same name.
        """
        if not self._is_on or not seq:
            return
        known = self._logs.get((agent, branch))
        if known is None or seq > known.what.seq or (is_head and seq < known.what.seq):
            self._store(self._logs, (agent, branch), ObservedLog(agent, seq, branch, hash_), LOGS_KEPT)

    def record_write(self, agent: str, branch: str, first_seq: int, seq: int, hash_: bytes) -> None:
        """Record a write of this client, which directly follows what it had read, as known but not as a new read."""
        known = self._logs.get((agent, branch))
        if known is not None and known.what.seq == first_seq - 1:
            known.what = ObservedLog(agent, seq, branch, hash_)
            self._prepared.clear()

    def remove_log(self, agent: str, branch: str | None = None) -> None:
        """Remove a deleted agent, or one of its branches. A new one with that name has carried no reads yet."""
        self._prepared.clear()
        for kept in (self._logs, self._carried):
            for log in [log for log in kept if log[0] == agent and branch in (None, log[1])]:
                del kept[log]

    def track_context(self, name: str, cursor: Callable[[], Cursor | None]) -> None:
        """Track an open context, whose content counts as read."""
        if self._is_on:
            self._open[name] = cursor

    def untrack_context(self, name: str) -> None:
        """Stop tracking a context. What was read stays recorded."""
        self._check_context(name)
        self._open.pop(name, None)
        self._cursors.pop(name, None)

    def add(self, observed: Observed) -> None:
        """Record reads of another program."""
        for log in observed.logs:
            self.record_read(log.agent, log.branch, log.seq, log.hash)
        for context in observed.contexts if self._is_on else ():
            self._store(self._contexts, context.name, context, CONTEXTS_KEPT)

    def all(self, besides: Log | None = None) -> Observed:
        """Return all reads, except those of one log."""
        self._check_open_contexts()
        # Copy first, since a blocking client calls this from other threads.
        logs = [each.what for log, each in list(self._logs.items()) if log != besides]
        return Observed(tuple(logs), tuple([each.what for each in list(self._contexts.values())]))

    def news(self, agent: str, branch: str) -> NewReads | None:
        """Return the reads that the next mutation of a log must carry, or None."""
        if self._open:
            self._check_open_contexts()
        writer = (agent, branch)
        carried = self._carried.get(writer, 0)
        if carried >= self._stamp:
            return None
        if writer in self._logs:
            return self._gather(writer, carried)
        news = self._prepared.get(carried) or self._gather(writer, carried)
        if news is not None:
            if len(self._prepared) >= PREPARED_KEPT:
                self._prepared.clear()
            self._prepared[carried] = news
        return news

    def carry(
        self, agent: str, branch: str, mutations: Sequence[state_pb2.Mutation], left_bytes: int | None = None
    ) -> NewReads | None:
        """Attach new reads to the first of the mutations for a log, and return them.

        Returns None and attaches nothing if there are none, if the mutation already has reads, or if they do not fit.

        Args:
            left_bytes: space for the reads; None: the rest of `REQUEST_BYTES`.
        """
        news = self.news(agent, branch)
        if news is None or not mutations or mutations[0].HasField("observed"):
            return None
        if left_bytes is None:
            left_bytes = REQUEST_BYTES - sum(each.ByteSize() for each in mutations)
        if news.message.ByteSize() > left_bytes:
            return None
        mutations[0].observed.CopyFrom(news.message)
        return news

    def record(self, agent: str, branch: str) -> common_pb2.Observed | None:
        """Return the reads for a checkpoint of a log, the newest if there are too many; None if there are none."""
        observed = self.all(besides=(agent, branch))
        if not observed:
            return None
        return observed_message(Observed(observed.logs[-LOGS_CARRIED:], observed.contexts[-CONTEXTS_CARRIED:]))

    def record_carried(self, agent: str, branch: str, news: NewReads | None) -> None:
        """Record that a committed mutation of a log carried these reads."""
        if news is not None:
            writer = (agent, branch)
            self._carried[writer] = max(news.stamp, self._carried.pop(writer, 0))
            if len(self._carried) > WRITERS_KEPT:
                self._carried.popitem(last=False)

    def reset_carried(self, agent: str, branch: str) -> None:
        """Attach all reads again after a write failed."""
        self._carried.pop((agent, branch), None)

    def _gather(self, writer: Log, carried: int) -> NewReads | None:
        logs = [each for each in _newer(self._logs, carried) if (each.what.agent, each.what.branch) != writer]
        contexts = _newer(self._contexts, carried)
        if not (logs or contexts):
            self.record_carried(*writer, NewReads(common_pb2.Observed(), self._stamp))
            return None
        # Oldest reads first; the rest follows with the next mutation.
        stamp = min(_end(logs, LOGS_CARRIED, self._stamp), _end(contexts, CONTEXTS_CARRIED, self._stamp))
        observed = Observed(
            tuple([each.what for each in logs if each.stamp <= stamp]),
            tuple([each.what for each in contexts if each.stamp <= stamp]),
        )
        return NewReads(observed_message(observed), stamp)

    def _check_open_contexts(self) -> None:
        for name in list(self._open):
            self._check_context(name)

    def _check_context(self, name: str) -> None:
        """Record an open context as read if its content has changed since the last check."""
        cursor_of = self._open.get(name)
        cursor = cursor_of() if cursor_of is not None else None
        if cursor is None:
            return
        held = (cursor.guid, cursor.epoch, cursor.state_vector, cursor.deletes_digest)
        if self._cursors.get(name) == held:
            return
        self._cursors[name] = held
        data = cursor.message().SerializeToString(deterministic=True)
        if len(data) <= CURSOR_BYTES:
            self._store(self._contexts, name, ObservedContext(name, cursor.guid, data), CONTEXTS_KEPT)

    def _store[KeyT: (Log, str), WhatT: (ObservedLog, ObservedContext)](
        self, seen: OrderedDict[KeyT, _Seen[WhatT]], key: KeyT, what: WhatT, limit: int
    ) -> None:
        self._stamp += 1
        self._prepared.clear()
        seen[key] = _Seen(what, self._stamp)
        seen.move_to_end(key)
        if len(seen) > limit:
            seen.popitem(last=False)


caller_thread: Final[ContextVar[threading.Thread | None]] = ContextVar("caller_thread", default=None)
"""The thread that called the blocking client, whose calls each run in a task of their own."""


class TaskReadTrackers:
    """Tracks the reads of each task by itself, or those of each thread of a blocking client."""

    def __init__(self) -> None:
        self._trackers: WeakKeyDictionary[object, ReadTracker] = WeakKeyDictionary()

    def current(self) -> ReadTracker:
        """Return the tracker of the current task."""
        reader = caller_thread.get() or asyncio.current_task()
        tracker = self._trackers.get(reader)
        if tracker is None:
            tracker = self._trackers[reader] = ReadTracker(is_on=True)
        return tracker


def _newer[KeyT: (Log, str), WhatT: (ObservedLog, ObservedContext)](
    seen: OrderedDict[KeyT, _Seen[WhatT]], stamp: int
) -> list[_Seen[WhatT]]:
    """Return the reads after a number, oldest first."""
    newer: list[_Seen[WhatT]] = []
    for each in reversed(seen.values()):
        if each.stamp <= stamp:
            break
        newer.append(each)
    newer.reverse()
    return newer


def _end[WhatT: (ObservedLog, ObservedContext)](seen: list[_Seen[WhatT]], limit: int, newest: int) -> int:
    """Return the number of the last read that fits within the limit."""
    return seen[limit].stamp - 1 if len(seen) > limit else newest
