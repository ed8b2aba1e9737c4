"""Refuse that a run overwrites what it hasn't read. A retry still gets the states that it read before it failed."""

from __future__ import annotations

import itertools
import math
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import Final, cast
from weakref import WeakKeyDictionary

from msgspec import Struct

from tallystick._model.json import JSON, decode, encode, pointer, split_pointer
from tallystick._model.log import Operation, OperationKind
from tallystick.errors import Refused
from tallystick.history.agent_like import AgentLike
from tallystick.history.save_state import changed_meanwhile
from tallystick.runs.history import RunHistory
from tallystick.runs.scope import Scope

_KEPT_READS: Final = 32
"""An execution keeps its reads of this many contexts."""
_KEPT_WRITES: Final = 100
"""A tool's write is compared with this many of the latest writes of tools."""


def replaced_by(operations: Iterable[Operation]) -> Iterator[str]:
    """Yield the paths whose values these operations replace or delete."""
    for each in operations:
        if each.kind in (OperationKind.SET, OperationKind.REPLACE, OperationKind.DELETE):
            yield each.path
        elif each.kind is OperationKind.MERGE:
            yield from _patched(each.path, each.value)


def changed_by(operations: Iterable[Operation]) -> Iterator[str]:
    """Yield the paths that these operations change in any way."""
    for each in operations:
        yield from replaced_by([each]) if each.kind is OperationKind.MERGE else [each.path]


def _patched(path: str, patch: JSON) -> Iterator[str]:
    if isinstance(patch, dict):
        for key, value in patch.items():
            yield from _patched(path + pointer(key), value)
    else:
        yield path


class Overwrites:
    """Checks the writes of one execution of a retried run, until its code has read a newer state."""

    def __init__(self, stored: RunHistory) -> None:
        self._stored = stored
        self._read_seq: int | None = None
        self._head_seq = 0
        self._missed: set[str] | None = None

    async def replays_read(self, seq: int, agent: AgentLike) -> None:
        """Record that the code gets an old state again. It has made no new call yet."""
        self._read_seq = seq
        self._head_seq = self._head_seq or (await agent.state_digest()).seq

    def reads_newest(self) -> None:
        """Record that the code has got the newest state."""
        self._read_seq = None

    async def check(self, replaced: Collection[str], agent: AgentLike) -> None:
        """Raise `Conflict` before a new write replaces a value that others have changed since the run has read it."""
        if self._read_seq is None or not replaced:
            return
        if self._missed is None:
            own, missed = self._own_seqs(), set[str]()
            async for each in agent.log(after_seq=self._read_seq, limit=max(0, self._head_seq - self._read_seq)):
                if each.operations and not any(each.seq in seqs for seqs in own):
                    missed.update(changed_by(each.operations))
            self._missed = missed
        _check_apart(self._missed, replaced)

    def _own_seqs(self) -> list[range]:
        """Return the part of the log that each earlier execution has written under its lease."""
        by_epoch: dict[int, list[int]] = {}
        for step in (each.step for each in self._stored.by_name.values() if each.step):
            by_epoch.setdefault(step.epoch, []).extend(filter(None, (step.begun_seq, step.ended_seq)))
        return [range(min(seqs), max(seqs) + 1) for seqs in by_epoch.values() if seqs]


class ParallelWrites:
    """Notices that a tool replaces a value which another tool of the run has changed since the first one read it."""

    def __init__(self) -> None:
        self._clock = itertools.count(1)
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
        except Refused:
            write.paths.clear()
            raise
        finally:
            write.ended_at = next(self._clock)

    def check(self, tool: Scope, replaced: Iterable[str]) -> None:
        """Raise `Conflict` before a new write replaces such a value."""
        read_at = self._read_at.get(tool, math.inf)
        others = [each for each in self._writes if each.ended_at > read_at and each.tool != tool.id]
        _check_apart({path for each in others for path in each.paths}, replaced)


def _check_apart(missed: set[str], replaced: Iterable[str]) -> None:
    own = {*replaced}
    if both := missed & _with_parents(own) or own & _with_parents(missed):
        raise changed_meanwhile(min(both))


def _with_parents(paths: Iterable[str]) -> set[str]:
    return {pointer(*tokens[:count]) for tokens in map(split_pointer, paths) for count in range(len(tokens) + 1)}


class _Write(Struct):
    tool: str
    paths: list[str]
    ended_at: float = math.inf


class ContextReads:
    """What the code of one execution has last read from each context. `EditRecord` compares with it.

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
