"""The shape of a value: what its JSON doesn't say, and is stored beside it so that the value comes back as it was.

The JSON itself can't change, since it identifies calls and runs. A shape has only positions and the names of classes,
fields and time zones. It is a tree of dicts with these keys:

    parts     the shapes of an object's fields by name. An object is a Pydantic model or a dataclass.
    items     the shapes of a container's items, in the order of `parts_of`
    keys      the shapes of a dict's keys, in the same order
    zone      the name of a datetime's `ZoneInfo`
    class     the name of an object's class
    unset     the fields of a model that were never set
    set       those that were set, but that validation doesn't find under their alias
    as_is     the object is built without its validators or `__post_init__`, which would refuse or change the value
    changed   the object cannot be restored as it was
    cut       its JSON has only the fields of the base class that the model around it declares

The root has `has_classes` if the tree names any, and `sent` with the `Loss` of a receiver that takes plain JSON. It has
`fits` if the value got its classes back when it was stored, so that only a deploy can have taken one away.

A value that was stored without a shape comes back as it did in 0.3.0, so that an open run makes the same calls again.
"""

from __future__ import annotations

import dataclasses
import functools
import types
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from enum import Enum
from typing import Any, Final
from zoneinfo import ZoneInfo

from tallystick._model.conversion import check_no_masked_secret, is_model, parts_of, sorted_keys, stored_fields, to_json
from tallystick._model.json import JSON, MAX_DEPTH, decode, dumps
from tallystick._model.shaped import Shape
from tallystick._util.signatures import field_annotations
from tallystick.errors import Invalid
from tallystick.runs.losses import SCALARS, Loss, first_loss

Convert = Callable[[Any, JSON], object]
_Objects = list[tuple[Any, Shape]]
_UNIONS: Final = (typing.Union, types.UnionType)


