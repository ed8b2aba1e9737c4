"""Find the classes and unions in an annotation."""

from __future__ import annotations

import functools
import types
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from typing import Any, Final, NamedTuple

from tallystick._model.digests import digest_of
from tallystick._model.serialize import stored_fields
from tallystick._util import signatures

field_annotations: Callable[[type], dict[str, object]] = functools.lru_cache(maxsize=1000)(signatures.field_annotations)

_UNIONS: Final = (typing.Union, types.UnionType)
_PLAIN: Final = (str, bytes, int, float, bool, list, dict, types.NoneType)


class Union(NamedTuple):
    """A union with models or dataclasses. `mapping` is its member that takes a dict, or None."""

    classes: list[type]
    mapping: object


def outermost_classes(wanted: object) -> list[type]:
    """Return the outermost models and dataclasses of an annotation."""
    return [kind for kind in _classes(_annotations_in(wanted, {}, is_deep=False)) if stored_fields(kind) is not None]


def allowed_classes(wanted: object) -> list[type]:
    """Return the models, dataclasses and enums in an annotation and in their fields, with their subclasses."""
    kinds = _classes(_annotations_in(wanted, {}, is_deep=True))
    return with_subclasses(each for each in kinds if issubclass(each, Enum) or stored_fields(each) is not None)


def annotation_digest(wanted: object) -> str:
    """Return a digest of the names of the types in an annotation and in its fields. All processes get the same."""
    return digest_of([kind.__name__ for kind in _classes(_annotations_in(wanted, {}, is_deep=True))])


def unions_in(wanted: object) -> list[Union]:
    """Return the unions in an annotation and in its fields that offer a choice between objects."""
    found = []
    for each in _annotations_in(wanted, {}, is_deep=True):
        if typing.get_origin(each) in _UNIONS:
            mapping = next(
                (it for it in typing.get_args(each) if (typing.get_origin(it) or it) in (dict, Mapping)), None
            )
            if len(classes := outermost_classes(each)) + (mapping is not None) > 1:
                found.append(Union(classes, mapping))
    return found


def rivals_of_text(wanted: object) -> set[str]:
    """Return the names of the classes that share a union with `str` and may take its values, as in `date | str`."""
    annotations = _annotations_in(wanted, {}, is_deep=False)
    unions = (typing.get_args(each) for each in annotations if typing.get_origin(each) in _UNIONS)
    members = (each for union in unions if str in union for each in _classes(union))
    return {each.__qualname__ for each in members if each not in _PLAIN and stored_fields(each) is None}


def with_subclasses(kinds: Iterable[type]) -> list[type]:
    """Return some classes and their subclasses at any depth."""
    family = list(kinds)
    for kind in family:
        family += type.__subclasses__(kind)
    return family


def _classes(annotations: Iterable[object]) -> Iterator[type]:
    return (kind for each in annotations if isinstance(kind := typing.get_origin(each) or each, type))


def _annotations_in(wanted: Any, seen: dict[int, object], *, is_deep: bool) -> Iterator[Any]:
    """Yield an annotation and those within it. `is_deep` adds the fields of its models and dataclasses."""
    if id(wanted) in seen:
        return
    seen[id(wanted)] = wanted
    yield wanted
    inner, origin = list(typing.get_args(wanted)), typing.get_origin(wanted) or wanted
    if type(origin).__name__ == "TypeAliasType":
        inner.append(origin.__value__)
    elif isinstance(origin, typing.TypeVar):
        with suppress(NameError):  # Its bound may exist only for type checkers.
            inner += [origin.__bound__, *origin.__constraints__]
    elif isinstance(origin, type) and stored_fields(origin) is not None:
        if is_deep and hasattr(origin, "model_fields"):
            inner += [field.annotation for field in origin.model_fields.values()]
        elif is_deep:
            inner += field_annotations(origin).values()
    elif isinstance(origin, type) and issubclass(origin, dict | tuple):
        inner += field_annotations(origin).values()
    for each in inner:
        yield from _annotations_in(each, seen, is_deep=is_deep)
