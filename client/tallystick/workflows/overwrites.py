"""Notice when a run overwrites what it hasn't read. A retry still gets the states that it read before it failed."""

from __future__ import annotations

import itertools
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, cast
from weakref import WeakKeyDictionary

from tallystick._model.json import JSON, decode, encode, pointer, split_pointer
from tallystick._model.log import Operation, OperationKind, Snapshot
from tallystick._rpc.selection import MISSING, value_at
from tallystick.history.diff import diff
from tallystick.runs.notes import Notes
from tallystick.runs.scope import Scope

_KEPT_READS: Final = 32
"""An execution keeps its reads of this many contexts."""
_KEPT_WRITES: Final = 100
"""A tool's write is compared with this many of the latest writes of tools."""


def replaced_by(operations: Iterable[Operation]) -> dict[str, object]:
    """Return the values that operations set, by their paths. A deleted value is `MISSING`."""
    values: dict[str, object] = {}
    for each in operations:
        if each.kind in (OperationKind.SET, OperationKind.REPLACE):
            values[each.path] = each.value
        elif each.kind is OperationKind.DELETE:
            values[each.path] = MISSING
        elif each.kind is OperationKind.MERGE:
            values.update(_patched(each.path, each.value))
    return values


def _patched(path: str, patch: JSON) -> Iterator[tuple[str, object]]:
    if isinstance(patch, dict):
        for key, value in patch.items():
            yield from _patched(path + pointer(key), value)
    else:
        yield path, MISSING if patch is None else patch


class Overwrites:
    """Checks the writes of one execution of a retried run, until its code has read or saved a newer state.

    Attributes:
        replayed: by their paths, the values that earlier executions have set.
    """

    def __init__(self, agent: str, notes: Notes) -> None:
        self.replayed: dict[str, object] = {}
        self._agent, self._notes = agent, notes
        self._seen_json, self._has_warned = b"", False
        self._seen: JSON = None
        self._newest: Snapshot | None = None

    async def check(self, values: Mapping[str, object], seen: bytes, read: Callable[[], Awaitable[Snapshot]]) -> None:
        """Warn if a new write replaces a value that the run has neither read nor set. The state is read only once."""
        if self._newest is None:
            self._seen_json, self._seen, self._newest = seen, decode(seen), await read()
        if self._has_warned or seen != self._seen_json:
            return
        for path, value in values.items():
            tokens = split_pointer(path)
            known = MISSING, value, self.replayed.get(path, MISSING), value_at(self._seen, tokens)
            if value_at(self._newest.state, tokens) not in known:
                self._has_warned = True
                self._notes.warn(
                    f"a retried run of agent {self._agent} has overwritten changes that it hadn't read. To see them, "
                    f"use `agent.read(seq={self._newest.seq})`. Write with `ops.append` or `ops.increment`, or read "
                    "the state right before you write"
                )
                await self._notes.write()
                return


def undoes_change(seen: JSON, stored: JSON, saved: JSON) -> bool:
    """Return whether a save has put back a value as the code had seen it, although it had changed since."""
    places = (split_pointer(each.path) for each in diff(seen, stored))
    return any(value_at(saved, each) == value_at(seen, each) != value_at(stored, each) for each in places)


class ParallelWrites:
    """Notices that a tool replaces a value which another tool of the run has changed since the first one read it."""

    def __init__(self, notes: Notes) -> None:
        self._notes, self._clock = notes, itertools.count(1)
        self._read_at: WeakKeyDictionary[Scope, int] = WeakKeyDictionary()
        self._writes: deque[_Write] = deque(maxlen=_KEPT_WRITES)

    def note_read(self, tool: Scope) -> None:
        """Record that a tool begins to read the state."""
        self._read_at[tool] = next(self._clock)

    @contextmanager
    def writing(self, tool: Scope, paths: Iterable[str]) -> Iterator[None]:
        """Record that the block changes these paths for a tool. A read that begins before its end may miss that."""
        self._writes.append(write := _Write(tool.id, [*paths]))
        try:
            yield
        finally:
            write.ended_at = next(self._clock)

    def check(self, tool: Scope, replaced: Iterable[str]) -> None:
        """Warn before a new write replaces such a value."""
        read_at = self._read_at.get(tool, math.inf)
        others = [each for each in self._writes if each.ended_at > read_at and each.tool != tool.id]
        missed, own = {path for each in others for path in each.paths}, {*replaced}
        if missed & _with_parents(own) or own & _with_parents(missed):
            self._notes.warn(
                "a tool has read the agent's state, and has then replaced a value that a parallel tool had changed "
                "meanwhile, so that change may be lost. Write with `ops.append` or `ops.increment`, or in a step with "
                "a `state` parameter"
            )


def _with_parents(paths: Iterable[str]) -> set[str]:
    return {pointer(*tokens[:count]) for tokens in map(split_pointer, paths) for count in range(len(tokens) + 1)}


@dataclass
class _Write:
    tool: str
    paths: list[str]
    ended_at: float = math.inf


class ContextReads:
    """What the code of one execution has last read from each context. `contexts/unread_changes.py` compares with it.

    Attributes:
        own_values: the digests of the values that the run's edits have set, or None until an edit needs them.
    """

    def __init__(self) -> None:
        self.own_values: set[str] | None = None
        self._contents: dict[str, bytes | dict[str, JSON]] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._contents

    def note(self, name: str, content: JSON) -> None:
        """Keep a copy of the content, since the code may change its own."""
        self._contents.pop(name, None)
        self._contents[name] = encode(content)
        if len(self._contents) > _KEPT_READS:
            del self._contents[next(iter(self._contents))]

    def forget(self, name: str) -> None:
        """Record that the code has learned of newer values in another way, so that its read is no measure."""
        self._contents.pop(name, None)

    def content_of(self, name: str) -> dict[str, JSON] | None:
        """Return what the code has last read from a context, or None."""
        if isinstance(content := self._contents.get(name), bytes):
            content = self._contents[name] = cast("dict[str, JSON]", decode(content))
        return content
