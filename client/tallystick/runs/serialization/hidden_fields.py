"""Find what the JSON of a value hides: Pydantic's secrets, excluded fields, private attributes and subclasses' fields.

The first three may be credentials, so not even a digest of them is stored. They are compared only in memory.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from string.templatelib import Template
from typing import Any

from tallystick._model.digests import digest_of
from tallystick._model.outline import OUTLINED_VALUES, SCALARS
from tallystick._model.serialize import is_model, parts_of, to_json
from tallystick.runs.serialization.lookalikes import classes_in, has_objects
from tallystick.runs.serialization.shapes import with_subclass_fields


def is_secret(value: object) -> bool:
    """Return whether Pydantic writes asterisks for a value."""
    return hasattr(type(value), "get_secret_value")


def has_template(value: object) -> bool:
    """Return whether a value is or contains a template string, whose text has no JSON at all."""
    return any(isinstance(each, Template) for each in _parts([value]))


def content_hash(values: Iterable[object]) -> int:
    """Return a hash of all plain data in some values, hidden or not. It is valid only in this process."""
    return hash(tuple(str(each) for each in _parts(values) if isinstance(each, (*SCALARS, bytes))))


def has_unstored_part(values: Iterable[object]) -> bool:
    """Return whether some values have a secret, or have set an excluded field or a private attribute."""
    return any(is_secret(each) or (is_model(each) and _has_set_hidden(each)) for each in _parts(values))


def _has_set_hidden(model: Any) -> bool:
    private = model.__private_attributes__.items()
    plain = ((getattr(model, name, None), declared) for name, declared in private)
    return bool(model.model_fields_set.intersection(_excluded(model))) or any(
        isinstance(value, (*SCALARS, bytes)) and value != declared.default for value, declared in plain
    )


def marks_with_subclass_fields(values: list[object]) -> str:
    """Return the marks of the classes in some values, and one more if their JSON lacks the fields of a subclass."""
    if not has_objects(classes := classes_in(values)):
        return classes
    whole = with_subclass_fields(values)
    return classes if whole == to_json(values) else f"{classes},{digest_of(whole)}"


def loses_content(value: object) -> bool:
    """Return whether the JSON of a value lacks something that its constructor was given."""
    return has_unstored_part([value]) or with_subclass_fields(value) != to_json(value)


def _excluded(model: Any) -> list[str]:
    return [name for name, field in type(model).model_fields.items() if field.exclude]


def _parts(values: Iterable[object]) -> Iterator[Any]:
    """Yield some values and their parts from the top down, at most `OUTLINED_VALUES` in all."""
    found: list[Any] = list(values)
    for each in found:
        yield each
        if type(each) is str or len(found) >= OUTLINED_VALUES:
            continue
        inner = [each.get_secret_value()] if is_secret(each) else list(parts_of(each).values())
        if is_model(each):
            inner += [getattr(each, name, None) for name in (*_excluded(each), *each.__private_attributes__)]
        found += islice(inner, OUTLINED_VALUES - len(found))
