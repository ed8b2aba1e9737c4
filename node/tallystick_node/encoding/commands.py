"""Encode commands as bytes of the replicated log (format log/v1), and decode them.

A command is converted to the message of its name, field by field. `_OWN_FORMATS` has those whose message has another
structure. Encoding checks everything that does not depend on a state; decoding does not check it again.

The fingerprint of a request covers what the client asked for, not the attempt. Left out are the time, idempotency key,
actor, lease epoch, validation, observations and the checkpoint of an append. So a new owner of a lease that repeats a
request with the previous owner's key gets the first result.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from operator import attrgetter
from types import MappingProxyType
from typing import Any, Final, NamedTuple, cast

from google.protobuf.message import DecodeError, Message
from msgspec.structs import replace

from tallystick._generated import log_pb2
from tallystick._model.fields import Fields, Rule
from tallystick.v1 import common_pb2
from tallystick_node.core import limits
from tallystick_node.core.access import Checked
from tallystick_node.core.agent_deletions import DeleteAgents, NamedDeletion
from tallystick_node.core.branches import Fork, ForkTeam
from tallystick_node.core.checks import check_bytes, check_idempotency
from tallystick_node.core.logs import AgentCommand, Append, Checkpoint, DeleteAgent
from tallystick_node.core.retention import RetentionPolicy, SetRetention
from tallystick_node.core.schemas import Compatibility, RegisterSchema, Subject, SubjectKind
from tallystick_node.core.state_machine import COMMANDS, Command, Unchecked
from tallystick_node.core.steps import BeginStep, BeginTurn, EndStep, EndTurn, StepCommand, StoreStep
from tallystick_node.core.teams import ContextCursor, TakeTeamCheckpoint
from tallystick_node.core.transactions import Part, Transact
from tallystick_node.core.types import Idempotency, Mutation, OperationKind, Target
from tallystick_node.core.workflows.inbox import TakeMessage
from tallystick_node.core.workflows.output import AddOutput
from tallystick_node.core.workflows.records import OutputEvent, OutputKind, RunStatus
from tallystick_node.core.workflows.runs import EndRun, IfBusy, StartRun
from tallystick_node.encoding.errors import Malformed, UnsupportedFormat
from tallystick_node.encoding.mutations import (
    admit_observed,
    admit_payloads,
    decode_mutation,
    decode_mutations,
    mutation_as_asked,
    without_observed,
)
from tallystick_node.versions import Since

FINGERPRINT_BYTES: Final = 16

_BATCH_OVERHEAD_BYTES: Final = 16
"""Upper limit of the bytes that a batch adds for each command, its own framing included."""


def encode_command(command: Command) -> bytes:
    """Encode a command. Its mutations were checked by `admit_mutations`, the rest is checked here.

    Raises:
        Invalid: a name, a length or a JSON text breaks a rule.
    """
    if isinstance(command, Checked):
        return encode_command(command.command) + access_field(command.access)
    return _serialized(checked_message(command))


def encode_request(command: AgentCommand | StepCommand, key: str) -> bytes:
    """Encode a client's request, with its idempotency key if that is not empty.

    Raises:
        Invalid: a name, a length or a JSON text breaks a rule.
    """
    if key and isinstance(command, Append):
        return _serialized(_append_with_key(command, key))
    message = checked_message(command)
    if key:
        request = without_observed_logs(command)
        known = Idempotency(key, _fingerprint(message if request is command else _message(request)))
        check_idempotency(known)
        body = _body(message)
        body.actor, body.epoch = command.actor, command.epoch
        if isinstance(command, EndStep):
            _encode_validation(body, command)
            body.is_note = command.is_note
        if isinstance(command, BeginStep):
            body.has_named_effect = command.has_named_effect
        body.idempotency.key, body.idempotency.fingerprint = known.key, known.fingerprint
        message.time_unix_ms = command.time_unix_ms
    return _serialized(message)


def required_version(command: Command) -> Since:
    """Return the peer version that every member must read before a command may be proposed."""
    if isinstance(command, Checked):
        command = command.command
    _, since, newer_fields = COMMANDS[type(command)]
    if any(operation.kind is OperationKind.TRIM for each in _mutations_of(command) for operation in each.operations):
        since = max(since, Since.TRIMMED_LISTS)
    return max([since, *[version for name, version in newer_fields.items() if getattr(command, name)]])


def _mutations_of(command: Unchecked) -> Sequence[Mutation]:
    """Return the mutations of a command that can have a client's operations."""
    if isinstance(command, DeleteAgents) and command.transaction:
        command = command.transaction
    if isinstance(command, Transact):
        return [mutation for part in command.parts for mutation in part.mutations]
    if isinstance(command, EndStep | StoreStep):
        return [command.mutation]
    return command.mutations if isinstance(command, Append) else ()


