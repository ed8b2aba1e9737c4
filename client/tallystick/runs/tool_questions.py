"""Give each call of a framework's tool its own answer, although its code asks with a fixed id."""

from __future__ import annotations

from typing import Final

from tallystick._model.digests import digest_of
from tallystick.runs.call_identity.identity import ASK
from tallystick.runs.notes import BEGUN
from tallystick.runs.questions import ID_CHARS
from tallystick.runs.scope import Scope

_SUFFIX_CHARS: Final = 10


def unshared_id(scope: Scope, own_id: str) -> str:
    """Return a question's id, with a suffix if another tool call or task of a graph has used it in this run."""
    if (owner := next((each for each in reversed(scope.chain) if each.blocking_agent), None)) is None:
        return own_id
    notes, key = scope.run.replay.notes, digest_of([ASK, "id", own_id])
    first = notes.get(BEGUN, key) or notes.add(BEGUN, key, {"first_owner": owner.id})  # A replay may skip that call.
    if first.value["first_owner"] == owner.id:
        return own_id
    return with_suffix(own_id, digest_of([owner.id, own_id]))


def with_suffix(own_id: str, digest: str) -> str:
    """Return another id that begins as this one does, since applications select questions by their prefixes."""
    return f"{own_id[: ID_CHARS - _SUFFIX_CHARS - 1]}-{digest[:_SUFFIX_CHARS]}"
