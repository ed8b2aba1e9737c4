"""The shape of a value: what its JSON doesn't say, and is stored beside it so that the value comes back as it was.

The JSON itself can't change, since it identifies calls and runs. A shape has only positions and the names of classes,
fields and time zones. It is a tree of objects with these keys:

    parts   the shapes of the value's fields by name, or of its items by position
    zone    the name of a datetime's `ZoneInfo`
    model   the name of a Pydantic model's class
    unset   the fields of the model that were never set
    set     those that were set, but that validation doesn't find under their alias
    as_is   validation would refuse or change the model's JSON, so the model is built without it

A value that was stored without a shape comes back as it did in 0.3.0, so that an open run makes the same calls again.
"""

from __future__ import annotations

import dataclasses
import typing
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

from tallystick._model.conversion import is_model, parts_of, to_json
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON, MAX_DEPTH
from tallystick._model.shaped import Shape
from tallystick._util.signatures import field_annotations

Convert = Callable[[Any, JSON], object]
_Compared = Callable[[object], object]


class Shapes:
    """Finds the shapes of values, and restores values with them.

    Args:
        validate: returns JSON as a type, or raises `ValueError`.
        assemble: does the same without the validators of the annotation, and keeps the models in the JSON.
    """

    def __init__(self, validate: Convert, assemble: Convert) -> None:
        self._validate, self._assemble = validate, assemble

    def shape_of(self, value: object) -> Shape:
        """Return the shape of a value, which is empty if its JSON says everything."""
        # The next call must get the same JSON as in 0.3.0. That turned 0 into 0.0 for a float if the whole value was
        # valid, and otherwise returned the stored JSON.
        shape = self._shape(value, (), to_json)
        return (
            self._shape(value, (), lambda each: digest_of(to_json(each)))
            if _has_as_is(shape)
            else _without_names(shape)
        )

    def restore(self, wanted: object, value: JSON, shape: Shape) -> object:
        """Return JSON as a type. Raises `ValueError` if it doesn't fit."""
        if _has_as_is(shape) and (built := self._with_models(_models_in(wanted), value, shape)) != value:
            return _marked(self._assemble(wanted, built), shape)
        return _marked(self._validate(wanted, value), shape)

    def _shape(self, value: Any, outer: tuple[int, ...], compared: _Compared | None) -> Shape:
        """`compared` returns what validation must not change in a model. It is None inside a model that has passed."""
        if isinstance(value, datetime):
            return {"zone": value.tzinfo.key} if isinstance(value.tzinfo, ZoneInfo) and value.tzinfo.key else {}
        if id(value) in outer or len(outer) >= MAX_DEPTH:  # A serializer has left it out of the JSON.
            return {}
        shape: Shape = {}
        if is_model(value):
            shape["model"], fields = type(value).__name__, type(value).model_fields
            if unset := [name for name in fields if name not in value.model_fields_set]:
                shape["unset"] = unset
            renamed = [name for name, field in fields.items() if field.serialization_alias != field.validation_alias]
            if missed := [name for name in renamed if name not in unset]:
                shape["set"] = missed
            if compared and self._is_valid(value, compared):
                compared = None
        for key, part in parts_of(value).items():
            if inner := self._shape(part, (*outer, id(value)), compared):
                shape.setdefault("parts", {})[key] = inner
        if "model" in shape and compared and self._can_be_built(value, as_is := shape | {"as_is": True}):
            return as_is
        return shape

    def _is_valid(self, model: object, compared: _Compared) -> bool:
        with suppress(Exception):  # Validators may raise anything.
            return compared(self._validate(type(model), to_json(model))) == compared(model)
        return False

    def _can_be_built(self, model: Any, shape: Shape) -> bool:
        with suppress(Exception):
            built = _marked(self._model(type(model), to_json(model), shape), shape)
            # A model whose validators set private attributes would be broken without them.
            return to_json(built) == to_json(model) and (not model.__private_attributes__ or built == model)
        return False

    def _with_models(self, models: Mapping[str, type], value: Any, shape: Shape) -> Any:
        """Return JSON in which the models are objects. Only classes that the annotation names are used."""
        if "model" in shape:
            return self._model(models[shape["model"]], value, shape) if shape["model"] in models else value
        if not (parts := shape.get("parts")):
            return value
        if isinstance(value, list):
            return [self._with_models(models, item, parts.get(str(at), {})) for at, item in enumerate(value)]
        if not isinstance(value, dict):
            return value
        keys = map(str, range(len(value))) if next(iter(parts)).isdigit() else value
        return {
            key: self._with_models(models, item, parts.get(at, {}))
            for at, (key, item) in zip(keys, value.items(), strict=True)
        }

    def _model(self, kind: Any, value: JSON, shape: Shape) -> object:
        from pydantic import RootModel

        given = {"root": value} if issubclass(kind, RootModel) else value
        if not (shape.get("as_is") and isinstance(given, dict)):
            return self._validate(kind, value)
        extra, fields = dict(given), {}
        for name, field in kind.model_fields.items():
            if (key := field.serialization_alias or field.alias or name) in extra:
                item: Any = extra.pop(key)
                if inner := shape.get("parts", {}).get(name):
                    item = self._with_models(_models_in(field.annotation), item, inner)
                with suppress(ValueError):  # It may be newer than its class, as in the reply of an SDK.
                    item = self._assemble(field.annotation, item)
                fields[field.alias or name] = item
            elif field.is_required() and name not in shape.get("unset", ()):
                raise ValueError(f"the stored {kind.__name__} lacks the field {name!r}")
        return kind.model_construct(**extra | fields)


