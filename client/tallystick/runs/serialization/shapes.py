"""The shape of a value: what its JSON doesn't say, and is stored beside it so that the value comes back as it was.

The JSON itself can't change, since it identifies calls and runs. A shape has only positions and the names of classes,
fields, members of enums and time zones. It is a tree of dicts with these keys:

    parts     the shapes of an object's fields by name. An object is a Pydantic model or a dataclass.
    items     the shapes of a container's items, in the order of `parts_of`
    keys      the shapes of a dict's keys, in the same order
    zone      the name of a datetime's `ZoneInfo`
    enum      the names of an enum and of its member
    dict      it is a plain dict, although a union in its annotation has a class too
    class     the name of an object's class
    unset     the fields of a model that were never set
    set       those that were set, but that validation doesn't find under their alias
    as_is     the object is built without its validators or `__post_init__`, which would refuse or change the value
    changed   the object cannot be restored as it was
    types     where it has Python's common types that no annotation restores; see `common_types.py`
    cut       its JSON has only the fields of the base class that the model around it declares

The root has `has_classes` if the tree names any, and `own` if `types` alone restores the value while its annotation
doesn't. For a result without an annotation, `library` has the modules and names of its classes, if all are of
libraries. `lost` has the digest of an annotation with which the value is refused, and the reason. The root has
`fits` if the value got its classes back when it was stored, so that only a deploy can have taken one away.
`rivals` lists the classes in its unions: none of them can be the new name of a stored class. `partial` marks a step's
recorded argument whose JSON hides some of its content.

A value that was stored without a shape comes back as it did in 0.3.0, so that an open run makes the same calls again.
"""

from __future__ import annotations

import dataclasses
import functools
import operator
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from datetime import datetime
from enum import Enum
from types import MappingProxyType
from typing import Any, Final, cast
from zoneinfo import ZoneInfo

from tallystick._model.json import JSON, MAX_DEPTH, decode, dumps
from tallystick._model.serialize import check_no_masked_secret, is_model, parts_of, sorted_keys, stored_fields, to_json
from tallystick._model.shaped import Shape
from tallystick._util.lazy_imports import import_pending
from tallystick.errors import Invalid
from tallystick.runs.serialization.annotated_classes import (
    Union,
    allowed_classes,
    field_annotations,
    outermost_classes,
    unions_in,
    with_subclasses,
)
from tallystick.runs.serialization.common_types import in_zone, types_in, with_types
from tallystick.runs.serialization.lookalikes import has_lookalikes
from tallystick.runs.serialization.losses import SCALARS, Allowed, Loss, first_loss
from tallystick.runs.serialization.own_objects import is_of_library

Convert = Callable[[Any, JSON], object]
_Objects = list[tuple[Any, Shape]]

_RIVALS: Final = 20
"""A shape names the classes of its annotation's unions if there are at most this many."""


