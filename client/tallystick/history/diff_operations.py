"""Turn a difference of two states into operations and mutations to append.

A large difference is split into several mutations below the node's limits (docs/reference/limits.md), and a large
object or list is written member by member. They must go into one append, which is applied all or none.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from copy import replace
from typing import Final

from tallystick import ops
from tallystick._model.json import JSON, pointer, split_pointer
from tallystick._model.log import Mutation, Operation
from tallystick.errors import Invalid, Reason
from tallystick.history.diff import StateChange

MUTATION_OPERATIONS: Final = 100
MUTATION_BYTES: Final = 1_000_000
APPEND_BYTES: Final = 2_000_000

_OVERHEAD_BYTES: Final = 32


def operations(before: JSON, changes: Iterable[StateChange]) -> list[Operation]:
    """Return the operations that apply the changes of `diff(before, ...)` to `before`.

    Example:
        >>> [operation.kind.value for operation in operations({"a": 1}, diff({"a": 1}, {"a": 2}))]
        ['set']
    """
    return [_operation(before, change) for change in changes]


def mutations(made: Sequence[Operation], *, cause: str = "", reverts: int = 0) -> list[Mutation]:
    """Pack the operations, in order, into as few mutations as the limits allow.

    Raises:
        Invalid: `TOO_LARGE`, they are more than one append may hold.
    """
    groups: list[list[Operation]] = []
    size_bytes = total_bytes = 0
    for operation in (piece for whole in made for piece in _pieces(whole)):
        cost = cost_bytes((operation,))
        total_bytes += cost
        if not groups or len(groups[-1]) == MUTATION_OPERATIONS or size_bytes + cost > MUTATION_BYTES:
            groups.append([])
            size_bytes = 0
        groups[-1].append(operation)
        size_bytes += cost
    if total_bytes > APPEND_BYTES:
        raise Invalid(
            f"the difference has {total_bytes} bytes; the limit of one append is {APPEND_BYTES}",
            reason=Reason.TOO_LARGE,
            metadata={"limit": str(APPEND_BYTES)},
        )
    return [Mutation(operations=tuple(group), cause=cause, reverts=reverts) for group in groups]


def cost_bytes(made: Iterable[Operation]) -> int:
    """Return the approximate size of operations in a mutation."""
    return sum(len(operation.path.encode()) + len(operation.value_json) + _OVERHEAD_BYTES for operation in made)


def noop_operation(state: JSON) -> Operation:
    """Return an operation without effect. Logs an undo that changes nothing, so that it counts as one."""
    return ops.merge("", {}) if isinstance(state, dict) else ops.replace(state)


def _pieces(operation: Operation) -> Iterator[Operation]:
    """Split an operation whose value is too large: first an empty object or list, then its members."""
    value = operation.value if len(operation.value_json) > MUTATION_BYTES - _OVERHEAD_BYTES else None
    if isinstance(value, dict):
        yield replace(operation, value_json=b"{}")
        for key, member in value.items():
            yield from _pieces(ops.set(operation.path + pointer(key), member))
    elif isinstance(value, list):
        yield replace(operation, value_json=b"[]")
        for index, item in enumerate(value):
            yield from _pieces(ops.insert(operation.path + pointer(index), item))
    else:
        yield operation


def _operation(before: JSON, change: StateChange) -> Operation:
    if not change.path:
        return ops.replace(change.after)
    if change.op == "remove":
        return ops.delete(change.path)
    if change.op == "add" and isinstance(_parent(before, change.path), list):
        return ops.insert(change.path, change.after)
    return ops.set(change.path, change.after)


def _parent(document: JSON, path: str) -> JSON:
    """Return the object or list that contains a path.

    The first document always has it: `diff` descends only where both documents have a value, and changes a list from
    its end to its start.
    """
    node = document
    for key in split_pointer(path)[:-1]:
        if isinstance(node, dict):
            node = node[key]
        elif isinstance(node, list):
            node = node[int(key)]
    return node
