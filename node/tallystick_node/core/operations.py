"""Apply operations to a state.

- An operation that does not fit raises `Invalid`, and the caller rolls the state back.
- ADD is a SET where the path has no value, and else does nothing. TRIM is a DELETE for each surplus item.
- SET, APPEND, MERGE and INCREMENT create missing parents as objects. DELETE and INSERT need an existing target.
- A path leads only through objects and lists; null is neither.
- Values are parsed when they are applied, so that a state shares no objects with a command.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple, cast

from tallystick.errors import Invalid, Reason
from tallystick_node.core import limits
from tallystick_node.core.editable_state import EditableState
from tallystick_node.core.json_values import (
    END,
    JsonList,
    JsonObject,
    JsonValue,
    Tokens,
    format_pointer,
    is_index,
    load_json,
)
from tallystick_node.core.types import Operation, OperationKind


class _Missing:
    """Type of `_MISSING`, which stands for a missing value, unlike null."""


_MISSING: Final = _Missing()

type _Found = JsonValue | _Missing


class _Spot(NamedTuple):
    """The end of a path: a key of a container, and the remaining tokens, which do not exist yet."""

    node: JsonObject | JsonList
    key: str
    rest: Tokens


def apply_operation(document: EditableState, operation: Operation) -> None:
    """Apply one operation in place.

    Raises:
        Invalid: it does not fit the state, which may be partly changed and must be rolled back.
    """
    _APPLY[operation.kind](document, operation)


def as_stored(document: EditableState, operation: Operation) -> tuple[Operation, int]:
    """Return the operation that a log gets in the place of this one, and how often. Raises as `apply_operation`."""
    kind, tokens, value = operation
    if kind not in (OperationKind.ADD, OperationKind.TRIM):
        return operation, 1
    current = _value_at(_locate(document, tokens))
    if kind is OperationKind.ADD:
        return Operation(OperationKind.SET, tokens, value), int(isinstance(current, _Missing))
    if not isinstance(current, (list, _Missing)):
        raise _misfit(tokens, "only a list can be trimmed")
    surplus = len(current) - cast("int", load_json(value)) if isinstance(current, list) else 0
    return Operation(OperationKind.DELETE, (*tokens, "0"), b""), max(0, surplus)


def _set(document: EditableState, operation: Operation) -> None:
    tokens, root = operation.tokens, document.holder[""]
    if len(tokens) == 1 and isinstance(root, dict):  # the most frequent operation, in half the time
        document.put_member(root, tokens[0], load_json(operation.value))
    else:
        _put(document, _locate(document, tokens), load_json(operation.value))


def _apply_as_stored(document: EditableState, operation: Operation) -> None:
    stored, count = as_stored(document, operation)
    for _ in range(count):
        apply_operation(document, stored)


def _delete(document: EditableState, operation: Operation) -> None:
    node, key, rest = _locate(document, operation.tokens)
    if node is document.holder:
        raise _misfit(operation.tokens, "the root of the state cannot be deleted, only replaced")
    if rest:
        raise _misfit(operation.tokens, "the path does not exist")
    if isinstance(node, list):
        document.drop_item(node, _index(node, key))
    elif key in node:
        document.drop_member(node, key)
    else:
        raise _misfit(operation.tokens, "the path does not exist")


def _merge(document: EditableState, operation: Operation) -> None:
    """Apply a JSON Merge Patch (RFC 7396)."""
    patch = load_json(operation.value)
    spot = _locate(document, operation.tokens)
    current = _value_at(spot)
    if isinstance(patch, dict) and isinstance(current, dict):
        _merge_into(document, current, patch)
    else:
        _put(document, spot, _without_nulls(patch))


def _append(document: EditableState, operation: Operation) -> None:
    spot = _locate(document, operation.tokens)
    current = _value_at(spot)
    value = load_json(operation.value)
    if isinstance(current, _Missing):
        _put(document, spot, [value])
    elif isinstance(current, list):
        document.insert_item(current, len(current), value)
    else:
        raise _misfit(operation.tokens, "only a list can be appended to")


def _insert(document: EditableState, operation: Operation) -> None:
    node, key, rest = _locate(document, operation.tokens)
    if rest or not isinstance(node, list):
        raise _misfit(operation.tokens, "only a list can be inserted into")
    document.insert_item(node, _index(node, key, may_end=True), load_json(operation.value))


def _increment(document: EditableState, operation: Operation) -> None:
    spot = _locate(document, operation.tokens)
    current = _value_at(spot)
    by = load_json(operation.value)
    number: int | float
    if isinstance(current, _Missing):
        number = 0
    elif isinstance(current, (int, float)) and not isinstance(current, bool):
        number = current
    else:
        raise _misfit(operation.tokens, "only a number can be incremented")
    if not isinstance(by, (int, float)) or isinstance(by, bool):
        raise _misfit(operation.tokens, "an increment must be a number")
    _put(document, spot, _sum(number, by, operation.tokens))


def _sum(number: float, by: float, tokens: Tokens) -> int | float:
    total = number + by
    if isinstance(total, int):
        if not limits.INT_MIN <= total <= limits.INT_MAX:
            raise _misfit(tokens, "the sum does not fit into 64 bits")
    elif not math.isfinite(total):
        raise _misfit(tokens, "the sum is not finite")
    return total


def _locate(document: EditableState, tokens: Tokens) -> _Spot:
    """Return the container and key to which a path leads."""
    node: JsonObject | JsonList = document.holder
    key = ""
    for depth, token in enumerate(tokens):
        child: _Found
        if isinstance(node, dict):
            child = node.get(key, _MISSING)
            if isinstance(child, _Missing):
                return _Spot(node, key, tokens[depth:])
        else:
            child = node[_index(node, key)]
        if not isinstance(child, (dict, list)):
            raise _misfit(tokens[:depth], "only objects and lists have members")
        node = child
        key = token
    return _Spot(node, key, ())


def _value_at(spot: _Spot) -> _Found:
    node, key, rest = spot
    if rest:
        return _MISSING
    if isinstance(node, dict):
        return node.get(key, _MISSING)
    return node[_index(node, key)]


def _put(document: EditableState, spot: _Spot, value: JsonValue) -> None:
    """Store a value at the end of a path, with an object for each missing parent."""
    node, key, rest = spot
    for token in reversed(rest):
        value = {token: value}
    if isinstance(node, dict):
        document.put_member(node, key, value)
    elif key == END:
        document.insert_item(node, len(node), value)
    else:
        document.put_item(node, _index(node, key), value)


def _merge_into(document: EditableState, target: JsonObject, patch: JsonObject) -> None:
    for key, value in patch.items():
        current = target.get(key)
        if value is None:
            if key in target:
                document.drop_member(target, key)
        elif isinstance(value, dict) and isinstance(current, dict):
            _merge_into(document, current, value)
        else:
            document.put_member(target, key, _without_nulls(value))


def _without_nulls(patch: JsonValue) -> JsonValue:
    """Return the value that a merge patch creates where nothing exists: the patch without its null members."""
    if not isinstance(patch, dict):
        return patch
    return {key: _without_nulls(value) for key, value in patch.items() if value is not None}


def _index(node: JsonList, token: str, *, may_end: bool = False) -> int:
    if may_end and token == END:
        return len(node)
    index = int(token) if is_index(token) else -1
    if 0 <= index < len(node) + (1 if may_end else 0):
        return index
    raise _misfit((token,), f"not a valid index for a list of {len(node)} items")


def _misfit(tokens: Tokens, why: str) -> Invalid:
    path = format_pointer(tokens)
    return Invalid(f"{why}: {path[:100]!r}", reason=Reason.INVALID_OPERATION)


_APPLY: Final[Mapping[OperationKind, Callable[[EditableState, Operation], None]]] = {
    OperationKind.SET: _set,
    OperationKind.DELETE: _delete,
    OperationKind.MERGE: _merge,
    OperationKind.APPEND: _append,
    OperationKind.INSERT: _insert,
    OperationKind.INCREMENT: _increment,
    OperationKind.REPLACE: _set,
    OperationKind.ADD: _apply_as_stored,
    OperationKind.TRIM: _apply_as_stored,
}