class Shapes:
    """Finds the shapes of values, and restores values with them.

    Args:
        validate: returns JSON as a type, or raises `ValueError`.
        assemble: does the same without the validators of the annotation, and keeps the objects in the JSON.
    """

    def __init__(self, validate: Convert, assemble: Convert) -> None:
        self._validate, self._assemble = validate, assemble
        self._classes: dict[int, tuple[object, dict[str, type]]] = {}
        self._choices: dict[int, tuple[object, list[Union], dict[str, Any]]] = {}

    def shape_as(self, wanted: object, value: object, stored: JSON) -> tuple[Shape, bool]:
        """Return the shape of a value for an annotation, and whether the value is known to come back unchanged.

        `stored` gains the fields of subclasses that Pydantic has left out.
        """
        objects: _Objects = []
        unions, _ = self._choices_in(wanted)
        shape = _describe(value, objects, marks_dicts=any(each.mapping for each in unions))
        if not objects:
            if any(class_names(shape)) and self._returns(wanted, value, stored, shape):  # It has enums.
                shape["fits"] = True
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
        rivals = {kind.__name__ for each in unions for kind in each.classes}
        if 1 < len(rivals) <= _RIVALS:
            shape["rivals"] = sorted(rivals)
        # Only the caller compares private attributes.
        return shape, is_exact and not any(is_model(each) and each.__private_attributes__ for each, _ in objects)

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
            for each, inner in changed():
                inner |= _with_key("types", types_in(each, enters_objects=True))
            is_built = _has_as_is(shape)
            for each, inner in changed():  # Validation by the annotation restores the fields of a generic class.
                inner["changed"] = is_built or not (_is_generic(each) and _has_only_fields(each))
        return shape | _with_key("types", types_in(value, enters_objects=False))

    def loss_in_objects(self, value: object, shape: Shape) -> Loss | None:
        """Take the result of `shape_of`, and return what the value loses even with its exact annotation."""
        for each, inner in _outermost(value, shape):
            if not _is_generic(each) and (inner.get("changed") or not _has_only_fields(each)):
                with suppress(ValueError):  # The class of its receiver may take it.
                    restored = self.restore(type(each), to_json(each), inner | {"has_classes": True})
                    if loss := cut_loss(restored, inner) or first_loss(each, restored, Allowed()):
                        return loss
        return None

    def restore(self, wanted: object, value: JSON, shape: Shape) -> object:
        """Return JSON as a type. Raises `ValueError` if it doesn't fit."""
        restored = self._with_classes(wanted, value, shape)
        if shape and (of_fields := _for_fields(restored, value, shape)) is not shape:
            if not _has_same_classes(restored, of_fields):
                with suppress(ValueError):
                    restored = self._built(wanted, value, shape)
            shape = _for_fields(restored, value, shape)
        return _marked(restored, shape, self._chosen_otherwise(wanted, restored, value, shape))

    def restore_by_names(self, value: JSON, shape: Shape) -> object:
        """Return a value with the classes in its `library`. Raises `ValueError` if one of them isn't imported."""
        kinds: list[Any] = [getattr(sys.modules.get(module), name, None) for module, name in shape["library"]]
        if not all(isinstance(kind, type) and stored_fields(kind) is not None for kind in kinds):
            raise ValueError("a class of the stored value isn't imported")
        return _marked(self._with_objects(tuple(kinds), value, shape), shape)

    def _with_classes(self, wanted: object, value: JSON, shape: Shape) -> object:
        if "has_classes" in shape and _has_as_is(shape):
            return self._built(wanted, value, shape)
        try:
            valid = self._validate(wanted, value)
        except ValueError:  # A base class may refuse the fields of its subclass.
            if _outermost_names(shape) <= {kind.__name__ for kind in outermost_classes(wanted)}:
                raise
            valid = self._built(wanted, value, shape)
        if "has_classes" in shape and not _has_same_classes(valid, shape):
            with suppress(ValueError):  # Validation converts more, such as the text of a number.
                valid = self._built(wanted, value, shape)
        return valid

    def _choices_in(self, wanted: object) -> tuple[list[Union], dict[str, Any]]:
        """Return the unions of an annotation, and its enums by name. A name that two of them have gives None."""
        if id(wanted) not in self._choices:
            enums: dict[str, Any] = {}
            for kind in {each for each in allowed_classes(wanted) if issubclass(each, Enum)}:
                enums[kind.__name__] = None if kind.__name__ in enums else kind
            self._choices[id(wanted)] = wanted, unions_in(wanted), enums
        return self._choices[id(wanted)][1:]

    def _mapping_beside(self, wanted: object, kind: type) -> object:
        """Return the member that takes a dict in a union with this class, or None."""
        return next((it.mapping for it in self._choices_in(wanted)[0] if it.mapping and kind in it.classes), None)

    def _chosen_otherwise(self, wanted: object, restored: object, value: JSON, shape: Shape) -> dict[int, object]:
        """Return, by the ids of their shapes, the enums and dicts that validation has taken for something else."""
        (unions, enums), found = self._choices_in(wanted), dict[int, object]()
        for each, stored, inner in _with_json(restored, value, shape) if unions or enums else ():
            if "enum" in inner:
                name, member = inner["enum"]
                kind = type(each) if isinstance(each, Enum) and type(each).__name__ == name else enums.get(name)
                with suppress(ValueError):  # Its name counts first, since `auto()` renumbers members.
                    if kind is not None:
                        found[id(inner)] = kind[member] if member in kind.__members__ else kind(stored)
            elif "dict" in inner and (mapping := self._mapping_beside(wanted, type(each))):
                with suppress(ValueError):
                    found[id(inner)] = self._validate(mapping, stored)
        return found

    def mistaken_class(self, wanted: object, restored: object, value: JSON, shape: Shape) -> Loss | None:
        """Return a stored object that has got another class, if that can't just be its new name.

        A value that has never had a class of its union gets the best fit, unless several have the same fields.
        """
        for each, stored, inner in _with_json(restored, value, shape):
            kind = type(each)
            if not _is_of_other_class(each, inner) or "cut" in inner or stored_fields(kind) is None:
                continue
            others = {it for union in self._choices_in(wanted)[0] if kind in union.classes for it in union.classes}
            others.discard(kind)
            is_mistaken = inner["class"] in {it.__name__ for it in others}  # It no longer takes its stored fields.
            if "fits" in shape:
                is_mistaken = is_mistaken or kind.__name__ in shape.get("rivals", ()) or _lacks_keys(each, stored)
            else:
                others = {it for it in others if stored_fields(it) == stored_fields(kind)}
            if is_mistaken or any(self._takes(it, stored) for it in others):
                return Loss(inner["class"], kind.__name__)
        return None

    def ambiguous_class(self, wanted: object, restored: object, value: JSON, shape: Shape) -> Loss | None:
        """For JSON that names no classes, return an object that another class with the same fields would also take."""
        unions = [each.classes for each in self._choices_in(wanted)[0] if has_lookalikes(each.classes)]
        if not unions or "has_classes" in shape:
            return None
        for each, stored, _ in _with_json(restored, value, named_shape(restored)):
            kind = type(each)
            others = {it for union in unions if kind in union for it in union if it is not kind}
            if any(stored_fields(it) == stored_fields(kind) and self._takes(it, stored) for it in others):
                text = (
                    f"a dict that fits both {kind.__name__} and another class of its union. Give each class a "
                    "`Literal` field that names its kind"
                )
                return Loss("dict", kind.__name__, text)
        return None

    def mistaken_dict(self, wanted: object, restored: object, value: JSON, shape: Shape) -> Loss | None:
        """For such JSON, return a dict that has lost keys to a class, although its union allows a dict too."""
        if "has_classes" in shape or not any(each.mapping for each in self._choices_in(wanted)[0]):
            return None
        for each, stored, _ in _with_json(restored, value, named_shape(restored)):
            if _lacks_keys(each, stored) and self._mapping_beside(wanted, kind := type(each)):
                text = (
                    f"a dict that would come back as {kind.__name__}, without the keys that this class lacks. Give "
                    'that model extra="forbid", or a required field that distinguishes it'
                )
                return Loss("dict", kind.__name__, text)
        return None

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
            if isinstance(value, dict) and len(annotations) == 1:  # It may stand for a class, and have its fields.
                annotations += tuple(filter(stored_fields, allowed_classes(annotations[0])))
            value, keys = value.copy(), sorted(value) if isinstance(value, dict) else range(len(value))
            for key, inner in zip(keys, shape["items"], strict=False):
                value[key] = self._with_objects(annotations, value[key], inner)
        return value

    def _class(self, wanted: object, name: str) -> type | None:
        if id(wanted) not in self._classes:  # Not every annotation can be hashed.
            self._classes[id(wanted)] = wanted, {kind.__name__: kind for kind in outermost_classes(wanted)}
        known = self._classes[id(wanted)][1]
        if name not in known:
            if known and all(kind.__name__ != name for kind in with_subclasses(known.values())):
                import_pending()
            family = with_subclasses(known.values())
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
        wanted, parts = field_annotations(kind), shape.get("parts", {})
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
        if not isinstance(given, dict):
            return self._validate(kind, value)
        if "as_is" in shape:
            return self._constructed(kind, given, shape)
        valid = self._validate(kind, value)
        if not _has_same_classes(valid, shape) and _has_only_fields(valid):  # A deploy has widened a field's union.
            with suppress(ValueError):
                if _has_same_classes(built := self._constructed(kind, given, shape), shape):
                    return built
        return valid

    def _constructed(self, kind: Any, given: dict[str, JSON], shape: Shape) -> object:
        """Return a model without running its own validators."""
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
        yield Loss(_plain_name(shape.get("class", name)), name)


