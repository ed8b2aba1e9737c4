"""Read the signatures and annotations of functions that name types which exist only for type checkers."""

from __future__ import annotations

import functools
import inspect
import sys
import types
import typing
from annotationlib import Format, get_annotations
from collections.abc import Callable
from typing import Any, Final

from tallystick._inspection.closures import captured

_MISSING_NAMES: Final = 32
"""Maximum number of undefined names in one annotation. With more, it counts as `Any`."""


def signature(function: Callable[..., object]) -> inspect.Signature:
    """Do the same as `inspect.signature`, which would raise `NameError` for an undefined annotation."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def annotation(function: Callable[..., object], name: str) -> object:
    """Return the type of the parameter `name`, or of "return", whether or not the other annotations can be resolved.

    A missing annotation is `Any`, and so is each undefined name in one.
    """
    try:
        found = signature(function)
        written = found.return_annotation if name == "return" else found.parameters[name].annotation
    except TypeError, ValueError, KeyError:
        return Any
    if written is inspect.Signature.empty:
        return Any
    inner = _defining(function)
    return _resolved(written, getattr(inner, "__globals__", {}), _closure(inner))


def field_annotations(kind: type) -> dict[str, object]:
    """Return the types of the fields of a class, also the inherited ones. Each is resolved as by `annotation`."""
    found: dict[str, object] = {}
    for base in reversed(kind.__mro__):
        module = getattr(sys.modules.get(base.__module__), "__dict__", {})
        for name, written in get_annotations(base, format=Format.FORWARDREF).items():
            found[name] = _resolved(written, {**vars(base), **module}, {base.__name__: base})
    return found


def _defining(function: Callable[..., object]) -> object:
    """Return the function in whose source the annotations of a callable object are written."""
    inner = inspect.unwrap(function)
    while isinstance(inner, functools.partial):
        inner = inspect.unwrap(inner.func)
    return inner if inspect.isroutine(inner) else inspect.unwrap(type(inner).__call__)


def _closure(function: object) -> dict[str, object]:
    """Return the classes that a function uses from the functions around it."""
    return {name: value for name, value in captured(function).items() if isinstance(value, type)}


def _resolved(written: object, module: dict[str, Any], local: dict[str, object]) -> object:
    holder = types.SimpleNamespace(__annotations__={"value": written})
    local = dict(local)
    for _ in range(_MISSING_NAMES):
        try:
            return typing.get_type_hints(holder, module, local, include_extras=True)["value"]
        except NameError as error:
            if not error.name or error.name in local:
                break
            # Linters move `Sequence` and its like under TYPE_CHECKING, and `typing` has them all.
            local[error.name] = getattr(typing, error.name, Any)
        except Exception:  # noqa: BLE001 - an annotation is any expression
            break
    return Any
