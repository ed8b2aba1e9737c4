"""Find what a result loses when it is stored as JSON and converted back, to warn the author of the step."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Final, NamedTuple

from tallystick._model.secret import Secret

_SCALARS: Final = frozenset({str, bytes, int, float, bool, type(None)})


class Difference(NamedTuple):
    """A part of a result that comes back as another one. Only the types are kept, since values must not be logged."""

    returned: type
    restored: type

    def advice(self, *, has_pydantic: bool) -> str:
        """Return what happens, and what to do about it."""
        returned, restored = self.returned.__qualname__, self.restored.__qualname__
        if self.returned is self.restored:
            return (
                f"its result has a value of type {returned} that is different once it is stored as JSON. "
                "A run gets the stored value, so return only what JSON can hold"
            )
        install = "" if has_pydantic else " Dataclasses need no extra; most other classes need tallystick[pydantic]."
        return (
            f"its result has a value of type {returned}, which a run gets as {restored}, since results are stored as "
            f"JSON. Annotate the result with its exact type, and import that type outside `if TYPE_CHECKING`.{install}"
        )


def first_difference(returned: object, restored: object) -> Difference | None:
    """Return the first part of a result that has another type or value after it was restored; None if there is none."""
    kind = type(returned)
    if returned is restored or kind is Secret:  # a secret is meant to come back as its reference
        return None
    if kind is not type(restored) and {kind, type(restored)} != {int, float}:  # a field of type float takes an int
        return Difference(kind, type(restored))
    parts, restored_parts = (None, None) if kind in _SCALARS else (_parts(returned), _parts(restored))
    if parts is None or restored_parts is None:
        return None if returned == restored else Difference(kind, kind)
    if len(parts) != len(restored_parts):
        return Difference(kind, kind)
    return next(filter(None, map(first_difference, parts, restored_parts)), None)


def _parts(value: object) -> list[object] | None:
    """Return the keys, items or fields of a value, in a stable order; None if it is compared as a whole."""
    if isinstance(value, list | tuple):
        return list(value)
    if isinstance(value, Mapping):
        return [part for pair in value.items() for part in pair]
    if dataclasses.is_dataclass(value):
        return [getattr(value, each.name, None) for each in dataclasses.fields(value) if each.compare]
    fields = getattr(type(value), "model_fields", None)
    if isinstance(fields, dict):
        return [*(getattr(value, name, None) for name in fields), getattr(value, "model_extra", None)]
    return None
