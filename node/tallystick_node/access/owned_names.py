"""The reserved names under which clients keep the questions and pauses of an agent, their owner.

    tallystick.questions/DIGEST/ID              the log of a question; DIGEST is that of the agent's name
    tallystick.pauses/DIGEST/asked or granted   the leases of a pause; DIGEST is that of the agent and its branch

The rights to them are those to their owner. A pattern such as `t*` that matches such a name grants nothing.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from tallystick._model.digests import DIGEST_CHARS, digest_of
from tallystick._model.names import PAUSES, QUESTIONS
from tallystick._model.question_names import questions_prefix
from tallystick_node.access.permissions import Scope
from tallystick_node.core.types import MAIN

OWNED: Final = (PAUSES, QUESTIONS)
"""Prefixes of the names that have an owner, sorted."""

_SCOPES_IN_MEMORY: Final = 1024


def pauses_prefix(agent: str, branch: str) -> str:
    """Return the name prefix of the leases that pause a log."""
    return f"{PAUSES}{digest_of([agent, branch or MAIN])}/"


def owned_prefix(name: str) -> str:
    """Return the start of a reserved name, up to the slash after its digest."""
    return name[: len(QUESTIONS if name.startswith(QUESTIONS) else PAUSES) + DIGEST_CHARS + 1]


@lru_cache(_SCOPES_IN_MEMORY)
def prefixes_of_names(agents: Scope) -> frozenset[str]:
    """Return the prefixes of the questions and of the pauses of `main`, for the agents that a scope names in full."""
    return frozenset(prefix for name in agents.names for prefix in (questions_prefix(name), pauses_prefix(name, MAIN)))
