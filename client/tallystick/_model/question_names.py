"""How questions are named and stored. Clients write them, and nodes rely on this to wake runs and to withdraw them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.names import QUESTIONS

ANSWERED_SEQ: Final = 2
"""The log of a question has the question, and then the answer."""

YES_AND_NO: Final = "x-yes-and-no"
"""The keyword in a question's schema that has the answers for which True and False, or `yes` and `no`, stand."""

NEEDS_ID: Final = "x-needs-id"
"""The keyword in the schema of a later hold. A decision must name such a hold, or one sent twice would decide it."""

DIVERGENCE: Final = "x-divergence"
"""The keyword in the schema of a hold that has the fields of its `Divergence`."""

_PART_CHARS: Final = 8
_HOLD: Final = re.compile(r"[0-9a-f]{8}\.held\.[0-9a-f]{8}")


def questions_prefix(agent: str) -> str:
    """Return what precedes the id in the names of the logs that hold an agent's questions."""
    return f"{QUESTIONS}{digest_of(agent)}/"


def id_prefix(token: str) -> str:
    """Return how the ids of the questions of a workflow's run begin, unless its code chooses them."""
    return token[:_PART_CHARS]


def id_in_workflow(token: str, call: str) -> str:
    """Return the id of the question whose answer such a run stores under the name `call`."""
    return id_prefix(token) + digest_of(call)[:_PART_CHARS]


def is_generated(question_id: str, run: str) -> bool:
    """Return whether a workflow's run has made up an id, which therefore never stands for another question."""
    return run.startswith(f"run::{question_id[:_PART_CHARS]}") and len(question_id) >= 2 * _PART_CHARS


def asked_key(question_id: str, retries: int, call_key: str = "") -> str:
    """Return the key of the note which says that a workflow has stored a question since its last retry.

    With the key of a call, it is the note that this call has taken an id which other questions may have had.
    """
    return digest_of([question_id, retries, *([call_key] if call_key else [])])


def id_of_hold(token: str, note: str) -> str:
    """Return the id of the question by which a person decides about a held run."""
    return f"{id_prefix(token)}.held.{digest_of(note)[:_PART_CHARS]}"


def is_hold(question_id: str) -> bool:
    """Return whether this is such an id."""
    return _HOLD.fullmatch(question_id) is not None


def with_yes_and_no(schema: Mapping[str, JSON], *, yes: JSON, no: JSON) -> dict[str, JSON]:
    """Return a schema for whose question True and False stand for these answers."""
    return {**schema, YES_AND_NO: {"yes": yes, "no": no}}