@lru_cache(maxsize=1)
def access_field(position: int) -> bytes:
    """Return the bytes that set the field `access` when they are appended to an encoded command or batch."""
    return log_pb2.Command(access=position).SerializeToString()


def batch_commands(commands: Iterable[bytes]) -> Iterator[bytes]:
    """Combine encoded commands into batches, in order.

    No batch is larger than a command may be. A batch of one is that command, unchanged.
    """
    rest = list(commands)
    while rest:
        batch, count = first_batch(rest)
        del rest[:count]
        yield batch


def first_batch(commands: Sequence[bytes]) -> tuple[bytes, int]:
    """Return the first of `batch_commands`, and the number of its commands. There must be a command."""
    count = size_bytes = 0
    for command in commands:
        size_bytes += len(command) + _BATCH_OVERHEAD_BYTES
        if count and size_bytes > limits.COMMAND_BYTES:
            break
        count += 1
    return _encode_batch(commands[:count]), count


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


def fingerprint(command: AgentCommand | StepCommand) -> bytes:
    """Return 16 bytes that identify a request, independent of its time, key and actor."""
    request = without_observed_logs(command)
    if isinstance(request, Append):
        return hash_message(_append_request(request))
    message = _message(request)
    _body(message).ClearField("idempotency")
    return _fingerprint(message)


def without_observed_logs(command: AgentCommand | StepCommand) -> AgentCommand | StepCommand:
    """Return the command without observations and places of mutations; the same object if it has none."""
    match command:
        case Append():
            if len(command.mutations) == 1 and command.mutations[0].observed is None:
                return command
            return replace(command, mutations=without_observed(command.mutations))
        case Checkpoint():
            return replace(command, observed=b"") if command.observed else command
        case DeleteAgent():
            return command
        case BeginStep() | EndStep() | BeginTurn() | EndTurn():
            if command.mutation.observed is None:
                return command
            return replace(command, mutation=mutation_as_asked(command.mutation))


def checked_message(command: Unchecked) -> log_pb2.Command:
    """Check a command and return its message. Raises as `encode_command`, but has no limit for the whole."""
    command.check()
    if isinstance(command, Checkpoint) and command.observed:  # a message, which the core cannot parse
        admit_observed(common_pb2.Observed.FromString(command.observed))
    return _message(command)


def hash_message(message: log_pb2.Command) -> bytes:
    """Return the fingerprint of a message that has only what the client asked for."""
    return hashlib.sha256(message.SerializeToString(deterministic=True)).digest()[:FINGERPRINT_BYTES]


def _message(command: Unchecked) -> log_pb2.Command:
    if isinstance(command, Append):
        message = _append_request(command)
        _add_attempt(message, command, command.idempotency)
        return message
    message = log_pb2.Command(time_unix_ms=command.time_unix_ms)
    field, encode, _ = _FORMATS[type(command)]
    getattr(message, field).CopyFrom(encode(command))
    return message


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
        body.ClearField("is_note")  # a retry may come after the upgrade of the cluster
    if isinstance(body, log_pb2.BeginStep):
        body.ClearField("has_named_effect")  # a retry may come after the upgrade of the cluster
    return hash_message(message)


def _body(message: log_pb2.Command) -> Any:
    return getattr(message, message.WhichOneof("body") or "")


def _encode_batch(commands: Sequence[bytes]) -> bytes:
    if len(commands) == 1:
        return commands[0]
    message = log_pb2.Command()
    add = message.batch.commands.add
    for command in commands:
        add().MergeFromString(command)
    return message.SerializeToString(deterministic=True)


def _parse(data: bytes) -> log_pb2.Command:
    try:
        return log_pb2.Command.FromString(data)
    except DecodeError as error:
        raise Malformed(f"a command: {error}") from error


def _decode(message: log_pb2.Command) -> Unchecked:
    field = message.WhichOneof("body") or ""
    if field == "append":
        return _decode_append(message.time_unix_ms, message.append)
    if field not in _DECODERS:
        raise UnsupportedFormat("unknown command; upgrade this node")
    command: Unchecked = _DECODERS[field](getattr(message, field), time_unix_ms=message.time_unix_ms)
    return command


