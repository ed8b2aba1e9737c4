"""Let an approval cover the arguments that the model has left out.

The question shows their defaults, and the call gets those values even after a deploy. Asking again might never end,
since a default that is computed at import can differ on each worker.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, TypeAlias

from tallystick._model.conversion import to_json
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.errors import Invalid
from tallystick.runs.notes import BEGUN, Notes

Schema: TypeAlias = Mapping[str, Any]
"""The JSON schema of a tool's parameters."""


class ApprovedDefaults:
    """The defaults in the question of the approval with the given name."""

    def __init__(self, notes: Notes, approval: str, schema: Schema) -> None:
        self._notes, self._key = notes, digest_of(["approved defaults", approval])
        self._parameters = schema.get("properties") or {}

    def add_to(self, arguments: JSON, *, was_asked: bool) -> JSON:
        """Return the arguments with the defaults that the tool had when the question was first asked."""
        if not isinstance(arguments, dict):
            return arguments
        omitted = {name: value for name, value in defaults_of(self._parameters).items() if name not in arguments}
        if omitted and not (was_asked or self._shown()):
            self._notes.add(BEGUN, self._key, {"defaults": omitted})
        return {**arguments, **self._shown()}

    def changed(self) -> dict[str, JSON]:
        """Return those that the tool still takes, but would no longer choose itself."""
        return changed_defaults(self._shown(), self._parameters)

    def _shown(self) -> dict[str, JSON]:
        note = self._notes.get(BEGUN, self._key)
        return dict(note.value["defaults"]) if note else {}


def defaults_of(parameters: Mapping[str, object]) -> dict[str, JSON]:
    """Return the defaults in the properties of a tool's JSON schema."""
    defaults: dict[str, JSON] = {}
    for name, parameter in parameters.items():
        if isinstance(parameter, Mapping) and "default" in parameter:
            with suppress(Invalid):  # JSON has no infinity, for example.
                defaults[name] = to_json(parameter["default"])
    return defaults


def changed_defaults(earlier: Mapping[str, JSON], parameters: Mapping[str, object]) -> dict[str, JSON]:
    """Return the earlier defaults of the parameters that now have another default, or none."""
    present = defaults_of(parameters).items()
    return {name: value for name, value in earlier.items() if name in parameters and (name, value) not in present}
