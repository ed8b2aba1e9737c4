"""Makes new kinds of events and operations readable for older clients.

Released clients end a watch with `Corrupt` when they receive a kind that they do not know. So clients send the version
of events that they can read in the metadata of their calls; without it, version 1 is assumed. Newer events are left
out, although the cursor still advances, and newer operations are replaced by older ones.

To add a kind, raise `EVENT_VERSION` in the client, and add the kind here with that version. Serialized mutations
(`DecidedMutation.raw`) are never changed, because their hashes are stored.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from tallystick.v1 import lease_pb2, state_pb2
from tallystick_node.api.calls import Context

FIRST_VERSION: Final = 1
_KEY: Final = "tallystick-event-version"
_DIGITS: Final = 6


class NewOperation(NamedTuple):
    """A kind of operation: the version that added it, and its replacement for older clients."""

    version: int
    as_older: Callable[[state_pb2.Operation], Iterable[state_pb2.Operation]]


EVENTS: Final[Mapping[str, int]] = {"checkpoint_deleted": 3}
"""Version by the field of `WatchEvent`."""
CONTEXT_CHANGES: Final[Mapping[state_pb2.ContextChange.ValueType, int]] = {state_pb2.CONTEXT_CHANGE_SCHEMA_EXTENDED: 2}
LEASE_CHANGES: Final[Mapping[lease_pb2.LeaseChange.ValueType, int]] = {}
OPERATIONS: Final[Mapping[state_pb2.OperationKind.ValueType, NewOperation]] = {}

STEP_CHANGES: Final = 2
"""Version that reads a completed step that changes the state. Older clients expect operations only in mutations of the
kind `state`, so they get such a step as one."""
_STATE: Final = "state"


def version_read(context: Context) -> int:
    """Return the version of events that a client can read."""
    for key, value in context.invocation_metadata() or ():
        if key == _KEY and isinstance(value, str) and value.isascii() and value.isdigit() and len(value) <= _DIGITS:
            return int(value)
    return FIRST_VERSION


def is_read(event: state_pb2.WatchEvent, version: int) -> bool:
    """Return whether a client with this version can read an event."""
    kind = event.WhichOneof("event") or ""
    needed = EVENTS.get(kind, FIRST_VERSION)
    if kind == "context":
        needed = CONTEXT_CHANGES.get(event.context.change, needed)
    elif kind == "lease":
        needed = LEASE_CHANGES.get(event.lease.change, needed)
    return needed <= version


def make_readable(mutation: state_pb2.Mutation, version: int) -> None:
    """Replace what a client with this version cannot read by what it knows."""
    if mutation.operations and version < STEP_CHANGES and mutation.kind not in {"", _STATE}:
        mutation.kind = _STATE
        mutation.ClearField("payload")
    if not any(_is_newer(operation, version) for operation in mutation.operations):
        return
    operations = list(mutation.operations)
    del mutation.operations[:]
    for operation in operations:
        is_newer = _is_newer(operation, version)
        mutation.operations.extend(OPERATIONS[operation.kind].as_older(operation) if is_newer else (operation,))


def _is_newer(operation: state_pb2.Operation, version: int) -> bool:
    new = OPERATIONS.get(operation.kind)
    return new is not None and new.version > version
