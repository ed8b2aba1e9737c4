"""Find numbers that were changed only by `increment`, so that a merge can add up the increments of both sides.

- A number that was also set, moved within a list, or converted by an upcaster is merged like any other value.
- A missing number counts as 0, as it does for `increment`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from typing import TypeGuard

from tallystick._model.json import JSON, PAYLOAD, decode, encode, split_pointer
from tallystick._model.log import Operation, OperationKind
from tallystick.history.merge import NOTHING, MissingType, Side

type Tokens = tuple[str, ...]
type Number = int | float


class Increments:
    """The effects of a sequence of operations on numbers."""

    def __init__(self) -> None:
        self._added: dict[Tokens, list[Number]] = {}
        self._written: set[Tokens] = set()
        self._deleted: set[Tokens] = set()
        self._moved: dict[Tokens, int] = {}  # for each list, the first index whose item may have moved

    def add(self, operations: Iterable[Operation]) -> None:
        """Add the operations of one mutation."""
        for operation in operations:
            tokens = tuple(split_pointer(operation.path))
            match operation.kind:
                case OperationKind.INCREMENT:
                    by = operation.value
                    if is_number(by):
                        self._added.setdefault(tokens, []).append(by)
                case OperationKind.APPEND:
                    pass  # moves no item
                case OperationKind.INSERT:
                    self._move(tokens)
                case OperationKind.DELETE:
                    self._added.pop(tokens, None)
                    self._deleted.add(tokens)
                    self._move(tokens)
                case OperationKind.MERGE:
                    self._written.update(_patched_paths(tokens, operation.value))
                case _:
                    self._written.add(tokens)

    def total(self, tokens: Tokens, base: JSON, *, is_restored: bool = False) -> Number | None:
        """Return the sum of a number's increments, 0 if there are none; None if another operation may have changed it.

        Args:
            base: the state before the operations.
            is_restored: a merge that incremented the number was undone, which may have deleted it, and is made again.
        """
        node: Side = base
        for depth in range(len(tokens) + 1):
            if tokens[:depth] in self._written:
                return None
            is_undone = depth == len(tokens) and (is_restored or isinstance(node, MissingType))
            if tokens[:depth] in self._deleted and not is_undone:
                return None  # unless an undo only removed what an increment had created
            if depth == len(tokens):
                break
            if isinstance(node, list) and self._moved.get(tokens[:depth], len(node)) <= int(tokens[depth]):
                return None
            node = _child(node, tokens[depth])
        added = self._added.get(tokens, [])
        return math.fsum(added) if any(isinstance(by, float) for by in added) else sum(added)

    def _move(self, tokens: Tokens) -> None:
        *parent, last = tokens or ("",)
        if last.isdecimal():
            self._moved[tuple(parent)] = min(int(last), self._moved.get(tuple(parent), int(last)))


def changed_numbers(base: Side, side: JSON, tokens: Tokens = ()) -> Iterator[tuple[Tokens, Number, Number]]:
    """Yield the path of each number that differs, with its value before and after."""
    if base is side:
        return
    if is_number(side):
        before = 0 if isinstance(base, MissingType) else base
        if is_number(before) and before != side:
            yield tokens, before, side
    elif isinstance(side, dict) and PAYLOAD not in side:
        if isinstance(base, dict | MissingType):
            for key, value in side.items():
                yield from changed_numbers(_child(base, key), value, (*tokens, key))
    elif isinstance(side, list) and isinstance(base, list):
        for index, (before_item, item) in enumerate(zip(base, side, strict=False)):
            yield from changed_numbers(before_item, item, (*tokens, str(index)))


def number_at(document: JSON, tokens: Tokens) -> Number | None:
    """Return the number at a path, 0 if an increment would create it, or None if an increment would fail there."""
    node: Side = document
    for token in tokens:
        if not isinstance(node, dict | list | MissingType) or (isinstance(node, list) and int(token) >= len(node)):
            return None
        node = _child(node, token)
    if isinstance(node, MissingType):
        return 0
    return node if is_number(node) else None


def is_there(document: JSON, tokens: Tokens) -> bool:
    """Return whether the document has a value at this path."""
    node: Side = document
    for token in tokens:
        node = _child(node, token)
    return not isinstance(node, MissingType)


def with_numbers(document: JSON, numbers: Mapping[Tokens, Number]) -> JSON:
    """Return a copy of the document with these numbers set. Missing objects on their paths are created."""
    holder: dict[str, JSON] = {"": decode(encode(document))}
    for tokens, number in numbers.items():
        node: JSON = holder
        key = ""
        for token in tokens:
            inner = _child(node, key)
            if isinstance(inner, MissingType):
                inner = {}
                _set_value(node, key, inner)
            node, key = inner, token
        _set_value(node, key, number)
    return holder[""]


def explains(before: Number, total: Number, after: Number) -> bool:
    """Return whether the increments lead from one number to the other. Sums of floats depend on their order."""
    if isinstance(before, int) and isinstance(total, int):
        return isinstance(after, int) and before + total == after
    return math.isclose(before + total, after, rel_tol=1e-9, abs_tol=1e-9)


def is_number(value: Side) -> TypeGuard[Number]:
    """Return whether a value is a JSON number, which `true` is not."""
    return isinstance(value, int | float) and not isinstance(value, bool)


def _child(node: Side, token: str) -> Side:
    if isinstance(node, dict):
        return node.get(token, NOTHING)
    if isinstance(node, list) and token.isdecimal() and int(token) < len(node):
        return node[int(token)]
    return NOTHING


def _set_value(node: JSON, key: str, value: JSON) -> None:
    if isinstance(node, dict):
        node[key] = value
    elif isinstance(node, list):
        node[int(key)] = value


def _patched_paths(tokens: Tokens, patch: JSON) -> Iterator[Tokens]:
    """Yield the paths that a JSON Merge Patch writes."""
    if not isinstance(patch, dict):
        yield tokens
        return
    for key, value in patch.items():
        yield from _patched_paths((*tokens, key), value)