class Shapes:
    """Finds the shapes of values, and restores values with them.

    Args:
        validate: returns JSON as a type, or raises `ValueError`.
        assemble: does the same without the validators of the annotation, and keeps the objects in the JSON.
    """

    def __init__(self, validate: Convert, assemble: Convert) -> None:
        self._validate, self._assemble = validate, assemble
        self._classes: dict[int, tuple[object, dict[str, type]]] = {}

    def shape_as(self, wanted: object, value: object, stored: JSON) -> tuple[Shape, bool]:
        """Return the shape of a value for an annotation, and whether the value is known to come back unchanged.

        `stored` gains the fields of subclasses that Pydantic has left out.
        """
        objects: _Objects = []
        shape = _describe(value, objects)
        if not objects:
            return shape, False
        returns = functools.partial(self._returns, wanted, value, stored, shape)
        is_exact = returns()
        _name_classes(shape, objects)  # Even if the annotation finds them now, a deploy may widen or reorder a union.
        if not is_exact:
            _add_subclass_fields(value, stored, shape)
            is_exact = self._skip_validators(value, shape, objects, returns)
        with suppress(Exception):  # Validators may raise anything.
            if is_exact or _has_same_classes(self.restore(wanted, decode(dumps(stored)), shape), shape):
                shape["fits"] = True
        return shape, is_exact

    def shape_of(self, value: object) -> Shape:
        """Return the shape of a value for any annotation. It is empty if the JSON says everything."""
        objects: _Objects = []
        shape = _describe(value, objects)
        _name_classes(shape, objects)
        outermost = [(each, to_json(each), inner) for each, inner in _outermost(value, shape)]

        def changed() -> Iterator[tuple[object, Shape]]:
            for each, stored, inner in outermost:
                if not self._returns(type(each), each, stored, inner | {"has_classes": True}):
                    yield each, inner

        if any(changed()) and not self._skip_validators(value, shape, objects, lambda: not any(changed())):
            for each, stored, inner in outermost:
                for _, _, of_cut in _cut_objects(each, stored, inner):
                    of_cut["cut"] = True  # It would get defaults in place of its own fields.
            is_built = _has_as_is(shape)
            for each, inner in changed():  # Validation by the annotation restores the fields of a generic class.
                inner["changed"] = is_built or not (_is_generic(each) and _has_only_fields(each))
        return shape

    def restore(self, wanted: object, value: JSON, shape: Shape) -> object:
        """Return JSON as a type. Raises `ValueError` if it doesn't fit."""
        if "has_classes" in shape and _has_as_is(shape):
            return _marked(self._built(wanted, value, shape), shape)
        try:
            valid = self._validate(wanted, value)
        except ValueError:  # A base class may refuse the fields of its subclass.
            if _class_names(shape) <= {kind.__name__ for kind in _classes_in(wanted, {})}:
                raise
            valid = self._built(wanted, value, shape)
        if "has_classes" in shape and not _has_same_classes(valid, shape):
            with suppress(ValueError):  # Validation converts more, such as the text of a number.
                valid = self._built(wanted, value, shape)
        return _marked(valid, shape)

    def unclear_class(self, wanted: object, restored: object, value: JSON, shape: Shape) -> str:
        """Return a stored class that is missing from a union in which several members fit its JSON, or "".

        A value that has never had a class of the union gets the best fit, unless those members have the same fields.
        """
        unions = (each for each in _annotations_in(wanted, {}, is_deep=True) if typing.get_origin(each) in _UNIONS)
        lost = [each for each in _with_json(restored, value, shape) if _is_of_other_class(each[0], each[2])]
        for members in ([*_classes_in(each, {})] for each in unions):
            for each, stored, inner in lost:
                others = [kind for kind in members if kind is not type(each)] if type(each) in members else []
                if "fits" not in shape:
                    others = [kind for kind in others if stored_fields(kind) == stored_fields(type(each))]
                if "cut" not in inner and any(self._takes(kind, stored) for kind in others):
                    return str(inner["class"])
        return ""

    def _takes(self, kind: type, value: JSON) -> bool:
        with suppress(Exception):
            return self._validate(kind, decode(dumps(value))) is not None
        return False

    def _built(self, wanted: object, value: JSON, shape: Shape) -> object:
        built = self._with_objects((wanted,), value, shape)
        return self._validate(wanted, value) if built == value else self._assemble(wanted, built)

    def _returns(self, wanted: object, value: object, stored: JSON, shape: Shape) -> bool:
        with suppress(Exception):  # Validators may raise anything, and may change the JSON that they get.
            return first_loss(value, self.restore(wanted, decode(dumps(stored)), shape)) is None
        return False

    def _skip_validators(self, value: object, shape: Shape, objects: _Objects, is_exact: Callable[[], bool]) -> bool:
        """Mark objects `as_is`: all at once if that restores the value, and otherwise those that need it."""
        shapes = [inner for each, inner in objects if _has_only_fields(each)]
        for inner in shapes:
            inner["as_is"] = True
        if is_exact():
            return True
        for inner in shapes:
            del inner["as_is"]
        self._mark_invalid(value, shape)
        return False

    def _mark_invalid(self, value: object, shape: Shape) -> None:
        for each, inner in _outermost(value, shape):
            with suppress(Exception):
                valid = self._validate(type(each), to_json(each))
                if to_json(valid) == to_json(each) and _has_same_classes(valid, inner):  # A union takes its first fit.
                    continue
            for _, part, of_part in _with_shapes(each, inner):
                self._mark_invalid(part, of_part)
            with suppress(Exception):
                _add_subclass_fields(each, whole := to_json(each), inner)
                built = _marked(self._object(type(each), (), whole, inner | {"as_is": True}), inner)
                if to_json(built) == to_json(each) and (_has_only_fields(each) or (is_model(each) and built == each)):
                    inner["as_is"] = True

    def _with_objects(self, annotations: tuple[object, ...], value: Any, shape: Shape) -> Any:
        """Return JSON with its objects built. Only the classes in the annotations and their subclasses are used."""
        if "class" in shape:
            kind = next(filter(None, (self._class(each, shape["class"]) for each in annotations)), None)
            return value if kind is None or "cut" in shape else self._object(kind, annotations, value, shape)
        if "items" in shape and isinstance(value, list | dict):
            value, keys = value.copy(), sorted(value) if isinstance(value, dict) else range(len(value))
            for key, inner in zip(keys, shape["items"], strict=False):
                value[key] = self._with_objects(annotations, value[key], inner)
        return value

    def _class(self, wanted: object, name: str) -> type | None:
        if id(wanted) not in self._classes:  # Not every annotation can be hashed.
            self._classes[id(wanted)] = wanted, {kind.__name__: kind for kind in _classes_in(wanted, {})}
        known = self._classes[id(wanted)][1]
        if name not in known:
            family = _with_subclasses(known.values())
            # A class with slots is made twice, and the later one counts.
            named = {(kind.__module__, kind.__qualname__): kind for kind in family if kind.__name__ == name}
            if len(named) == 1:
                (known[name],) = named.values()
        return known.get(name)

    def _object(self, kind: Any, outer: tuple[object, ...], value: JSON, shape: Shape) -> object:
        if hasattr(kind, "model_construct"):
            return self._model(kind, value, shape)
        if not isinstance(value, dict):
            return self._validate(kind, value)
        wanted, parts = _field_annotations(kind), shape.get("parts", {})
        given = {
            name: self._with_objects((wanted.get(name), *outer), item, parts.get(name, {}))
            for name, item in value.items()
        }
        if "as_is" not in shape:
            return self._validate(kind, value) if given == value else self._assemble(kind, given)
        built = object.__new__(kind)
        for field in dataclasses.fields(kind):  # The class may have gained a field since.
            name = field.name
            item = self._assemble(wanted[name], given[name]) if name in given else _default(field)
            object.__setattr__(built, name, item)
        return built

    def _model(self, kind: Any, value: JSON, shape: Shape) -> object:
        from pydantic import RootModel

        given = {"root": value} if RootModel in kind.__mro__ else value
        if not ("as_is" in shape and isinstance(given, dict)):
            return self._validate(kind, value)
        extra, fields, parts = dict(given), {}, shape.get("parts", {})
        for name, field in kind.model_fields.items():
            if (key := field.serialization_alias or field.alias or name) in extra:
                item: Any = extra.pop(key)
                if name in parts:
                    item = self._with_objects((field.annotation,), item, parts[name])
                if item is not None and type(item) is not field.annotation:
                    with suppress(ValueError):  # It may be newer than its class, as in the reply of an SDK.
                        item = self._assemble(field.annotation, item)
                fields[field.alias or name] = item
            elif field.is_required() and name not in shape.get("unset", ()):
                raise ValueError(f"the stored {kind.__name__} lacks the field {name!r}")
        built = kind.model_construct(**extra | fields)
        built.model_fields_set.update(built.model_extra or ())  # Validation counts extra fields as set.
        return built


