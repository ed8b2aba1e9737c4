"""Apply operations to a state in the client, so that an offline agent knows its state.

These are the rules of the nodes (docs/reference/api.md, Operations), and the tests compare both implementations: a
difference would give the offline agent another state than the committed one.

- States are never modified: changed parts are copied, and all others are shared.
- SET, ADD, APPEND, MERGE and INCREMENT create missing parents as objects; DELETE and INSERT need an existing target.
- Size limits are checked only by the nodes, when the entries are sent.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable
from functools import reduce
from typing import Final

from tallystick._model.json import JSON, split_pointer
from tallystick._model.log import Mutation, Operation, OperationKind
from tallystick.errors import Invalid, Reason
from tallystick.history.merge import NOTHING, MissingType, Side

_END: Final = "-"
_INDEX: Final = re.compile(r"0|[1-9][0-9]{0,9}")
_INT_MIN: Final = -(2**63)
_INT_MAX: Final = 2**64 - 1
_MAKES_PARENTS: Final = frozenset(
    {OperationKind.SET, OperationKind.ADD, OperationKind.APPEND, OperationKind.MERGE, OperationKind.INCREMENT}
)

_Change = Callable[[Side], Side]


def apply(state: JSON, mutations: Iterable[Mutation]) -> JSON:
    """Return the state after the mutations, which are applied all or none.

    Example:
        >>> apply({"n": 1}, [Mutation.of(ops.increment("/n"))])
        {'n': 2}

    Raises:
        Invalid: an operation does not fit the state; `metadata` has the number of the mutation and the path.
    """
    for number, mutation in enumerate(mutations):
        for operation in mutation.operations:
            try:
                state = apply_operation(state, operation)
            except Invalid as refused:
                refused.metadata.update(mutation=str(number), path=operation.path)
                raise
    return state


def apply_operation(state: JSON, operation: Operation) -> JSON:
    """Return the state after one operation.

    Raises:
        Invalid: `INVALID_OPERATION`, it does not fit the state.
    """
    tokens = split_pointer(operation.path)
    value = operation.value
    kind = operation.kind
    if kind is OperationKind.REPLACE:
        return value
    if kind is OperationKind.TRIM:
        changed = _apply_at_path(state, tokens, lambda items: _trim(items, value), parents=True)
    elif kind is OperationKind.INSERT:
        changed = _apply_at_path(state, tokens[:-1], lambda items: _insert(items, tokens[-1], value), parents=False)
    elif kind is OperationKind.SET and tokens and tokens[-1] == _END:
        changed = _apply_at_path(state, tokens[:-1], lambda items: _at_end(items, value), parents=True)
    else:
        changed = _apply_at_path(state, tokens, _leaf(kind, value), parents=kind in _MAKES_PARENTS)
    if isinstance(changed, MissingType):
        raise _invalid_operation("the root of the state cannot be deleted, only replaced")
    return changed


def _leaf(kind: OperationKind, value: JSON) -> _Change:
    match kind:
        case OperationKind.DELETE:
            return _delete
        case OperationKind.ADD:
            return lambda current: value if isinstance(current, MissingType) else current
        case OperationKind.MERGE:
            return lambda current: _merge_patch(current, value)
        case OperationKind.APPEND:
            return lambda current: _append(current, value)
        case OperationKind.INCREMENT:
            return lambda current: _increment(current, value)
        case _:
            return lambda _current: value


def _apply_at_path(node: Side, tokens: list[str], change: _Change, *, parents: bool) -> Side:
    """Return the node with a change at the path `tokens`. Missing nodes are created if `parents` is True."""
    if isinstance(node, MissingType):
        if isinstance(made := change(NOTHING), MissingType):
            return NOTHING
        return reduce(lambda inner, token: {token: inner}, reversed(tokens), made)
    if not tokens:
        return change(node)
    token, rest = tokens[0], tokens[1:]
    if isinstance(node, dict):
        if token not in node and not parents:
            raise _invalid_operation("the path does not exist")
        return _with_member(node, token, _apply_at_path(node.get(token, NOTHING), rest, change, parents=parents))
    if isinstance(node, list):
        at = _index(node, token)
        item = _apply_at_path(node[at], rest, change, parents=parents)
        return [*node[:at], *([] if isinstance(item, MissingType) else [item]), *node[at + 1 :]]
    raise _invalid_operation("only objects and lists have members")


def _with_member(node: dict[str, JSON], key: str, value: Side) -> JSON:
    if isinstance(value, MissingType):
        return {other: item for other, item in node.items() if other != key}
    return {**node, key: value}


def _delete(current: Side) -> Side:
    if isinstance(current, MissingType):
        raise _invalid_operation("the path does not exist")
    return NOTHING


def _insert(items: Side, token: str, value: JSON) -> Side:
    if not isinstance(items, list):
        raise _invalid_operation("only a list can be inserted into")
    at = len(items) if token == _END else _index(items, token, may_end=True)
    return [*items[:at], value, *items[at:]]


def _at_end(items: Side, value: JSON) -> Side:
    """Handle `set` at `/list/-`. In an object `-` is an ordinary key."""
    if isinstance(items, list):
        return [*items, value]
    if isinstance(items, MissingType):
        return {_END: value}
    if isinstance(items, dict):
        return {**items, _END: value}
    raise _invalid_operation("only objects and lists have members")


def _append(current: Side, value: JSON) -> Side:
    if isinstance(current, MissingType):
        return [value]
    if isinstance(current, list):
        return [*current, value]
    raise _invalid_operation("only a list can be appended to")


def _trim(current: Side, keep: JSON) -> Side:
    if isinstance(keep, bool) or not isinstance(keep, int) or keep < 0:
        raise _invalid_operation("the number of items to keep must be a whole number from 0 on")
    if isinstance(current, MissingType):
        return NOTHING
    if isinstance(current, list):
        return current[max(0, len(current) - keep) :]
    raise _invalid_operation("only a list can be trimmed")


def _increment(current: Side, by: JSON) -> Side:
    number = 0 if isinstance(current, MissingType) else current
    if isinstance(number, bool) or not isinstance(number, int | float):
        raise _invalid_operation("only a number can be incremented")
    if isinstance(by, bool) or not isinstance(by, int | float):
        raise _invalid_operation("an increment must be a number")
    total = number + by
    if isinstance(total, int):
        if not _INT_MIN <= total <= _INT_MAX:
            raise _invalid_operation("the sum does not fit into 64 bits")
    elif not math.isfinite(total):
        raise _invalid_operation("the sum is not finite")
    return total


def _merge_patch(current: Side, patch: JSON) -> JSON:
    """Apply a JSON Merge Patch (RFC 7396)."""
    if not isinstance(patch, dict):
        return patch
    merged = dict(current) if isinstance(current, dict) else {}
    for key, value in patch.items():
        if value is None:
            merged.pop(key, None)
        else:
            merged[key] = _merge_patch(merged.get(key, NOTHING), value)
    return merged


def _index(items: list[JSON], token: str, *, may_end: bool = False) -> int:
    index = int(token) if _INDEX.fullmatch(token) else -1
    if 0 <= index < len(items) + (1 if may_end else 0):
        return index
    raise _invalid_operation(f"not a valid index for a list of {len(items)} items: {token[:20]!r}")


def _invalid_operation(why: str) -> Invalid:
    return Invalid(why, reason=Reason.INVALID_OPERATION)