def cut_loss(restored: object, shape: Shape) -> Loss | None:
    """Return an object that has lost the fields of its class, since the model around it declares only a base class."""
    for each, _, inner in _with_json(restored, None, shape):
        if "cut" in inner:
            given, base = inner["class"], type(each).__name__
            text = (
                f"a value of type {given}, which would come back as {base}, since Pydantic sends only the fields of "
                f"the class that a model declares. Annotate that field with SerializeAsAny[{base}]"
            )
            return Loss(given, base, text)
    return None


def library_classes(value: object, shape: Shape, own_package: str) -> Shape:
    """Return the key `library` for a value whose outermost objects are all of libraries, as the replies of SDKs are."""
    objects = [each for each, _ in _outermost(value, shape)]
    names = sorted({(type(each).__module__, type(each).__name__) for each in objects})
    return {"library": names} if names and all(is_of_library(each, own_package) for each in objects) else {}


def has_ignored_keys(restored: object, stored: JSON, shape: Shape) -> bool:
    """Return whether one of the objects in a shape has come back without some of its stored keys."""
    return any(
        "class" in inner and _lacks_keys(each, part) for each, part, inner in _with_json(restored, stored, shape)
    )


def class_with_renamed_field(value: object, stored: JSON) -> str:
    """Return the class of an object that has ignored a key of its JSON and has also used a default, or ""."""
    for each, part, _ in _with_json(value, stored, named_shape(value)):
        if _lacks_keys(each, part):
            own = cast("dict[str, JSON]", to_json(each))
            gained = [own[key] for key in own.keys() - part.keys()]
            # A validator may have moved a value to its new name.
            if gained and any(part[key] not in gained for key in part.keys() - own.keys() - _read_keys(type(each))):
                return type(each).__name__
    return ""


