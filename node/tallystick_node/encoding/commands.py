"""Encode commands as bytes of the replicated log (format log/v1), and decode them.

Encoding checks everything that does not depend on a state; decoding does not check it again.

The fingerprint of a request covers what the client asked for, not the attempt. Left out are the time, idempotency key,
actor, lease epoch, validation, observations and the checkpoint of an append. So a new owner of a lease that repeats a
request with the previous owner's key gets the first result.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from typing import Any, Final, cast

from google.protobuf.message import DecodeError

from tallystick.log.v1 import log_pb2
from tallystick.v1 import common_pb2
from tallystick_node.core import limits
from tallystick_node.core.access import Checked, SetAccess
from tallystick_node.core.agent_deletions import DeleteAgents
from tallystick_node.core.branches import DeleteBranch, Fork, ForkTeam
from tallystick_node.core.checkpoint_deletions import DeleteCheckpoints
from tallystick_node.core.checks import (
    check_bytes,
    check_idempotency,
    check_metadata,
    check_name,
    check_number,
    check_target,
)
from tallystick_node.core.copies import CopyAgent
from tallystick_node.core.erasures import EraseAgent
from tallystick_node.core.leases import AcquireLease, ExpireLease, ReleaseLease, RenewLease
from tallystick_node.core.logs import Append, Checkpoint, DeleteAgent
from tallystick_node.core.payloads import CollectPayloads, PutChunks, PutPayload
from tallystick_node.core.retention import CompactLog, PinCheckpoint, SetRetention
from tallystick_node.core.schemas import RegisterSchema
from tallystick_node.core.state_machine import AgentCommand, Command, Unchecked
from tallystick_node.core.steps import BeginStep, BeginTurn, EndStep, EndTurn, StepCommand
from tallystick_node.core.teams import DeleteTeamCheckpoint, TakeTeamCheckpoint
from tallystick_node.core.transactions import Transact
from tallystick_node.core.types import Idempotency, Target
from tallystick_node.encoding.access import access_field, encode_access_command
from tallystick_node.encoding.bodies import decode_checkpoint, decode_fields, encode_fields
from tallystick_node.encoding.branches import decode_fork, encode_branch_command
from tallystick_node.encoding.causality import admit_observed, without_observed_logs
from tallystick_node.encoding.contexts import encode_context_command
from tallystick_node.encoding.errors import Malformed
from tallystick_node.encoding.leases import encode_lease_command
from tallystick_node.encoding.mutations import decode_mutations
from tallystick_node.encoding.payloads import encode_payload_command
from tallystick_node.encoding.receipts import decode_agent_deletions, encode_erasure, encode_receipt_command
from tallystick_node.encoding.retention import encode_retention_command
from tallystick_node.encoding.schemas import encode_schema_command
from tallystick_node.encoding.steps import encode_step_command
from tallystick_node.encoding.teams import decode_transaction, encode_team_command

_FINGERPRINT_BYTES: Final = 16

_BATCH_OVERHEAD_BYTES: Final = 16
"""Upper limit of the bytes that a batch adds for each command, its own framing included."""


def fingerprint(command: AgentCommand | StepCommand) -> bytes:
    """Return 16 bytes that identify a request, independent of its time, key and actor."""
    request = without_observed_logs(command)
    if isinstance(request, Append):
        return _hash(_append_request(request))
    message = _encode_keyed(request)
    _body(message).ClearField("idempotency")
    return _fingerprint(message)


def encode_request(command: AgentCommand | StepCommand, key: str) -> bytes:
    """Encode a client's request, with its idempotency key if that is not empty.

    Raises:
        Invalid: a name, a length or a JSON text breaks a rule.
    """
    if key and isinstance(command, Append):
        return _serialized(_append_with_key(command, key))
    message = _checked(command)
    if key:
        request = without_observed_logs(command)
        known = Idempotency(key, _fingerprint(message if request is command else _encode_keyed(request)))
        check_idempotency(known)
        body = _body(message)
        body.actor, body.epoch = command.actor, command.epoch
        if isinstance(command, EndStep):
            _encode_validation(body, command)
        if isinstance(command, BeginStep):
            body.has_named_effect = command.has_named_effect
        body.idempotency.key, body.idempotency.fingerprint = known.key, known.fingerprint
        message.time_unix_ms = command.time_unix_ms
    return _serialized(message)


def _append_with_key(command: Append, key: str) -> log_pb2.Command:
    """Check and encode an append. Hot path: the fingerprint is taken before the fields of the attempt are added."""
    _check_writer(command)
    message = _append_request(command)
    request = cast("Append", without_observed_logs(command))
    known = Idempotency(key, _hash(message if request is command else _append_request(request)))
    _add_attempt(message, command, known)
    check_idempotency(known)
    return message


def encode_command(command: Command) -> bytes:
    """Encode a command. Its mutations were checked by `admit_mutations`, the rest is checked here.

    Raises:
        Invalid: a name, a length or a JSON text breaks a rule.
    """
    if isinstance(command, RegisterSchema):
        return _serialized(encode_schema_command(command))
    if isinstance(command, (AcquireLease, RenewLease, ReleaseLease, ExpireLease)):
        return _serialized(encode_lease_command(command))
    if isinstance(command, (Append, Checkpoint, DeleteAgent, BeginStep, EndStep, BeginTurn, EndTurn)):
        return _serialized(_checked(command))
    if isinstance(command, (Fork, ForkTeam, DeleteBranch)):
        return _serialized(encode_branch_command(command))
    if isinstance(command, (Transact, TakeTeamCheckpoint, DeleteTeamCheckpoint)):
        return _serialized(encode_team_command(command))
    if isinstance(command, (PutChunks, PutPayload, CollectPayloads)):
        return _serialized(encode_payload_command(command))
    if isinstance(command, (SetRetention, CompactLog, PinCheckpoint)):
        return _serialized(encode_retention_command(command))
    if isinstance(command, (DeleteAgents, DeleteCheckpoints, CopyAgent)):
        return _serialized(encode_receipt_command(command))
    if isinstance(command, EraseAgent):
        return _serialized(encode_erasure(command))
    if isinstance(command, SetAccess):
        return _serialized(encode_access_command(command))
    if isinstance(command, Checked):
        return encode_command(command.command) + access_field(command.access)
    return _serialized(encode_context_command(command))


def _checked(command: AgentCommand | StepCommand) -> log_pb2.Command:
    if isinstance(command, (BeginStep, EndStep, BeginTurn, EndTurn)):
        return encode_step_command(command)
    _check_writer(command)
    check_idempotency(command.idempotency)
    if isinstance(command, Checkpoint):
        check_name("name", command.name)
        check_number("step", command.step, limits.STEP_MAX)
        check_metadata("metadata", command.metadata, dict)
        check_metadata("pending_calls", command.pending_calls, list)
        if command.observed:
            admit_observed(common_pb2.Observed.FromString(command.observed))
    return _encode_keyed(command)


def _check_writer(command: AgentCommand) -> None:
    check_target(command.target)
    check_bytes("actor", command.actor.encode(), limits.ACTOR_BYTES)


def _serialized(message: log_pb2.Command) -> bytes:
    data = message.SerializeToString(deterministic=True)
    check_bytes("command", data, limits.COMMAND_BYTES)
    return data


def _fingerprint(message: log_pb2.Command) -> bytes:
    """Return the fingerprint of a message without a key, and clear the fields that it does not cover."""
    message.time_unix_ms = 0
    body = _body(message)
    body.actor, body.epoch = "", 0
    if isinstance(body, log_pb2.EndStep):
        body.ClearField("schemas")
        body.ClearField("head")
    if isinstance(body, log_pb2.BeginStep):
        body.ClearField("has_named_effect")  # a retry may come after the upgrade of the cluster
    return _hash(message)


def _hash(message: log_pb2.Command) -> bytes:
    return hashlib.sha256(message.SerializeToString(deterministic=True)).digest()[:_FINGERPRINT_BYTES]


def _body(message: log_pb2.Command) -> Any:
    return getattr(message, message.WhichOneof("body") or "")


def batch_commands(commands: Iterable[bytes]) -> Iterator[bytes]:
    """Combine encoded commands into batches, in order.

    No batch is larger than a command may be. A batch of one is that command, unchanged.
    """
    batch: list[bytes] = []
    size_bytes = 0
    for command in commands:
        if batch and size_bytes + len(command) + _BATCH_OVERHEAD_BYTES > limits.COMMAND_BYTES:
            yield _encode_batch(batch)
            batch, size_bytes = [], 0
        batch.append(command)
        size_bytes += len(command) + _BATCH_OVERHEAD_BYTES
    if batch:
        yield _encode_batch(batch)


def _encode_batch(commands: list[bytes]) -> bytes:
    if len(commands) == 1:
        return commands[0]
    message = log_pb2.Command()
    add = message.batch.commands.add
    for command in commands:
        add().MergeFromString(command)
    return message.SerializeToString(deterministic=True)


def decode_commands(data: bytes) -> list[Command]:
    """Decode the commands of a batch, or a single one.

    Raises:
        Malformed: the bytes are not a command.
        UnsupportedFormat: this version does not know the command.
    """
    message = _parse(data)
    commands = message.batch.commands if message.HasField("batch") else (message,)
    if message.HasField("access"):
        access = message.access
        return [Checked(_decode(command), access) for command in commands]
    return [_decode(command) for command in commands]


def _parse(data: bytes) -> log_pb2.Command:
    try:
        return log_pb2.Command.FromString(data)
    except DecodeError as error:
        raise Malformed(f"a command: {error}") from error


def _decode(message: log_pb2.Command) -> Unchecked:
    match message.WhichOneof("body"):
        case "append":
            return _decode_append(message.time_unix_ms, message.append)
        case "fork":
            return decode_fork(message)
        case "transact":
            return decode_transaction(message.transact, message.time_unix_ms)
        case "delete_agents":
            return decode_agent_deletions(message)
        case _:
            return decode_fields(message)


def _encode_keyed(command: AgentCommand | StepCommand) -> log_pb2.Command:
    if isinstance(command, Append):
        return _encode_append(command)
    return encode_fields(command)


def _encode_append(command: Append) -> log_pb2.Command:
    message = _append_request(command)
    _add_attempt(message, command, command.idempotency)
    return message


def _append_request(command: Append) -> log_pb2.Command:
    """Encode the fields that a fingerprint covers. Messages are filled in place, since constructors would copy them."""
    message = log_pb2.Command()
    body = message.append
    target = body.target
    target.namespace, target.agent, target.branch = command.target
    body.mutations.extend([mutation.raw for mutation in command.mutations])
    if command.expected_seq is not None:
        body.expected_seq = command.expected_seq
    return message


def _add_attempt(message: log_pb2.Command, command: Append, known: Idempotency | None) -> None:
    """Add the fields that may differ between the attempts of a request."""
    message.time_unix_ms = command.time_unix_ms
    body = message.append
    body.epoch, body.actor = command.epoch, command.actor
    if known is not None:
        idempotency = body.idempotency
        idempotency.key, idempotency.fingerprint = known
    _encode_validation(body, command)
    if command.checkpoint is not None:  # a retry may append first, and take the checkpoint by a command of its own
        body.checkpoint.CopyFrom(_checked(command.checkpoint).checkpoint)


def _encode_validation(message: log_pb2.Append | log_pb2.EndStep, command: Append | EndStep) -> None:
    if command.schemas:
        message.schemas = command.schemas
    if command.head is not None:
        message.head = command.head


def _decode_append(time_unix_ms: int, message: log_pb2.Append) -> Append:
    """Decode an append. Hot path: without keyword arguments and helper functions it takes half as long."""
    target, known = message.target, message.idempotency
    return Append(
        time_unix_ms,
        Target(target.namespace, target.agent, target.branch),
        decode_mutations(message.mutations[:]),
        Idempotency(known.key, known.fingerprint) if message.HasField("idempotency") else None,
        message.expected_seq if message.HasField("expected_seq") else None,
        message.epoch,
        message.actor,
        message.schemas,
        message.head if message.HasField("head") else None,
        decode_checkpoint(message.checkpoint, time_unix_ms) if message.HasField("checkpoint") else None,
    )