def lost_objects(restored: object, shape: Shape) -> Iterator[Loss]:
    """Yield the objects that a shape says were different, or of another class."""
    for _, part, inner in _with_shapes(restored, shape):  # The innermost loss says most about its cause.
        yield from lost_objects(part, inner)
    if _is_of_other_class(restored, shape) or shape.get("changed"):
        name = _plain_name(type(restored).__name__)
        yield Loss(_plain_name(shape.get("class", name)), name, is_cut="cut" in shape)


def allowed_classes(wanted: object) -> list[type]:
    """Return the models, dataclasses and enums in an annotation and in their fields, with their subclasses."""
    found = (typing.get_origin(each) or each for each in _annotations_in(wanted, {}, is_deep=True))
    kinds = [each for each in found if isinstance(each, type)]
    return _with_subclasses(each for each in kinds if issubclass(each, Enum) or stored_fields(each) is not None)


def with_subclass_fields(value: object) -> JSON:
    """Return the JSON of a value with the fields that Pydantic leaves out if a model declares only a base class."""
    _add_subclass_fields(value, stored := to_json(value), named_shape(value))
    return stored


def named_shape(value: object) -> Shape:
    """Return the shape of a value with its classes, without trying whether it restores the value."""
    objects: _Objects = []
    _name_classes(shape := _describe(value, objects), objects)
    return shape


def made_defaults(value: Any, stored: Any, path: str = "") -> Iterator[tuple[str, dict[str, JSON], str, JSON]]:
    """Yield each default that a factory has made: its path, the object in `stored` that lacks it, its key, its JSON."""
    parts = parts_of(value) if isinstance(stored, dict | list) else {}
    if is_model(value) and parts.keys() == {"root"} and "root" not in stored:
        yield from made_defaults(value.root, stored, path)
    elif isinstance(stored, list) or (parts and isinstance(value, Mapping)):
        for at, (part, item) in enumerate(zip(parts.values(), parts_of(stored).values(), strict=False)):
            yield from made_defaults(part, item, f"{path}/{at}")
    elif parts and (is_model(value) or dataclasses.is_dataclass(value)):
        fields = type(value).model_fields if is_model(value) else {at.name: at for at in dataclasses.fields(value)}
        for name in filter(fields.__contains__, parts):
            part, factory = parts[name], fields[name].default_factory
            key = alias if isinstance(alias := getattr(fields[name], "validation_alias", None), str) else name
            if key in stored or name in getattr(value, "model_fields_set", ()):
                yield from made_defaults(part, stored.get(key, stored.get(name)), f"{path}/{name}")
            elif callable(factory) and (factory is not type(part) or any(made_defaults(part, {}))):  # not `list`
                with suppress(Invalid):
                    check_no_masked_secret(part, made := to_json(part))
                    yield f"{path}/{name}", stored, key, made


