"""Convert the values of items to JSON, as LangGraph's SQLite and Postgres stores do."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from datetime import date, time
from enum import Enum
from typing import Any, Final
from uuid import UUID

from tallystick._model.secret import Secret
from tallystick.errors import Invalid, Reason

_PLAIN: Final = frozenset({str, bytes, int, float, bool, type(None)})


def as_json(value: Any) -> Any:
    """Return a copy with text for dates, times and UUIDs, values for enums, and dicts for dataclasses.

    Any other object stays in it, and is refused when it is stored.

    Raises:
        Invalid: `TOO_DEEP`, the value contains itself.
    """
    try:
        return _converted(value)
    except RecursionError:
        raise Invalid("the value contains itself, or is nested too deeply for Python", reason=Reason.TOO_DEEP) from None


def _converted(value: Any) -> Any:
    if type(value) in _PLAIN:
        return value
    if isinstance(value, Mapping):
        return dict(zip(value, map(_converted, value.values()), strict=True))
    if isinstance(value, list | tuple):
        return list(map(_converted, value))
    if isinstance(value, Enum):
        return _converted(value.value)
    if isinstance(value, date | time | UUID):
        return str(value) if isinstance(value, UUID) else value.isoformat()
    if dataclasses.is_dataclass(value) and not isinstance(value, type | Secret):
        names = [each.name for each in dataclasses.fields(value) if not each.name.startswith("_")]
        return {name: _converted(getattr(value, name)) for name in names}
    return value