def _append_with_key(command: Append, key: str) -> log_pb2.Command:
    """Check and encode an append. Hot path: the fingerprint is taken before the fields of the attempt are added."""
    command.check()
    message = _append_request(command)
    request = cast("Append", without_observed_logs(command))
    known = Idempotency(key, hash_message(message if request is command else _append_request(request)))
    _add_attempt(message, command, known)
    check_idempotency(known)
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
    if command.expected_hash:
        body.expected_hash = command.expected_hash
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
    if command.for_run:
        body.for_run = command.for_run
    if command.keeps_key:
        body.keeps_key = True
    if command.checkpoint is not None:  # a retry may append first, and take the checkpoint by a command of its own
        body.checkpoint.CopyFrom(checked_message(command.checkpoint).checkpoint)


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
        _decode_checkpoint(message.checkpoint, time_unix_ms=time_unix_ms) if message.HasField("checkpoint") else None,
        message.expected_hash,
        message.for_run,
        message.keeps_key,
    )


class _Format(NamedTuple):
    """The field of `log_pb2.Command` that has a command, and the conversions to its message and back."""

    field: str
    encode: Callable[[Any], Message]
    decode: Callable[..., Any]


def _by_names(
    command: type[Unchecked],
    *,
    encode: Mapping[str, Rule] = MappingProxyType({}),
    decode: Mapping[str, Rule] = MappingProxyType({}),
    omit: Collection[str] = (),
) -> _Format:
    """Return the format of a command, with rules for each direction. `omit` has fields that decoding does not read."""
    message = getattr(log_pb2, command.__name__)
    return _Format(
        _FIELDS[command.__name__],
        _encoder(command, message, omit=("time_unix_ms",), **encode),  # type: ignore[arg-type]
        _decoder(message, command, given=("time_unix_ms",), omit=omit, **decode),
    )


def _encode_fork(command: Fork | ForkTeam) -> log_pb2.Fork:
    key = _encode_key(command.idempotency) if command.idempotency is not None else None
    message = log_pb2.Fork(branch=command.branch, actor=command.actor, idempotency=key)
    if isinstance(command, Fork):
        message.log.CopyFrom(log_pb2.ForkedLog(target=_encode_target(command.source), at_seq=command.at_seq))
    else:
        team = message.team
        team.namespace, team.prefix, team.branch = command.namespace, command.prefix, command.source_branch
        team.position, team.from_checkpoint = command.position, command.from_checkpoint
    return message


def _decode_fork(fork: log_pb2.Fork, time_unix_ms: int) -> Fork | ForkTeam:
    key = _decode_key(fork.idempotency) if fork.HasField("idempotency") else None
    match fork.WhichOneof("source"):
        case "log":
            at_seq = fork.log.at_seq if fork.log.HasField("at_seq") else None
            return Fork(time_unix_ms, _decode_target(fork.log.target), fork.branch, at_seq, key, fork.actor)
        case "team":
            team = fork.team
            return ForkTeam(
                time_unix_ms,
                team.namespace,
                team.prefix,
                fork.branch,
                team.position,
                team.branch,
                key,
                fork.actor,
                team.from_checkpoint,
            )
        case _:
            raise UnsupportedFormat("unknown command to fork; upgrade this node")


def _encode_transaction(command: Transact, namespace: str | None = None) -> log_pb2.Transact:
    return _transact_message(command, namespace=namespace or command.parts[0].target.namespace)


def _decode_transaction(transact: log_pb2.Transact, time_unix_ms: int) -> Transact:
    parts = [_decode_part(part, target=Target(transact.namespace, part.agent, part.branch)) for part in transact.parts]
    return _transact_command(transact, time_unix_ms=time_unix_ms, parts=tuple(parts))


def _encode_deletions(command: DeleteAgents) -> log_pb2.DeleteAgents:
    transaction = command.transaction
    encoded = _encode_transaction(transaction, command.namespace) if transaction is not None else None
    return _deletions_message(command, transaction=encoded)


def _decode_deletions(message: log_pb2.DeleteAgents, time_unix_ms: int) -> DeleteAgents:
    transaction = _decode_transaction(message.transaction, time_unix_ms) if message.HasField("transaction") else None
    return _deletions_command(message, time_unix_ms=time_unix_ms, transaction=transaction)


_FIELDS: Final = {
    field.message_type.name: field.name  # type: ignore[union-attr]
    for field in log_pb2.Command.DESCRIPTOR.oneofs[0].fields
}
"""The field of `log_pb2.Command` for each type of message."""

