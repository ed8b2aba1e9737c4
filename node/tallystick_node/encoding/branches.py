"""Encode and decode commands on branches."""

from __future__ import annotations

from dataclasses import replace
from typing import Final, assert_never

from tallystick.errors import Invalid
from tallystick.log.v1 import log_pb2
from tallystick_node.core import limits
from tallystick_node.core.branches import BranchCommand, DeleteBranch, Fork, ForkTeam
from tallystick_node.core.checks import check_bytes, check_idempotency, check_name, check_target
from tallystick_node.core.hashing import hash_parts
from tallystick_node.core.types import MAIN, Idempotency
from tallystick_node.encoding.bodies import (
    decode_idempotency,
    decode_target,
    encode_fields,
    encode_idempotency,
    encode_target,
)
from tallystick_node.encoding.errors import UnsupportedFormat

_FINGERPRINT_BYTES: Final = 16


def with_fork_key(command: Fork, key: str, asked: str) -> Fork:
    """Return the command with its idempotency key, if that is not empty.

    `asked` is the start of the branch as the client gave it. The fingerprint covers this instead of the seq, which may
    be another one in a retry.
    """
    return replace(command, idempotency=_known(key, "fork", *command.source, command.branch, asked))


def keyed_team(command: ForkTeam, key: str) -> ForkTeam:
    """Return the fork of a team with its idempotency key, if that is not empty."""
    names = (command.namespace, command.prefix, command.source_branch, command.branch)
    return replace(command, idempotency=_known(key, "team", *names, str(command.position)))


def keyed_deletion(command: DeleteBranch, key: str) -> DeleteBranch:
    """Return the deletion of a branch with its idempotency key, if that is not empty."""
    return replace(command, idempotency=_known(key, "branch", *command.target, str(command.expected_seq)))


def encode_branch_command(command: BranchCommand) -> log_pb2.Command:
    """Encode a command on branches.

    Raises:
        Invalid: a name or a length breaks a rule.
    """
    check_bytes("actor", command.actor.encode(), limits.ACTOR_BYTES)
    check_idempotency(command.idempotency)
    message = log_pb2.Command(time_unix_ms=command.time_unix_ms)
    match command:
        case Fork():
            check_target(command.source)
            check_name("branch", command.branch)
            message.fork.CopyFrom(_fork(command))
            message.fork.log.CopyFrom(log_pb2.ForkedLog(target=encode_target(command.source), at_seq=command.at_seq))
        case ForkTeam():
            _check_team(command)
            message.fork.CopyFrom(_fork(command))
            message.fork.team.CopyFrom(_team(command))
        case DeleteBranch():
            check_target(command.target)
            if command.target.branch == MAIN:
                raise Invalid(f"branch {MAIN!r} can only be deleted with its agent", metadata={"field": "branch"})
            return encode_fields(command)
        case _:
            assert_never(command)
    return message


def decode_fork(message: log_pb2.Command) -> Fork | ForkTeam:
    """Decode the fork of a log or a team.

    Raises:
        UnsupportedFormat: this version does not know the command.
    """
    time_unix_ms = message.time_unix_ms
    fork = message.fork
    key = decode_idempotency(fork.idempotency) if fork.HasField("idempotency") else None
    match fork.WhichOneof("source"):
        case "log":
            at_seq = fork.log.at_seq if fork.log.HasField("at_seq") else None
            return Fork(time_unix_ms, decode_target(fork.log.target), fork.branch, at_seq, key, fork.actor)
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


def _check_team(command: ForkTeam) -> None:
    check_name("namespace", command.namespace)
    if command.prefix:
        check_name("prefix", command.prefix)
    check_name("source_branch", command.source_branch)
    check_name("branch", command.branch)


def _known(key: str, *parts: str) -> Idempotency | None:
    if not key:
        return None
    return Idempotency(key, hash_parts(b"", *(part.encode() for part in parts))[:_FINGERPRINT_BYTES])


def _fork(command: Fork | ForkTeam) -> log_pb2.Fork:
    key = encode_idempotency(command.idempotency) if command.idempotency is not None else None
    return log_pb2.Fork(branch=command.branch, actor=command.actor, idempotency=key)


def _team(command: ForkTeam) -> log_pb2.ForkedTeam:
    return log_pb2.ForkedTeam(
        namespace=command.namespace,
        prefix=command.prefix,
        branch=command.source_branch,
        position=command.position,
        from_checkpoint=command.from_checkpoint,
    )