def _read_keys(kind: Any) -> set[object]:
    """Return the names and validation aliases of a model's fields."""
    fields = getattr(kind, "model_fields", {})
    aliases = (field.validation_alias for field in fields.values())
    choices = (choice for each in aliases for choice in getattr(each, "choices", [each]))
    return {*fields, *(getattr(each, "path", [each])[0] for each in choices)}


def class_names(shape: Shape) -> Iterator[str]:
    """Yield the names of the classes and enums in a shape."""
    if name := shape.get("class") or shape.get("enum", [""])[0]:
        yield name
    for inner in _inner(shape).values():
        yield from class_names(inner)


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


def has_factories(kind: Any) -> bool:
    """Return whether a class has a default that may differ from one object to the next."""
    return bool(fields_with_factories(kind))


def fields_with_factories(kind: Any) -> set[str]:
    """Return the names of the fields that have such a default."""
    fields = getattr(kind, "model_fields", {})
    if dataclasses.is_dataclass(kind):
        fields = {each.name: each for each in dataclasses.fields(kind)}
    factories = {name: each.default_factory for name, each in fields.items()}
    return {name for name, each in factories.items() if callable(each) and each not in (list, dict, set)}


def one_way_aliases(kind: Any) -> dict[str, tuple[str, str]]:
    """Return the fields of a model that it writes under one key and reads from another, each with those two keys."""
    found = {}
    for name, field in getattr(kind, "model_fields", {}).items():
        read = next(iter(getattr(field.validation_alias, "choices", ())), field.validation_alias) or name
        if isinstance(read, str) and read != (written := field.serialization_alias or name):
            found[name] = written, read
    return found


def with_read_keys(value: object, stored: JSON, validate: Callable[[JSON], object]) -> object:
    """Return a value that was made from `stored`, with the stored values of its `one_way_aliases`."""
    stored = deepcopy(stored)
    for _ in range(MAX_DEPTH):  # The parts of such a field show only once it has been read.
        missed = [
            (part, written, read)
            for each, part, _ in _with_json(value, stored, named_shape(value))
            for name, (written, read) in one_way_aliases(type(each)).items()
            if isinstance(part, dict) and written in part and read not in part and name not in each.model_fields_set
        ]
        if not missed:
            break
        for part, written, read in missed:
            part[read] = part[written]
        try:
            value = validate(stored)
        except ValueError:  # It writes what it doesn't take as input.
            break
    return value