_encode_target: Final = Fields()(Target, log_pb2.Target)
_decode_target: Final = Fields()(log_pb2.Target, Target)
_encode_key: Final = Fields()(Idempotency, log_pb2.Idempotency)
_decode_key: Final = Fields()(log_pb2.Idempotency, Idempotency)
_encoder: Final = Fields(target=_encode_target, idempotency=_encode_key, mutation="mutation.raw")
_decoder: Final = Fields(target=_decode_target, idempotency=_decode_key, mutation=decode_mutation)

_encode_part: Final = Fields()(
    Part, log_pb2.TransactedPart, agent="target.agent", branch="target.branch", mutations=attrgetter("raw")
)

_decode_part: Final = Fields()(
    log_pb2.TransactedPart, Part, given=("target",), mutations=decode_mutation, omit=("agent", "branch")
)

_transact_message: Final = _encoder(
    Transact, log_pb2.Transact, given=("namespace",), parts=_encode_part, omit=("time_unix_ms",)
)
_transact_command: Final = _decoder(log_pb2.Transact, Transact, given=("time_unix_ms", "parts"), omit=("namespace",))
_deletions_message: Final = _encoder(
    DeleteAgents,
    log_pb2.DeleteAgents,
    given=("transaction",),
    agents=Fields()(NamedDeletion, log_pb2.DeletedAgent),
    omit=("time_unix_ms",),
)
_deletions_command: Final = _decoder(
    log_pb2.DeleteAgents,
    DeleteAgents,
    given=("time_unix_ms", "transaction"),
    agents=Fields()(log_pb2.DeletedAgent, NamedDeletion),
)

_OWN_FORMATS: Final[Mapping[type[Unchecked], _Format]] = {
    Checkpoint: _by_names(
        Checkpoint,
        encode={"payloads": ("", lambda made: admit_payloads("metadata", made.metadata, made.pending_calls))},
    ),
    Fork: _Format("fork", _encode_fork, _decode_fork),
    ForkTeam: _Format("fork", _encode_fork, _decode_fork),
    Transact: _Format("transact", _encode_transaction, _decode_transaction),
    DeleteAgents: _Format("delete_agents", _encode_deletions, _decode_deletions),
    SetRetention: _by_names(
        SetRetention,
        encode={name: f"policy.{name}" for name in RetentionPolicy._fields},
        decode={"policy": ("", Fields()(log_pb2.SetRetention, RetentionPolicy, omit=("namespace", "actor")))},
        omit=RetentionPolicy._fields,
    ),
    RegisterSchema: _by_names(
        RegisterSchema,
        encode={"of": ("subject.of", int), "name": "subject.name", "compatibility": int},
        decode={
            "subject": ("", lambda message: Subject(SubjectKind(message.of), message.name)),
            "compatibility": Compatibility,
        },
        omit=("of", "name"),
    ),
    BeginStep: _by_names(BeginStep, encode={"call": attrgetter("raw")}, decode={"call": decode_mutation}),
    StartRun: _by_names(StartRun, decode={"if_busy": IfBusy}),
    EndRun: _by_names(EndRun, decode={"status": RunStatus}),
    AddOutput: _by_names(
        AddOutput,
        encode={"events": Fields()(OutputEvent, log_pb2.OutputEvent)},
        decode={"events": Fields()(log_pb2.OutputEvent, OutputEvent, kind=OutputKind)},
    ),
    TakeMessage: _by_names(
        TakeMessage,
        encode={"begun": "begun.raw", "ended": "ended.raw"},
        decode={"begun": decode_mutation, "ended": decode_mutation},
    ),
    TakeTeamCheckpoint: _by_names(
        TakeTeamCheckpoint,
        encode={
            "members": Fields()(Target, log_pb2.TeamLog, omit=("namespace",)),
            "contexts": Fields()(ContextCursor, log_pb2.SeenContext),
        },
        decode={
            "members": ("", lambda cut: tuple([Target(cut.namespace, log.agent, log.branch) for log in cut.members])),
            "contexts": Fields()(log_pb2.SeenContext, ContextCursor),
        },
    ),
}

_FORMATS: Final = {kind: _OWN_FORMATS.get(kind) or _by_names(kind) for kind in COMMANDS if kind is not Append}
"""The format of each command. An append is converted by hand, for speed."""

_DECODERS: Final = {each.field: each.decode for each in _FORMATS.values()}
_decode_checkpoint: Final = _FORMATS[Checkpoint].decode