def _has_as_is(shape: Shape) -> bool:
    return "as_is" in shape or any(map(_has_as_is, shape.get("parts", {}).values()))


def _without_names(shape: Shape) -> Shape:
    """Leave out the names of classes, which are needed only to build models."""
    parts = {key: inner for key, part in shape.get("parts", {}).items() if (inner := _without_names(part))}
    return {key: each for key, each in (shape | {"parts": parts}).items() if each and key != "model"}


def _models_in(wanted: object) -> dict[str, type]:
    """Return the outermost model classes in an annotation by name."""
    seen: dict[int, object] = {}

    def search(kind: Any) -> Iterator[type]:
        if id(kind) in seen:
            return
        seen[id(kind)] = kind
        inner, origin = list(typing.get_args(kind)), typing.get_origin(kind) or kind
        if type(origin).__name__ == "TypeAliasType":
            inner.append(origin.__value__)
        elif isinstance(origin, type) and hasattr(origin, "model_construct"):
            yield origin
        elif isinstance(origin, type) and (dataclasses.is_dataclass(origin) or issubclass(origin, dict | tuple)):
            inner += field_annotations(origin).values() if origin is kind else [origin]
        for each in inner:
            yield from search(each)

    return {kind.__name__: kind for kind in search(wanted)}


def _marked(value: Any, shape: Shape) -> Any:
    """Give a restored value its unset fields and time zones. Its JSON stays the same."""
    if isinstance(value, datetime):
        return _in_zone(value, shape["zone"]) if "zone" in shape else value
    if is_model(value):
        value.model_fields_set.difference_update(shape.get("unset", ()))
        value.model_fields_set.update(type(value).model_fields.keys() & shape.get("set", ()))
    parts = parts_of(value) if "parts" in shape else {}
    marked = {key: _marked(parts[key], inner) for key, inner in shape.get("parts", {}).items() if key in parts}
    if not (changed := {key: part for key, part in marked.items() if part is not parts[key]}):
        return value
    items = (parts | changed).values()
    if is_model(value) or dataclasses.is_dataclass(value):
        for name, part in changed.items():
            object.__setattr__(value, name, part)  # It may be frozen, or validate assignments.
    elif isinstance(value, dict):
        value.update(dict(zip(value, items, strict=True)))
    elif not isinstance(value, Mapping):
        return type(value)(*items) if hasattr(value, "_fields") else type(value)(items)
    return value


def _in_zone(time: datetime, name: str) -> datetime:
    """Return a time in its zone. It keeps its fixed offset if this machine has other rules for the zone, or none."""
    with suppress(LookupError, ValueError, OSError):
        for fold in (0, 1):
            if (zoned := time.replace(tzinfo=ZoneInfo(name), fold=fold)).utcoffset() == time.utcoffset():
                return zoned
    return time