def marked_like(value: object, other: object) -> object:
    """Give a value the unset fields and the time zones of another one."""
    return _marked(value, _describe(other, []))


def _with_key(key: str, tree: Shape) -> Shape:
    return {key: tree} if tree else {}


def _plain_name(name: str) -> str:
    return name.partition("[")[0]


def _is_of_other_class(restored: object, shape: Shape) -> bool:
    return "class" in shape and _plain_name(shape["class"]) != _plain_name(type(restored).__name__)


def _lacks_keys(restored: object, stored: JSON) -> bool:
    names = stored_fields(type(restored))
    if names is None or not isinstance(stored, dict) or not stored.keys() - names:
        return False
    with suppress(Exception):  # Aliases, extra fields and serializers also give it other keys.
        return isinstance(own := to_json(restored), dict) and len(own.keys() & stored.keys()) < len(stored)
    return False


def _for_fields(restored: object, stored: JSON, shape: Shape) -> Shape:
    """Return a shape in which each dict that has become an object has `parts`. It is the same if there is none."""
    if "items" not in shape:
        return shape
    jsons, parts = parts_of(stored), parts_of(restored)
    if isinstance(stored, dict) and stored_fields(type(restored)) is not None:
        by_key = {key: (jsons[at], shape["items"][at]) for at, key in enumerate(sorted(stored)[: len(shape["items"])])}
        found = {name: by_key.get(_json_name(restored, name)) or by_key.get(name) for name in parts}
        return {"parts": {name: _for_fields(parts[name], *each) for name, each in found.items() if each}}
    items = [inner and _for_fields(parts.get(at), jsons.get(at), inner) for at, inner in enumerate(shape["items"])]
    return shape if all(map(operator.is_, items, shape["items"], strict=False)) else shape | {"items": items}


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


def _describe(value: Any, objects: _Objects, outer: tuple[int, ...] = (), *, marks_dicts: bool = False) -> Shape:
    """Return the unset fields, enums and time zones of a value, and add its objects to `objects`."""
    if isinstance(value, Enum):
        return {"enum": [type(value).__name__, value.name]}
    if isinstance(value, datetime):
        return {"zone": value.tzinfo.key} if isinstance(value.tzinfo, ZoneInfo) and value.tzinfo.key else {}
    if type(value) in SCALARS or id(value) in outer or len(outer) >= MAX_DEPTH:  # A serializer may leave out a cycle.
        return {}
    shape: Shape = {"dict": True} if marks_dicts and isinstance(value, dict) else {}
    parts, shapes, outer = parts_of(value), {}, (*outer, id(value))
    for key, part in parts.items():
        if type(part) not in SCALARS:
            count, inner = len(objects), _describe(part, objects, outer, marks_dicts=marks_dicts)
            if inner or len(objects) > count:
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


def _outermost_names(shape: Shape) -> set[str]:
    return {shape["class"]} if "class" in shape else set().union(*map(_outermost_names, shape.get("items", ())))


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


def _marked(value: Any, shape: Shape, replaced: Mapping[int, object] = MappingProxyType({})) -> Any:
    """Give a restored value all that its shape says. `replaced` has new parts by the ids of their shapes."""
    value = _with_marks(value, shape, replaced)
    return with_types(value, shape["types"]) if "types" in shape else value


def _with_marks(value: Any, shape: Shape, replaced: Mapping[int, object]) -> Any:
    value = replaced.get(id(shape), value)
    if "zone" in shape and isinstance(value, datetime):
        return in_zone(value, shape["zone"])
    if is_model(value):
        value.model_fields_set.difference_update(shape.get("unset", ()))
        if "set" in shape:
            value.model_fields_set.update(type(value).model_fields.keys() & shape["set"])
    changed = {
        key: new
        for key, part, inner in _with_shapes(value, shape)
        if (new := _marked(part, inner, replaced)) is not part
    }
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
