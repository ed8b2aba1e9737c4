"""Encode changes of the access document, and the position of the rules against which a command was checked."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from functools import lru_cache
from typing import Final

from tallystick.log.v1 import log_pb2
from tallystick_node.core import limits
from tallystick_node.core.access import SetAccess
from tallystick_node.core.checks import check_bytes, check_idempotency
from tallystick_node.core.hashing import pack_u64
from tallystick_node.core.types import Idempotency
from tallystick_node.encoding.bodies import encode_fields

_FINGERPRINT_BYTES: Final = 16


def with_key(command: SetAccess, key: str) -> SetAccess:
    """Return the command with its idempotency key, if that is not empty."""
    if not key:
        return command
    fingerprint = hashlib.sha256(pack_u64(command.expected) + command.document).digest()[:_FINGERPRINT_BYTES]
    return replace(command, idempotency=Idempotency(key, fingerprint))


def encode_access_command(command: SetAccess) -> log_pb2.Command:
    """Encode a change of the access document, which `parse_rules` has checked.

    Raises:
        Invalid: the actor or the key is too long.
    """
    check_bytes("actor", command.actor.encode(), limits.ACTOR_BYTES)
    check_idempotency(command.idempotency)
    return encode_fields(command)


@lru_cache(maxsize=1)
def access_field(position: int) -> bytes:
    """Return the bytes that set the field `access` when they are appended to an encoded command or batch."""
    return log_pb2.Command(access=position).SerializeToString()
