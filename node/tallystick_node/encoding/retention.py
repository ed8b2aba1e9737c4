"""Check and encode commands on retention."""

from __future__ import annotations

from typing import Final

from tallystick.errors import Invalid
from tallystick.log.v1 import log_pb2
from tallystick_node.core import limits
from tallystick_node.core.checks import check_bytes, check_name, check_number, check_target
from tallystick_node.core.retention import PinCheckpoint, RetentionCommand, RetentionPolicy, SetRetention
from tallystick_node.encoding.bodies import encode_fields

_HASH_BYTES: Final = 32


def encode_retention_command(command: RetentionCommand) -> log_pb2.Command:
    """Encode a command on retention.

    Raises:
        Invalid: a name, a number or a length breaks a rule.
    """
    check_bytes("actor", command.actor.encode(), limits.ACTOR_BYTES)
    if isinstance(command, SetRetention):
        check_name("namespace", command.namespace)
        check_policy(command.policy)
        return encode_fields(command)
    check_target(command.target)
    if isinstance(command, PinCheckpoint):
        check_name("name", command.name)
    elif command.below_seq < 1 or len(command.hash) not in {0, _HASH_BYTES}:
        raise Invalid("a compaction must name the mutation before it", metadata={"field": "below_seq"})
    return encode_fields(command)


def check_policy(policy: RetentionPolicy) -> None:
    """Raise `Invalid` if a limit is too large, or the archive's name is not valid."""
    for field in ("max_age_s", "max_mutations", "max_log_bytes"):
        check_number(field, getattr(policy, field), limits.RETENTION_MAX)
    if policy.archive:
        check_name("archive", policy.archive)
