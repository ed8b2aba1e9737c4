"""Find the user's objects that LangGraph's serializer would load with other values.

It passes the stored fields of a model or dataclass to its class. So an alias loses its value, and a validator that
converts a value converts it again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import fields, is_dataclass
from datetime import date, time, timedelta
from enum import Enum
from itertools import islice
from numbers import Number
from typing import Any, Final, NamedTuple
from uuid import UUID

from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.types import Send

from tallystick._model.serialize import is_model, parts_of, stored_fields
from tallystick.integrations.langgraph.saver import values

CHECKED_VALUES: Final = 1000
"""A saver looks at so many values of a node's output."""

_SINGLE_VALUES: Final = (str, bytes, Number, date, time, timedelta, UUID, Enum)


class ChangedField(NamedTuple):
    """A field that is loaded with another value, and the class of the stored object around it."""

    kind: type
    name: str

    def __str__(self) -> str:
        part = f"the field {self.name!r} of " if self.name else ""
        return (
            f"{part}a {self.kind.__name__} is loaded with another value than it has now, since "
            "LangGraph passes the stored fields to the class again. Give a model with aliases populate_by_name=True, "
            "and let validators and __post_init__ leave a value as it is once they have converted it"
        )


def nested_values(outputs: Iterable[object], *, enters: Callable[[object], bool] = lambda _: True) -> Iterator[Any]:
    """Yield these values and what is inside those that `enters` accepts, up to `CHECKED_VALUES` in all."""
    left = list(islice(outputs, CHECKED_VALUES))
    for value in left:
        yield value
        if enters(value):
            left += islice(_items(value), CHECKED_VALUES - len(left))


def _is_users_object(value: object) -> bool:
    """Return whether a value is a model or a dataclass whose class isn't one of LangChain's or LangGraph's."""
    kind = type(value)
    return stored_fields(kind) is not None and not kind.__module__.startswith(("langchain_core.", "langgraph."))


def changed_field(serde: SerializerProtocol, outputs: Iterable[object]) -> ChangedField | None:
    """Store and load each of the user's objects in a task's output, and return the first difference."""
    for value in filter(_is_users_object, nested_values(outputs, enters=lambda each: not _is_users_object(each))):
        loaded = values.load(serde, values.dump(serde, value))
        if loaded is None and field_without_init(value):  # That has its own warning, and later versions load a dict.
            continue
        if (path := _difference(value, loaded)) is not None:
            return ChangedField(type(value), ".".join(path))
    return None


def field_without_init(value: Any) -> str:
    """Return the name of a dataclass's field that its constructor doesn't take, or else ""."""
    return next((each.name for each in fields(value) if not each.init), "") if is_dataclass(value) else ""


def unstored_attribute(value: Any) -> str:
    """Return the name of a model's excluded field or private attribute that has data, or else ""."""
    if not (is_model(value) and _is_users_object(value)):
        return ""
    hidden = {name: field for name, field in type(value).model_fields.items() if field.exclude}
    hidden |= value.__private_attributes__
    return next((name for name, each in hidden.items() if _is_data(getattr(value, name, None), each.default)), "")


def _is_data(value: object, default: object) -> bool:
    """Return whether a value is data that its default can't replace. Other objects are mostly clients and the like."""
    if isinstance(value, list | tuple | dict | set):
        return bool(value) and value != default
    return (isinstance(value, _SINGLE_VALUES) or _is_users_object(value)) and value != default


def _difference(given: Any, loaded: Any) -> list[str] | None:
    """Return the names of the fields that lead to a changed value. `Warnings` reports an object of another class."""
    if (given is None) != (loaded is None):
        return []
    if type(loaded) is not type(given) or isinstance(given, set | frozenset):  # A set may have another order.
        return None
    if isinstance(given, _SINGLE_VALUES):  # As texts, NaN equals itself, and so does a time when clocks go back.
        return None if given == loaded or str(given) == str(loaded) else []
    has_fields = stored_fields(type(given)) is not None
    old, new = parts_of(given), parts_of(loaded)
    if len(old) != len(new):
        return []
    for name, part in old.items():
        if (path := _difference(part, new.get(name))) is not None:
            return [name, *path] if has_fields else path
    return None


def _items(value: Any) -> Iterable[object]:
    if isinstance(value, dict):
        return value.values()
    if isinstance(value, list | tuple):
        return value
    if isinstance(value, Send):
        return [value.arg]
    return parts_of(value).values() if _is_users_object(value) or is_dataclass(value) else ()