def marked_like(value: object, other: object) -> object:
    """Give a value the unset fields and the time zones of another one."""
    return _marked(value, _describe(other, []))


def _plain_name(name: str) -> str:
    return name.partition("[")[0]


def _is_of_other_class(restored: object, shape: Shape) -> bool:
    return "class" in shape and _plain_name(shape["class"]) != _plain_name(type(restored).__name__)


def _with_subclasses(kinds: Iterable[type]) -> list[type]:
    family = list(kinds)
    for kind in family:
        family += type.__subclasses__(kind)
    return family


def _json_name(value: Any, name: str) -> str:
    return (type(value).model_fields[name].serialization_alias if is_model(value) else None) or name


def _with_json(value: Any, stored: Any, shape: Shape) -> Iterator[tuple[Any, Any, Shape]]:
    """Yield a value and its parts from the outside in, each with its JSON and its shape."""
    yield value, stored, shape
    if not (parts := _with_shapes(value, shape)):
        return
    if "items" in shape:
        jsons = parts_of(stored)
    elif getattr(type(value), "__pydantic_root_model__", False):
        jsons = {"root": stored}
    else:
        jsons = {name: stored.get(_json_name(value, name)) for name, *_ in parts} if isinstance(stored, dict) else {}
    for key, part, inner in parts:
        yield from _with_json(part, jsons.get(key), inner)


def _cut_objects(value: object, stored: JSON, shape: Shape) -> Iterator[tuple[Any, dict[str, JSON], Shape]]:
    """Yield the objects whose JSON has just the fields of one of their base classes."""
    for each, part, inner in _with_json(value, stored, shape):
        if isinstance(part, dict) and (names := stored_fields(type(each))):
            present = {name for name in names if _json_name(each, name) in part}
            of_bases = (stored_fields(base) for base in type(each).__mro__[1:])
            if len(present) < len(names) and any(of is not None and present == set(of) for of in of_bases):
                yield each, part, inner


def _add_subclass_fields(value: object, stored: JSON, shape: Shape) -> None:
    for each, part, _ in _cut_objects(value, stored, shape):
        with suppress(Invalid, ValueError):  # A field that is no JSON stays a loss.
            if isinstance(whole := to_json(each), dict):
                part.update(whole | part)


def _has_same_classes(restored: object, shape: Shape) -> bool:
    return all(each.given == each.restored for each in lost_objects(restored, shape))


def _describe(value: Any, objects: _Objects, outer: tuple[int, ...] = ()) -> Shape:
    """Return the unset fields and time zones of a value, and add its objects to `objects`."""
    if isinstance(value, datetime):
        return {"zone": value.tzinfo.key} if isinstance(value.tzinfo, ZoneInfo) and value.tzinfo.key else {}
    if type(value) in SCALARS or id(value) in outer or len(outer) >= MAX_DEPTH:  # A serializer may leave out a cycle.
        return {}
    shape: Shape = {}
    parts, shapes, outer = parts_of(value), {}, (*outer, id(value))
    for key, part in parts.items():
        count = len(objects)
        if type(part) not in SCALARS and ((inner := _describe(part, objects, outer)) or len(objects) > count):
            shapes[key] = inner
    if stored_fields(type(value)) is not None:
        objects.append((value, shape))
        if shapes:
            shape["parts"] = shapes
    elif shapes:
        shape["items"] = [shapes.get(at, {}) for at in parts]
    if is_model(value):
        given = value.model_fields_set
        for name, field in type(value).model_fields.items():
            if name not in given or field.serialization_alias != field.validation_alias:
                shape.setdefault("set" if name in given else "unset", []).append(name)
    elif isinstance(value, dict) and any(keys := [_describe(key, [], outer) for key in sorted_keys(value)]):
        shape["keys"] = keys
    return shape


def _name_classes(shape: Shape, objects: _Objects) -> None:
    for each, inner in objects:
        shape["has_classes"], inner["class"] = True, type(each).__name__


def _inner(shape: Shape) -> dict[Any, Shape]:
    return shape.get("parts") or dict(enumerate(shape.get("items", ())))


