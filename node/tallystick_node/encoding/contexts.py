"""Check and encode commands on shared contexts. Their content was checked by the node that proposes them."""

from __future__ import annotations

from typing import Final, assert_never

from tallystick.errors import Invalid
from tallystick.log.v1 import log_pb2
from tallystick_node.core import limits
from tallystick_node.core.checks import check_bytes, check_name, check_target
from tallystick_node.core.contexts import (
    AllocateWriters,
    CreateContext,
    DeleteContext,
    ExtendContextSchema,
    SaveVersion,
    SealContext,
    StartEpoch,
)
from tallystick_node.core.state_machine import ContextCommand
from tallystick_node.encoding.bodies import encode_fields

GUID_BYTES: Final = 16


def check_guid(guid: bytes) -> None:
    """Raise `Invalid` unless the guid has 16 bytes."""
    if len(guid) != GUID_BYTES:
        raise Invalid(f"guid has {len(guid)} bytes, not {GUID_BYTES}", metadata={"field": "guid"})


def check_context_name(namespace: str, name: str) -> None:
    """Raise `Invalid` (`INVALID_NAME`) unless both names are valid."""
    check_name("namespace", namespace)
    check_name("context", name)


def encode_context_command(command: ContextCommand) -> log_pb2.Command:
    """Encode a command on contexts.

    Raises:
        Invalid: a name or a length breaks a rule.
    """
    check_bytes("actor", command.actor.encode(), limits.ACTOR_BYTES)
    match command:
        case CreateContext():
            check_context_name(command.namespace, command.name)
            check_guid(command.guid)
        case DeleteContext():
            check_context_name(command.namespace, command.name)
            if command.guid:
                check_guid(command.guid)
        case AllocateWriters():
            check_name("namespace", command.namespace)
            if command.count < 1:
                raise Invalid("count is 0", metadata={"field": "count"})
        case SealContext() | StartEpoch() | ExtendContextSchema():
            check_guid(command.guid)
        case SaveVersion():
            _check_version(command)
        case _:
            assert_never(command)
    return encode_fields(command)


def _check_version(command: SaveVersion) -> None:
    check_guid(command.guid)
    check_name("name", command.name)
    if command.checkpoint:
        check_name("checkpoint", command.checkpoint)
    if command.target is not None:
        check_target(command.target)
