"""Check and encode commands on leases."""

from __future__ import annotations

from tallystick.errors import Invalid
from tallystick.log.v1 import log_pb2
from tallystick_node.core import limits
from tallystick_node.core.checks import check_bytes, check_number, check_target
from tallystick_node.core.leases import AcquireLease, LeaseCommand, ReleaseLease
from tallystick_node.encoding.bodies import encode_fields


def encode_lease_command(command: LeaseCommand) -> log_pb2.Command:
    """Encode a command on leases.

    Raises:
        Invalid: a name, a length or a time breaks a rule.
    """
    check_target(command.target)
    if isinstance(command, AcquireLease):
        _check_acquire(command)
    if isinstance(command, ReleaseLease):
        check_bytes("actor", command.actor.encode(), limits.ACTOR_BYTES)
    return encode_fields(command)


def _check_acquire(command: AcquireLease) -> None:
    check_bytes("actor", command.actor.encode(), limits.ACTOR_BYTES)
    check_bytes("holder", command.holder.encode(), limits.HOLDER_BYTES)
    if not command.holder:
        raise Invalid("the holder is empty", metadata={"field": "holder"})
    check_number("ttl_ms", command.ttl_ms, limits.LEASE_TTL_MAX_MS)
    if command.ttl_ms < limits.LEASE_TTL_MIN_MS:
        raise Invalid(
            f"ttl_ms is {command.ttl_ms}; the minimum is {limits.LEASE_TTL_MIN_MS}",
            metadata={"field": "ttl_ms", "limit": str(limits.LEASE_TTL_MIN_MS)},
        )
