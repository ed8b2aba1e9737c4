"""Values that describe team checkpoints and transactions, and their conversion from messages."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final

from tallystick._model import convert
from tallystick._model.cursor import Cursor
from tallystick._model.fields import Fields
from tallystick._model.json import JSON, decode, to_time
from tallystick._model.log import Revision
from tallystick.errors import Corrupt
from tallystick.v1 import team_pb2


@dataclass(frozen=True, slots=True)
class TeamMember:
    """An agent in a team checkpoint.

    Attributes:
        seq: end of its log at the checkpoint.
        hash: hash of the mutation there; empty at seq 0.
        state_digest: SHA-256 of the canonical JSON of its state there.
    """

    agent: str
    branch: str
    seq: int
    hash: bytes
    state_digest: bytes


@dataclass(frozen=True, slots=True)
class TeamCheckpoint:
    """A checkpoint of several agents, which has the ends of their logs at one moment.

    Attributes:
        prefix: name prefix of the agents, each with its branch `branch`; None if they were listed.
        agents: number of agents.
        members: the agents, by name or as listed; empty in a listing of checkpoints.
        contexts: cursors of shared contexts, by name, as given by the creator; empty in a listing of checkpoints.
        hash: SHA-256 of all data of the checkpoint.
    """

    name: str
    prefix: str | None
    branch: str
    agents: int
    members: tuple[TeamMember, ...]
    contexts: Mapping[str, Cursor]
    metadata: dict[str, JSON]
    hash: bytes
    actor: str
    time_unix_ms: int
    revision: Revision

    @property
    def time(self) -> datetime:
        """When the checkpoint was requested, by cluster time; not before the agents' newest mutations."""
        return to_time(self.time_unix_ms)


@dataclass(frozen=True, slots=True)
class TeamState:
    """An agent as it was at a team checkpoint.

    Attributes:
        member: its place in the checkpoint.
        state: its state there; None with `is_gone`.
        head_seq: end of its log now.
        is_gone: the agent was deleted since, and may have been created again.
        state_json: the stored state, as canonical JSON.
    """

    member: TeamMember
    state: JSON
    head_seq: int
    is_gone: bool
    state_json: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class PartAppended:
    """The result of a transaction for one log.

    Attributes:
        first_seq, seq: seqs of its first and last mutation. In the answer to a retry they are 0, and `hash` is empty,
            if the log was deleted meanwhile.
    """

    agent: str
    branch: str
    first_seq: int
    seq: int
    hash: bytes
    time_unix_ms: int
    revision: Revision


@dataclass(frozen=True, slots=True)
class Transacted:
    """The result of a committed transaction: one part for each log that it appended to, in order.

    Attributes:
        revision: that of its last mutation or deletion.
        deleted: names of the agents that it deleted, sorted.
    """

    parts: tuple[PartAppended, ...]
    revision: Revision
    replayed: bool = False
    deleted: tuple[str, ...] = ()


def _cursors(contexts: Iterable[team_pb2.TeamContext]) -> Mapping[str, Cursor]:
    return {each.name: Cursor.of(each.cursor) for each in contexts}


_fields: Final = Fields(agent="agent.agent", branch="agent.branch", revision=convert.revision)

_member: Final = _fields(team_pb2.TeamMember, TeamMember)
team_checkpoint: Final = _fields(
    team_pb2.TeamCheckpointInfo,
    TeamCheckpoint,
    branch="branch",
    members=_member,
    contexts=_cursors,
    metadata=convert.json_object,
    omit=("namespace",),
)
_part: Final = _fields(team_pb2.TransactedPart, PartAppended, given=("agent", "branch"), seq="last_seq")


def team_state(message: team_pb2.TeamState) -> TeamState:
    """Convert the message of an agent's state.

    Raises:
        Corrupt: the state does not match the digest in the checkpoint.
    """
    member = _member(message.member)
    if not message.is_gone and hashlib.sha256(message.state).digest() != member.state_digest:
        raise Corrupt(f"the state of {member.agent!r} at seq {member.seq} does not match the team checkpoint")
    state = None if message.is_gone else decode(message.state)
    return TeamState(member, state, message.head_seq, message.is_gone, message.state)


def transacted(
    request: team_pb2.TransactRequest, answer: team_pb2.TransactResponse, deleted: Iterable[str]
) -> Transacted:
    """Convert the response to a transaction."""
    parts = [
        _part(part, agent=asked.agent.agent, branch=asked.agent.branch)
        for asked, part in zip(request.parts, answer.parts, strict=True)
        if asked.mutations
    ]
    return Transacted(tuple(parts), convert.revision(answer.revision), answer.replayed, tuple(deleted))
