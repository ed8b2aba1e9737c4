"""What distinguishes the functions of two calls of `Agent.edit_context`, since a replay doesn't call them."""

from __future__ import annotations

import inspect
from contextlib import suppress
from dataclasses import MISSING, fields, is_dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any

from tallystick._inspection.closures import captured, lambda_text
from tallystick._model.conversion import is_model, to_json
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.errors import Invalid
from tallystick.runs.pitfalls import plain_fields


def name_of(function: object, *, by_text: bool = True) -> str:
    """Return the name of a function, the text of a lambda if it is known, or "" for another callable."""
    return (by_text and lambda_text(_unbound(function))) or getattr(_unbound(function), "__name__", "")


def plain_inputs(function: object) -> dict[str, str]:
    """Return digests of the JSON values that a function brings along. They are to an edit what arguments are."""
    inputs = _inputs(function)
    for name, value in list(inputs.items()):
        inputs |= {f"{name}.{field}": getattr(value, field, None) for field in sorted(_required_fields(value))}
    return plain_fields(SimpleNamespace(**inputs))


def fingerprint(function: object) -> str:
    """Return a digest of all values of a function, including objects and other functions.

    It doesn't identify an edit, since a new field or a renamed variable would then make the same edit again.
    """
    parts: list[JSON] = []
    for value in _inputs(function).values():
        with suppress(Invalid, TypeError, ValueError, RuntimeError):
            parts.append((callable(value) and name_of(value)) or digest_of(to_json(value)))
    return digest_of(parts)


def _required_fields(value: Any) -> list[str]:
    """Name the fields of a model or dataclass that have no default. A deploy or a factory may change the others."""
    if is_model(value):
        return [name for name, field in type(value).model_fields.items() if field.is_required()]
    if is_dataclass(value):
        return [field.name for field in fields(value) if field.default is MISSING and field.default_factory is MISSING]
    return []


def _unbound(function: object) -> object:
    return function.func if isinstance(function, partial) else function


def _inputs(function: object) -> dict[str, object]:
    inner = _unbound(function)
    named = captured(inner) | (getattr(inner, "__kwdefaults__", None) or {})
    unnamed = [*(getattr(inner, "__defaults__", None) or ())]
    if isinstance(function, partial):
        named |= function.keywords
        unnamed += function.args
    if not inspect.isfunction(inner):
        named["self"] = getattr(inner, "__self__", inner)
    return named | {f"argument {number}": value for number, value in enumerate(unnamed, 1)}
