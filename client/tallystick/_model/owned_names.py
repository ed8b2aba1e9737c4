"""Names that have only a digest of the agent they belong to. Requests name that agent too, for the access rules."""

from __future__ import annotations

from tallystick._model.digests import digest_of
from tallystick._model.json import check_text
from tallystick._model.names import MAIN, PAUSES, QUESTIONS
from tallystick._model.question_names import questions_prefix
from tallystick.v1 import common_pb2


class OwnedName(str):
    """The name of a question's log, or the prefix of such names, with the agent that asks."""

    __slots__ = ("owner",)

    owner: str


def owned(name: str, owner: str) -> OwnedName:
    """Return a name with its owner."""
    made = OwnedName(name)
    made.owner = owner
    return made


def owner_of(name: str) -> common_pb2.Owner | None:
    """Return the owner for a request with this name, or None."""
    return common_pb2.Owner(agent=name.owner) if isinstance(name, OwnedName) else None


def prefix_of_pauses(agent: str, branch: str) -> str:
    """Return the name prefix of the leases by which the pauses of a log signal."""
    return f"{PAUSES}{digest_of([agent, branch or MAIN])}/"


def pause_request(agent: str, branch: str) -> str:
    """Return the name of the lease that is held while a pause of a log is asked for."""
    return f"{prefix_of_pauses(agent, branch)}asked"


def prefix_of_questions(agent: str | None) -> str:
    """Return the name prefix of the agents that hold the questions of an agent, or of all agents."""
    check_text(agent=agent)
    return QUESTIONS if agent is None else owned(questions_prefix(agent), agent)