def _with_shapes(value: object, shape: Shape) -> list[tuple[Any, object, Shape]]:
    """Return the parts of a value that have a shape, each with its name or position and that shape."""
    parts = parts_of(value) if (shapes := _inner(shape)) else {}
    return [(key, parts[key], inner) for key, inner in shapes.items() if inner and key in parts]


def _outermost(value: object, shape: Shape) -> Iterator[tuple[object, Shape]]:
    """Yield the objects whose types no class around them declares."""
    if "class" in shape:
        yield value, shape
    if "class" not in shape or _is_generic(value):
        for _, part, inner in _with_shapes(value, shape):
            yield from _outermost(part, inner)


def _is_generic(value: object) -> bool:
    return bool(getattr(type(value), "__parameters__", ()))


def _class_names(shape: Shape) -> set[str]:
    return {shape["class"]} if "class" in shape else set().union(*map(_class_names, shape.get("items", ())))


def _has_as_is(shape: Shape) -> bool:
    return "as_is" in shape or any(map(_has_as_is, _inner(shape).values()))


def _has_only_fields(value: Any) -> bool:
    """Return whether an object is complete without the attributes that its validators or `__post_init__` set."""
    if is_model(value):
        return not value.__private_attributes__
    return parts_of(value).keys() >= {*getattr(value, "__dict__", ()), *(at.name for at in dataclasses.fields(value))}


def _default(field: dataclasses.Field[object]) -> object:
    default = field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
    if default is dataclasses.MISSING:
        raise ValueError(f"the stored object lacks the field {field.name!r}")
    return default


_field_annotations: Callable[[type], dict[str, object]] = functools.lru_cache(maxsize=1000)(field_annotations)


def _classes_in(wanted: Any, seen: dict[int, object]) -> Iterator[type]:
    """Yield the outermost models and dataclasses of an annotation."""
    for each in _annotations_in(wanted, seen, is_deep=False):
        if isinstance(origin := typing.get_origin(each) or each, type) and stored_fields(origin) is not None:
            yield origin


def _annotations_in(wanted: Any, seen: dict[int, object], *, is_deep: bool) -> Iterator[Any]:
    """Yield an annotation and those within it. `is_deep` adds the fields of its models and dataclasses."""
    if id(wanted) in seen:
        return
    seen[id(wanted)] = wanted
    yield wanted
    inner, origin = list(typing.get_args(wanted)), typing.get_origin(wanted) or wanted
    if type(origin).__name__ == "TypeAliasType":
        inner.append(origin.__value__)
    elif isinstance(origin, type) and stored_fields(origin) is not None:
        if is_deep and hasattr(origin, "model_fields"):
            inner += [field.annotation for field in origin.model_fields.values()]
        elif is_deep:
            inner += _field_annotations(origin).values()
    elif isinstance(origin, type) and issubclass(origin, dict | tuple):
        inner += _field_annotations(origin).values()
    for each in inner:
        yield from _annotations_in(each, seen, is_deep=is_deep)


def _marked(value: Any, shape: Shape) -> Any:
    """Give a restored value its unset fields and time zones. Its JSON stays the same."""
    if "zone" in shape and isinstance(value, datetime):
        return _in_zone(value, shape["zone"])
    if is_model(value):
        value.model_fields_set.difference_update(shape.get("unset", ()))
        if "set" in shape:
            value.model_fields_set.update(type(value).model_fields.keys() & shape["set"])
    changed = {key: new for key, part, inner in _with_shapes(value, shape) if (new := _marked(part, inner)) is not part}
    if "parts" in shape:
        for name, part in changed.items():
            object.__setattr__(value, name, part)  # It may be frozen, or validate assignments.
    elif isinstance(value, dict) and (changed or "keys" in shape):
        places, keys = {key: at for at, key in enumerate(sorted_keys(value))}, dict(enumerate(shape.get("keys", ())))
        pairs = {_marked(key, keys.get(places[key], {})): changed.get(places[key], item) for key, item in value.items()}
        value.clear()
        value.update(pairs)
    elif changed and not isinstance(value, Mapping):
        items = (parts_of(value) | changed).values()
        return type(value)(*items) if hasattr(value, "_fields") else type(value)(items)
    return value


def _in_zone(time: datetime, name: str) -> datetime:
    """Return a time in its zone. It keeps its fixed offset if this machine has other rules for the zone, or none."""
    with suppress(LookupError, ValueError, OSError):
        for fold in (0, 1):
            if (zoned := time.replace(tzinfo=ZoneInfo(name), fold=fold)).utcoffset() == time.utcoffset():
                return zoned
    return time
