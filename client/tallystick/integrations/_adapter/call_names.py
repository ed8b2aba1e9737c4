"""The names of a loop's calls. Open runs find their results by them, so they are a format."""

from __future__ import annotations

from typing import cast

from tallystick._model.json import JSON
from tallystick.runs.call_identity.identity import call_digest, call_name
from tallystick.runs.current import CURRENT
from tallystick.runs.scope import Scope


def place_digest(label: str, place: JSON, inside: str, loop_id: JSON) -> str:
    """Return the digest of the calls at a place in a loop. `inside` names the step around that loop."""
    return call_digest(label, inside, {"loop": loop_id, "place": place})


def first_call_name(label: str, place: JSON, inside: str, loop_id: JSON) -> str:
    """Return the name of the first of those calls in the current run."""
    return call_name(cast("Scope", CURRENT.get()).run.name, label, place_digest(label, place, inside, loop_id), 1)
