"""Check and encode the commands with receipts: deletions of several agents and of checkpoints, copies, erasures."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import Final, TypeVar

from tallystick._model.fields import Fields
from tallystick.errors import Invalid
from tallystick.log.v1 import log_pb2
from tallystick_node.core import limits
from tallystick_node.core.agent_deletions import DeleteAgents, NamedDeletion
from tallystick_node.core.checkpoint_deletions import DeleteCheckpoints
from tallystick_node.core.checks import check_bytes, check_count, check_idempotency, check_name, check_target
from tallystick_node.core.copies import CopyAgent
from tallystick_node.core.erasures import EraseAgent
from tallystick_node.core.state_machine import ReceiptCommand
from tallystick_node.core.transactions import Transact
from tallystick_node.core.types import Idempotency
from tallystick_node.encoding.bodies import decode_idempotency, encode_fields, encode_idempotency
from tallystick_node.encoding.teams import as_asked, by_name, decode_transaction, encode_transaction

CommandT = TypeVar("CommandT", DeleteAgents, DeleteCheckpoints, CopyAgent)

_FINGERPRINT_BYTES: Final = 16


def with_key(command: CommandT, key: str) -> CommandT:
    """Return the command with its idempotency key, if that is not empty.

    Raises:
        Invalid: as `encode_receipt_command`.
    """
    if not key:
        return command
    request = encode_receipt_command(_as_asked(command)).SerializeToString(deterministic=True)
    return replace(command, idempotency=Idempotency(key, hashlib.sha256(request).digest()[:_FINGERPRINT_BYTES]))


def _as_asked(command: ReceiptCommand) -> ReceiptCommand:
    """Return a command without what may differ between attempts: time, actor, epochs and the order of its parts."""
    if isinstance(command, DeleteCheckpoints):
        return replace(command, time_unix_ms=0, actor="", epoch=0)
    if isinstance(command, CopyAgent):
        return replace(command, time_unix_ms=0, actor="")
    transaction = command.transaction
    return replace(
        command,
        time_unix_ms=0,
        actor="",
        agents=tuple(sorted([each._replace(epoch=0) for each in command.agents], key=lambda each: each.agent)),
        prefixes=tuple(sorted(command.prefixes)),
        transaction=Transact(0, by_name(as_asked(transaction.parts))) if transaction is not None else None,
    )


def encode_receipt_command(command: ReceiptCommand) -> log_pb2.Command:
    """Encode a command.

    Raises:
        Invalid: a name or a number breaks a rule, or an agent is both appended to and deleted.
    """
    check_bytes("actor", command.actor.encode(), limits.ACTOR_BYTES)
    check_idempotency(command.idempotency)
    if isinstance(command, DeleteAgents):
        _check_deletions(command)
        transaction = command.transaction
        encoded = encode_transaction(transaction, command.namespace) if transaction is not None else None
        return log_pb2.Command(time_unix_ms=command.time_unix_ms, delete_agents=_encode(command, transaction=encoded))
    check_target(command.target)
    if isinstance(command, CopyAgent):
        check_name("name", command.name)
    else:
        check_count("names", len(command.names), limits.DELETED_CHECKPOINTS)
        for name in command.names:
            check_name("name", name)
    return encode_fields(command)


def encode_erasure(command: EraseAgent) -> log_pb2.Command:
    """Encode an erasure.

    Raises:
        Invalid: a name or the key breaks a rule.
    """
    check_target(command.target)
    check_bytes("actor", command.actor.encode(), limits.ACTOR_BYTES)
    check_idempotency(command.idempotency)
    check_name("questions", command.questions)
    return encode_fields(command)


def decode_agent_deletions(message: log_pb2.Command) -> DeleteAgents:
    """Decode the deletion of several agents."""
    body, time_unix_ms = message.delete_agents, message.time_unix_ms
    transaction = decode_transaction(body.transaction, time_unix_ms) if body.HasField("transaction") else None
    return _decode(body, time_unix_ms=time_unix_ms, transaction=transaction)


def _check_deletions(command: DeleteAgents) -> None:
    check_name("namespace", command.namespace)
    check_count("agents", len(command.agents), limits.DELETED_AGENTS)
    check_count("prefixes", len(command.prefixes), limits.DELETED_PREFIXES)
    named = {each.agent for each in command.agents}
    if len(named) < len(command.agents):
        raise Invalid("the same agent is deleted twice", metadata={"field": "agent"})
    for each in command.agents:
        check_name("agent", each.agent)
    for prefix in command.prefixes:
        if prefix or not command.is_batch:
            check_name("prefix", prefix)
    if command.after:
        check_name("after", command.after)
    for part in command.transaction.parts if command.transaction is not None else ():
        agent = part.target.agent
        if part.mutations and (agent in named or agent.startswith(command.prefixes)):
            raise Invalid(
                f"the transaction both appends to agent {agent!r} and deletes it",
                metadata={"field": "agent", "agent": agent},
            )


_encode: Final = Fields()(
    DeleteAgents,
    log_pb2.DeleteAgents,
    given=("transaction",),
    agents=Fields()(NamedDeletion, log_pb2.DeletedAgent),
    idempotency=encode_idempotency,
    omit=("time_unix_ms",),
)
_decode: Final = Fields()(
    log_pb2.DeleteAgents,
    DeleteAgents,
    given=("time_unix_ms", "transaction"),
    agents=Fields()(log_pb2.DeletedAgent, NamedDeletion),
    idempotency=decode_idempotency,
)
