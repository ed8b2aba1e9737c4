"""Convert commands to messages of the log and back by the names of their fields.

This has all commands but `Append`, which is converted by hand for speed, and those whose message has another structure:
forks, transactions and deletions of several agents. The names of a command, its message and its field in
`log_pb2.Command` correspond.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from tallystick._model.fields import Converter, Fields, Rule
from tallystick.log.v1 import log_pb2
from tallystick_node.core.access import SetAccess
from tallystick_node.core.branches import DeleteBranch
from tallystick_node.core.checkpoint_deletions import DeleteCheckpoints
from tallystick_node.core.contexts import (
    AllocateWriters,
    CreateContext,
    DeleteContext,
    ExtendContextSchema,
    SaveVersion,
    SealContext,
    StartEpoch,
)
from tallystick_node.core.copies import CopyAgent
from tallystick_node.core.erasures import EraseAgent
from tallystick_node.core.leases import AcquireLease, ExpireLease, ReleaseLease, RenewLease
from tallystick_node.core.logs import Checkpoint, DeleteAgent
from tallystick_node.core.payloads import CollectPayloads, PutChunks, PutPayload
from tallystick_node.core.retention import CompactLog, PinCheckpoint, RetentionPolicy, SetRetention
from tallystick_node.core.schemas import Compatibility, RegisterSchema, Subject, SubjectKind
from tallystick_node.core.state_machine import Command, Unchecked
from tallystick_node.core.steps import BeginStep, BeginTurn, EndStep, EndTurn
from tallystick_node.core.teams import ContextCursor, DeleteTeamCheckpoint, TakeTeamCheckpoint
from tallystick_node.core.types import Idempotency, Target
from tallystick_node.encoding.errors import UnsupportedFormat
from tallystick_node.encoding.mutations import admit_payloads, decode_mutation

encode_target: Final = Fields()(Target, log_pb2.Target)
decode_target: Final = Fields()(log_pb2.Target, Target)
encode_idempotency: Final = Fields()(Idempotency, log_pb2.Idempotency)
decode_idempotency: Final = Fields()(log_pb2.Idempotency, Idempotency)

_encode: Final = Fields(target=encode_target, idempotency=encode_idempotency, mutation="mutation.raw")
_decode: Final = Fields(target=decode_target, idempotency=decode_idempotency, mutation=decode_mutation)

_policy: Final = Fields()(log_pb2.SetRetention, RetentionPolicy, omit=("namespace", "actor"))
_encode_cursor: Final = Fields()(ContextCursor, log_pb2.SeenContext)
_decode_cursor: Final = Fields()(log_pb2.SeenContext, ContextCursor)
_team_log: Final = Fields()(Target, log_pb2.TeamLog, omit=("namespace",))


class _Format(NamedTuple):
    field: str
    encode: Converter[Any, Any]
    decode: Converter[Any, Any]


def _format(
    command: type[Command],
    message: type[Message],
    *,
    encode: Mapping[str, Rule] = MappingProxyType({}),
    decode: Mapping[str, Rule] = MappingProxyType({}),
    omit: Collection[str] = (),
) -> _Format:
    """Return the format of a command, with rules for each direction. `omit` has fields that decoding does not read."""
    return _Format(
        _FIELDS[command.__name__],
        _encode(command, message, omit=("time_unix_ms",), **encode),  # type: ignore[arg-type]
        _decode(message, command, given=("time_unix_ms",), omit=omit, **decode),
    )


_FIELDS: Final = {
    field.message_type.name: field.name  # type: ignore[union-attr]
    for field in log_pb2.Command.DESCRIPTOR.oneofs[0].fields
}
"""The field of `log_pb2.Command` for each type of message."""

_FORMATS: Final[Mapping[type[Command], _Format]] = {
    Checkpoint: _format(
        Checkpoint,
        log_pb2.Checkpoint,
        encode={"payloads": ("", lambda made: admit_payloads("metadata", made.metadata, made.pending_calls))},
    ),
    DeleteAgent: _format(DeleteAgent, log_pb2.DeleteAgent),
    DeleteBranch: _format(DeleteBranch, log_pb2.DeleteBranch),
    DeleteCheckpoints: _format(DeleteCheckpoints, log_pb2.DeleteCheckpoints),
    CopyAgent: _format(CopyAgent, log_pb2.CopyAgent),
    EraseAgent: _format(EraseAgent, log_pb2.EraseAgent),
    SetAccess: _format(SetAccess, log_pb2.SetAccess),
    AcquireLease: _format(AcquireLease, log_pb2.AcquireLease),
    RenewLease: _format(RenewLease, log_pb2.RenewLease),
    ReleaseLease: _format(ReleaseLease, log_pb2.ReleaseLease),
    ExpireLease: _format(ExpireLease, log_pb2.ExpireLease),
    BeginStep: _format(BeginStep, log_pb2.BeginStep),
    EndStep: _format(EndStep, log_pb2.EndStep),
    BeginTurn: _format(BeginTurn, log_pb2.BeginTurn),
    EndTurn: _format(EndTurn, log_pb2.EndTurn),
    CreateContext: _format(CreateContext, log_pb2.CreateContext),
    DeleteContext: _format(DeleteContext, log_pb2.DeleteContext),
    AllocateWriters: _format(AllocateWriters, log_pb2.AllocateWriters),
    ExtendContextSchema: _format(ExtendContextSchema, log_pb2.ExtendContextSchema),
    SealContext: _format(SealContext, log_pb2.SealContext),
    StartEpoch: _format(StartEpoch, log_pb2.StartEpoch),
    SaveVersion: _format(SaveVersion, log_pb2.SaveVersion),
    PutChunks: _format(PutChunks, log_pb2.PutChunks),
    PutPayload: _format(PutPayload, log_pb2.PutPayload),
    CollectPayloads: _format(CollectPayloads, log_pb2.CollectPayloads),
    SetRetention: _format(
        SetRetention,
        log_pb2.SetRetention,
        encode={name: f"policy.{name}" for name in RetentionPolicy._fields},
        decode={"policy": ("", _policy)},
        omit=RetentionPolicy._fields,
    ),
    CompactLog: _format(CompactLog, log_pb2.CompactLog),
    PinCheckpoint: _format(PinCheckpoint, log_pb2.PinCheckpoint),
    RegisterSchema: _format(
        RegisterSchema,
        log_pb2.RegisterSchema,
        encode={"of": ("subject.of", int), "name": "subject.name", "compatibility": int},
        decode={
            "subject": ("", lambda message: Subject(SubjectKind(message.of), message.name)),
            "compatibility": Compatibility,
        },
        omit=("of", "name"),
    ),
    TakeTeamCheckpoint: _format(
        TakeTeamCheckpoint,
        log_pb2.TakeTeamCheckpoint,
        encode={"members": _team_log, "contexts": _encode_cursor},
        decode={
            "members": ("", lambda cut: tuple([Target(cut.namespace, log.agent, log.branch) for log in cut.members])),
            "contexts": _decode_cursor,
        },
    ),
    DeleteTeamCheckpoint: _format(DeleteTeamCheckpoint, log_pb2.DeleteTeamCheckpoint),
}
_DECODERS: Final = {each.field: each.decode for each in _FORMATS.values()}


def encode_fields(command: Command) -> log_pb2.Command:
    """Return the message of a command, without checks."""
    message = log_pb2.Command(time_unix_ms=command.time_unix_ms)
    field, encode, _ = _FORMATS[type(command)]
    getattr(message, field).CopyFrom(encode(command))
    return message


def decode_checkpoint(message: log_pb2.Checkpoint, time_unix_ms: int) -> Checkpoint:
    """Return the checkpoint that an append takes."""
    command: Checkpoint = _DECODERS["checkpoint"](message, time_unix_ms=time_unix_ms)
    return command


def decode_fields(message: log_pb2.Command) -> Unchecked:
    """Return the command of a message.

    Raises:
        Malformed: a mutation cannot be decoded.
        UnsupportedFormat: this version does not know the command.
    """
    field = message.WhichOneof("body") or ""
    if field not in _DECODERS:
        raise UnsupportedFormat("unknown command; upgrade this node")
    command: Unchecked = _DECODERS[field](getattr(message, field), time_unix_ms=message.time_unix_ms)
    return command
