"""Give a client's command its idempotency key, and the fingerprint that detects the reuse of a key.

A fingerprint covers what the client asked for, and nothing that may differ between attempts. Fingerprints are stored,
so they never change. Appends, checkpoints, steps and the deletion of an agent get theirs in `commands.encode_request`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from copy import replace
from typing import Any, Final, cast

from tallystick_node.core.access import SetAccess
from tallystick_node.core.agent_deletions import DeleteAgents
from tallystick_node.core.branches import DeleteBranch, Fork, ForkTeam
from tallystick_node.core.hashing import hash_parts, pack_u64
from tallystick_node.core.state_machine import Unchecked
from tallystick_node.core.teams import TakeTeamCheckpoint
from tallystick_node.core.transactions import Part, Transact
from tallystick_node.core.types import Idempotency
from tallystick_node.encoding.commands import FINGERPRINT_BYTES, checked_message, hash_message
from tallystick_node.encoding.mutations import without_observed

_OF_THE_ATTEMPT: Final = {"time_unix_ms": 0, "actor": "", "epoch": 0}
"""The fields that no fingerprint covers, with the values that stand in for them."""


def with_key[CommandT: Unchecked](command: CommandT, key: str) -> CommandT:
    """Return the command with its idempotency key, if that is not empty.

    Raises:
        Invalid: as `encode_command`.
    """
    asked: Any = command
    if isinstance(command, TakeTeamCheckpoint):  # it has no field for the key, and is known by its name without one
        request = _hash(replace(asked, time_unix_ms=0, fingerprint=b"", actor=""))
        asked = replace(asked, fingerprint=hash_parts(key.encode(), request)[:FINGERPRINT_BYTES])
    elif key:
        asked = replace(asked, idempotency=Idempotency(key, _fingerprint(asked)))
        if isinstance(command, Transact):
            # With the version, it never equals a fingerprint that nodes of version 1 stored.
            asked = replace(asked, fingerprint=_hash(Transact(0, _by_name(_as_asked(command.parts)), version=2)))
    return cast("CommandT", asked)


def with_fork_key(command: Fork, key: str, asked: str) -> Fork:
    """Return the command with its idempotency key, if that is not empty.

    `asked` is the start of the branch as the client gave it. The fingerprint covers this instead of the seq, which may
    be another one in a retry.
    """
    known = Idempotency(key, _hash_words("fork", *command.source, command.branch, asked)) if key else None
    return replace(command, idempotency=known)


def _fingerprint(command: Any) -> bytes:
    """Return the hash of the command's message without the attempt. The commands named here have older formulas."""
    match command:
        case SetAccess():
            return hashlib.sha256(pack_u64(command.expected) + command.document).digest()[:FINGERPRINT_BYTES]
        case ForkTeam():
            names = (command.namespace, command.prefix, command.source_branch, command.branch)
            return _hash_words("team", *names, str(command.position))
        case DeleteBranch():
            return _hash_words("branch", *command.target, str(command.expected_seq))
        case Transact():
            return _hash(Transact(0, _as_asked(command.parts)))
        case DeleteAgents():
            command = _in_order(command)
    return _hash(replace(command, **{name: none for name, none in _OF_THE_ATTEMPT.items() if hasattr(command, name)}))


def _in_order(command: DeleteAgents) -> DeleteAgents:
    """Return the deletion with its agents, prefixes and parts sorted, and without their epochs."""
    transaction = command.transaction
    return replace(
        command,
        agents=tuple(sorted([each._replace(epoch=0) for each in command.agents], key=lambda each: each.agent)),
        prefixes=tuple(sorted(command.prefixes)),
        for_run="",
        spares_once_steps=False,  # A retry may come after the upgrade of the cluster.
        transaction=Transact(0, _by_name(_as_asked(transaction.parts))) if transaction is not None else None,
    )


def _as_asked(parts: Sequence[Part]) -> tuple[Part, ...]:
    """Return the parts without what may differ between the attempts of a request."""
    return tuple([part._replace(epoch=0, head=None, mutations=without_observed(part.mutations)) for part in parts])


def _by_name(parts: Sequence[Part]) -> tuple[Part, ...]:
    """Return the parts sorted by the names of their logs, those with mutations first."""
    return tuple(sorted(parts, key=lambda part: (not part.mutations, part.target)))


def _hash(command: Unchecked) -> bytes:
    return hash_message(checked_message(command))


def _hash_words(*words: str) -> bytes:
    return hash_parts(b"", *[word.encode() for word in words])[:FINGERPRINT_BYTES]
