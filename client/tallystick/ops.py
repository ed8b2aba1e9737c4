"""Operations describe a change of an agent's state. Get them with `from tallystick import ops`, and pass them to
`Agent.append`.

Example:
    await agent.append(ops.set("/plan/goal", "tidy up"), ops.increment("/revisions"))

A path is a JSON Pointer (RFC 6901), such as `/done/0`, and the path `""` means the whole state. `pointer` builds a path
from keys that may contain `/` or `~`, and `split_pointer` returns the keys of a path. A value is JSON, with integers of
at most 64 bits and without NaN, and it may contain `bytes`. It may also be any object that a step takes, such as a
Pydantic model, a dataclass or a `datetime`, which is stored and read back as JSON. The fields of a model that were
never set and are None are left out.

Each function raises `Invalid` if its path is not a pointer or its value can't be converted. If an operation doesn't fit
the state, the nodes refuse the whole append with `Invalid` and the reason `INVALID_OPERATION`.
"""

from __future__ import annotations

import re
from typing import Final

from tallystick._model.json import encode
from tallystick._model.log import Operation, OperationKind
from tallystick._model.serialize import encode_object
from tallystick.errors import Invalid, Reason

__all__ = [
    "Operation",
    "OperationKind",
    "add",
    "append",
    "delete",
    "increment",
    "insert",
    "merge",
    "replace",
    "set",
    "trim",
]

_POINTER: Final = re.compile(r"(?:/(?:[^~/]|~[01])*)*")


def set(path: str, value: object) -> Operation:  # noqa: A001 - the words of the wire, always used as `ops.set`
    """Set the value at the path. Missing parents are created as objects."""
    return Operation(OperationKind.SET, _pointer(path), encode_object(value))


def add(path: str, value: object) -> Operation:
    """Set the value at the path unless there is one, as `dict.setdefault` does. `None` counts as a value.

    The log records the outcome: a `set`, or no operation.
    """
    return Operation(OperationKind.ADD, _pointer(path), encode_object(value))


def delete(path: str) -> Operation:
    """Delete the value at the path. Refused if there is none."""
    return Operation(OperationKind.DELETE, _pointer(path))


def merge(path: str, patch: object) -> Operation:
    """Apply a JSON Merge Patch (RFC 7396) at the path: null removes a key."""
    return Operation(OperationKind.MERGE, _pointer(path), encode_object(patch))


def append(path: str, value: object) -> Operation:
    """Append the value to the list at the path. A missing list is created."""
    return Operation(OperationKind.APPEND, _pointer(path), encode_object(value))


def trim(path: str, keep: int) -> Operation:
    """Keep only the last `keep` items of the list at the path. A shorter or missing list stays as it is.

    The log records a `delete` for each removed item, and still has the mutation that added it. One write can remove up
    to 10,000 items.

    Example:
        await agent.append(ops.append("/messages", message), ops.trim("/messages", keep=100))
    """
    if isinstance(keep, bool) or not isinstance(keep, int) or keep < 0:
        raise Invalid("keep must be a whole number from 0 on", reason=Reason.INVALID_OPERATION, metadata={"path": path})
    return Operation(OperationKind.TRIM, _pointer(path), encode(keep))


def insert(path: str, value: object) -> Operation:
    """Insert the value into a list, before the index at the end of the path. The index `-` is the end of the list."""
    return Operation(OperationKind.INSERT, _pointer(path), encode_object(value))


def increment(path: str, by: int | float = 1) -> Operation:
    """Add a number to the number at the path. A missing number counts as 0."""
    if isinstance(by, bool) or not isinstance(by, int | float):
        raise Invalid("an increment must be a number", reason=Reason.INVALID_OPERATION, metadata={"path": path})
    return Operation(OperationKind.INCREMENT, _pointer(path), encode(by))


def replace(state: object) -> Operation:
    """Replace the whole state."""
    return Operation(OperationKind.REPLACE, "", encode_object(state))


def _pointer(path: str) -> str:
    is_plain = path[:1] == "/" and "~" not in path  # the pattern takes five times as long
    if not is_plain and _POINTER.fullmatch(path) is None:
        raise Invalid(f"not a JSON Pointer: {path!r}", reason=Reason.INVALID_POINTER, metadata={"path": path})
    return path
