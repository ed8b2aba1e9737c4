"""Describe the plain data in any object, at a bounded cost, so that two descriptions can be compared."""

from __future__ import annotations

from collections import deque
from dataclasses import fields, is_dataclass
from datetime import date
from enum import Enum
from itertools import islice
from numbers import Number
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any, Final, cast
from uuid import UUID

from tallystick._model.serialize import is_model

OUTLINED_VALUES: Final = 2000
SCALARS: Final = (str, Number, Enum, UUID, date, PurePath)


def outline(root: object) -> list[str]:
    """Describe an object's data from the top down, up to `OUTLINED_VALUES`. Connections in it aren't entered."""
    values, found = [root if is_handle(root) else getattr(root, "__dict__", root)], []
    for value in values:
        data = getattr(value, "__dict__", value) if is_record(value) else value
        if is_model(value):  # Its cached properties are no change.
            data = {name: vars(value).get(name) for name in cast("Any", type(value)).model_fields}
        elif is_dataclass(data):  # It has slots.
            data = [getattr(data, each.name, None) for each in fields(data)]
        if isinstance(data, dict | list | tuple | set | deque):
            found.append(f"{len(data)} items")
            if not isinstance(data, set):  # Its order differs between processes.
                parts = data.items() if isinstance(data, dict) else data
                values.extend(islice(parts, OUTLINED_VALUES - len(values)))
        else:
            found.append(str(data) if isinstance(data, SCALARS) else type(data).__name__)
    return found


def is_handle(value: object) -> bool:
    """Return whether a value is an object such as an agent or a client, whose attributes are no data of the program."""
    return type(value).__module__.startswith("tallystick.") and not is_record(value)


def is_record(value: object) -> bool:
    """Return whether a value is a dataclass, a Pydantic model or a namespace."""
    return is_dataclass(value) or is_model(value) or isinstance(value, SimpleNamespace)
