"""The last mutation that wrote each member of an object or list in a state."""

from __future__ import annotations

import itertools
from contextlib import aclosing
from dataclasses import dataclass

from tallystick import JSON, Agent, DecidedMutation, Operation, OperationKind, split_pointer
from tallystick_node.console import formats, limits
from tallystick_node.console.agent.log_reads import read_backward


@dataclass(frozen=True, slots=True)
class Writers:
    """The members of the part at `path`, by key or index, and their last writers.

    Attributes:
        members: the first members of an object, or the last items of a list, last first.
        size: the number of all members.
        last: lacks the members that no mutation from `searched_from` on has written.
    """

    path: tuple[str, ...]
    members: dict[str, JSON]
    size: int
    is_list: bool
    last: dict[str, DecidedMutation]
    searched_from: int


def has_members(value: JSON) -> bool:
    """Return whether a value is an object or list with members, and not a payload."""
    return isinstance(value, dict | list) and bool(value) and formats.payload_of(value) is None


async def read_writers(agent: Agent, seq: int, oldest: int, state: JSON, path: tuple[str, ...] = ()) -> Writers:
    """Search backward from `seq`, whose state is given.

    The path leads through objects only, since items of lists move. Its longest start that exists is used.
    """
    path, part = _descend(state, path)
    members, size = _members(part)
    search = _Search(path, set(members), size if isinstance(part, list) else None)
    searched_from = seq + 1
    async with aclosing(read_backward(agent, seq, oldest)) as mutations:
        async for mutation in mutations:
            search.add_older(mutation)
            searched_from = mutation.seq
            if not search.open:
                break
    return Writers(path, members, size, isinstance(part, list), search.last, searched_from)


def _descend(part: JSON, path: tuple[str, ...]) -> tuple[tuple[str, ...], JSON]:
    for depth, key in enumerate(path):
        if not (isinstance(part, dict) and has_members(part.get(key))):
            return path[:depth], part
        part = part[key]
    return path, part


def _members(part: JSON) -> tuple[dict[str, JSON], int]:
    if isinstance(part, list):
        return {str(index): part[index] for index in range(len(part))[::-1][: limits.AGENT_ITEMS]}, len(part)
    if isinstance(part, dict) and has_members(part):
        return dict(itertools.islice(part.items(), limits.AGENT_ITEMS)), len(part)
    return {}, 0


class _Search:
    """Takes operations back one by one. `length` is that of the part if it is a list."""

    def __init__(self, path: tuple[str, ...], keys: set[str], length: int | None) -> None:
        self._path, self._length = path, length
        self.open = {key: key for key in keys}
        """The members without a writer yet: their keys at the point, by their keys before the operations so far."""
        self.last: dict[str, DecidedMutation] = {}

    def add_older(self, mutation: DecidedMutation) -> None:
        for operation in reversed(mutation.operations):
            tokens = tuple(map(str, split_pointer(operation.path)))
            if not self.open or any(one != other for one, other in zip(tokens, self._path, strict=False)):
                continue
            for key in self._written(operation, tokens):
                if key in self.open:
                    self.last[self.open.pop(key)] = mutation
            self._restore_indexes(operation, tokens)

    def _written(self, operation: Operation, tokens: tuple[str, ...]) -> list[str]:
        depth = len(self._path)
        if self._length is not None and self._adds_at_end(operation, tokens):
            return [str(self._length - 1)]
        if len(tokens) > depth:
            is_removal = operation.kind is OperationKind.DELETE and len(tokens) == depth + 1
            return [] if is_removal else [tokens[depth]]
        if operation.kind is not OperationKind.MERGE:
            return list(self.open)
        patch = operation.value
        for key in self._path[len(tokens) :]:
            if isinstance(patch, dict):
                patch = patch.get(key, {})
        return list(patch if isinstance(patch, dict) else self.open)

    def _adds_at_end(self, operation: Operation, tokens: tuple[str, ...]) -> bool:
        return tokens == (*self._path, "-") or (operation.kind is OperationKind.APPEND and tokens == self._path)

    def _restore_indexes(self, operation: Operation, tokens: tuple[str, ...]) -> None:
        if self._length is None or not self.open:
            return
        if self._adds_at_end(operation, tokens):
            self._length -= 1
        elif len(tokens) == len(self._path) + 1 and operation.kind in (OperationKind.INSERT, OperationKind.DELETE):
            at, step = int(tokens[-1]), 1 if operation.kind is OperationKind.DELETE else -1
            self.open = {str(int(key) + step * (int(key) >= at)): final for key, final in self.open.items()}
            self._length += step
