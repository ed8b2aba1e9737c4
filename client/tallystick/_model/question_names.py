"""Names of the agents that hold questions. They are stored, so they must not change."""

from __future__ import annotations

import hashlib
from typing import Final

import orjson

from tallystick._model.json import check_text
from tallystick._model.listings import QUESTIONS
from tallystick._model.owned_names import owned

_DIGEST_CHARS: Final = 16


def prefix_of_questions(agent: str | None) -> str:
    """Return the name prefix of the agents that hold the questions of an agent, or of all agents."""
    check_text(agent=agent)
    if agent is None:
        return QUESTIONS
    return owned(f"{QUESTIONS}{hashlib.sha256(orjson.dumps(agent)).hexdigest()[:_DIGEST_CHARS]}/", agent)
