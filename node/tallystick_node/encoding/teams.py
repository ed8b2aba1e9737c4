"""Check and encode transactions and commands on team checkpoints."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from operator import attrgetter
from typing import Final

from tallystick._model.fields import Fields
from tallystick.errors import Invalid
from tallystick.log.v1 import log_pb2
from tallystick_node.core import limits
from tallystick_node.core.checks import (
    check_bytes,
    check_count,
    check_idempotency,
    check_metadata,
    check_name,
    check_target,
)
from tallystick_node.core.hashing import hash_parts
from tallystick_node.core.teams import ContextCursor, DeleteTeamCheckpoint, TakeTeamCheckpoint, TeamCommand
from tallystick_node.core.transactions import Part, Transact
from tallystick_node.core.types import Idempotency, Target
from tallystick_node.encoding.bodies import decode_idempotency, encode_fields, encode_idempotency
from tallystick_node.encoding.causality import without_observed
from tallystick_node.encoding.mutations import decode_mutation

_FINGERPRINT_BYTES: Final = 16


def keyed_transaction(command: Transact, key: str) -> Transact:
    """Return the transaction with its idempotency key and fingerprints, if the key is not empty.

    Raises:
        Invalid: as `encode_team_command`.
    """
    if not key:
        return command
    asked = as_asked(command.parts)
    in_order = _fingerprint(encode_team_command(Transact(0, asked)))
    # With the version, it never equals a fingerprint that nodes of version 1 stored.
    in_any_order = _fingerprint(encode_team_command(Transact(0, by_name(asked), version=2)))
    return replace(command, idempotency=Idempotency(key, in_order), fingerprint=in_any_order)


def as_asked(parts: Sequence[Part]) -> tuple[Part, ...]:
    """Return the parts without what may differ between the attempts of a request."""
    return tuple([part._replace(epoch=0, head=None, mutations=without_observed(part.mutations)) for part in parts])


def by_name(parts: Sequence[Part]) -> tuple[Part, ...]:
    """Return the parts sorted by the names of their logs, those with mutations first."""
    return tuple(sorted(parts, key=lambda part: (not part.mutations, part.target)))


def keyed_checkpoint(command: TakeTeamCheckpoint, key: str) -> TakeTeamCheckpoint:
    """Return the command with a fingerprint of its request and idempotency key.

    Raises:
        Invalid: as `encode_team_command`.
    """
    request = encode_team_command(replace(command, time_unix_ms=0, fingerprint=b"", actor=""))
    return replace(command, fingerprint=hash_parts(key.encode(), _fingerprint(request))[:_FINGERPRINT_BYTES])


def encode_team_command(command: TeamCommand) -> log_pb2.Command:
    """Encode a transaction or a command on team checkpoints.

    Raises:
        Invalid: a name, a number or a length breaks a rule, or a log is named twice.
    """
    check_bytes("actor", command.actor.encode(), limits.ACTOR_BYTES)
    if isinstance(command, Transact):
        check_idempotency(command.idempotency)
        if not command.parts or not command.parts[0].mutations:
            raise Invalid("the first part of a transaction must append a mutation", metadata={"field": "parts"})
        transact = encode_transaction(command, command.parts[0].target.namespace)
        return log_pb2.Command(time_unix_ms=command.time_unix_ms, transact=transact)
    check_name("namespace", command.namespace)
    check_name("name", command.name)
    if isinstance(command, DeleteTeamCheckpoint):
        return encode_fields(command)
    check_name("branch", command.branch)
    if command.prefix:
        check_name("prefix", command.prefix)
    check_metadata("metadata", command.metadata, dict)
    check_count("agents", len(command.members), limits.TEAM_AGENTS)
    _check_targets(command.members, command.namespace)
    _check_contexts(command.contexts)
    return encode_fields(command)


def encode_transaction(command: Transact, namespace: str) -> log_pb2.Transact:
    """Check the parts of a transaction in a namespace, and return its message. Raises as `encode_team_command`."""
    check_count("parts", len(command.parts), limits.TEAM_AGENTS)
    check_count("parts", sum(bool(part.mutations) for part in command.parts), limits.TRANSACTION_PARTS)
    check_count("mutations", sum(len(part.mutations) for part in command.parts), limits.APPEND_MUTATIONS)
    _check_targets([part.target for part in command.parts], namespace)
    return _transact(command, namespace=namespace)


def decode_transaction(transact: log_pb2.Transact, time_unix_ms: int) -> Transact:
    """Decode a transaction."""
    parts = [_decode_part(part, target=Target(transact.namespace, part.agent, part.branch)) for part in transact.parts]
    return _decode_transact(transact, time_unix_ms=time_unix_ms, parts=tuple(parts))


def _check_targets(targets: Sequence[Target], namespace: str) -> None:
    for target in targets:
        check_target(target)
        if target.namespace != namespace:
            raise Invalid(
                f"{target.namespace!r} and {namespace!r} are different namespaces", metadata={"field": "namespace"}
            )
    if len(set(targets)) < len(targets):
        raise Invalid("the same log is named twice", metadata={"field": "agent"})


def _check_contexts(contexts: Sequence[ContextCursor]) -> None:
    check_count("contexts", len(contexts), limits.TEAM_CONTEXTS)
    for context in contexts:
        check_name("context", context.name)
        check_bytes("cursor", context.cursor, limits.CURSOR_BYTES)
    if len({context.name for context in contexts}) < len(contexts):
        raise Invalid("the same context is named twice", metadata={"field": "contexts"})


def _fingerprint(message: log_pb2.Command) -> bytes:
    return hashlib.sha256(message.SerializeToString(deterministic=True)).digest()[:_FINGERPRINT_BYTES]


_encode_part: Final = Fields()(
    Part, log_pb2.TransactedPart, agent="target.agent", branch="target.branch", mutations=attrgetter("raw")
)
_decode_part: Final = Fields()(
    log_pb2.TransactedPart, Part, given=("target",), mutations=decode_mutation, omit=("agent", "branch")
)
_transact: Final = Fields()(
    Transact,
    log_pb2.Transact,
    given=("namespace",),
    parts=_encode_part,
    idempotency=encode_idempotency,
    omit=("time_unix_ms",),
)
_decode_transact: Final = Fields()(
    log_pb2.Transact, Transact, given=("time_unix_ms", "parts"), idempotency=decode_idempotency, omit=("namespace",)
)
