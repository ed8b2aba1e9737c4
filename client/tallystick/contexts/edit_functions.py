"""What distinguishes the functions of two calls of `Agent.edit_context`, since a replay doesn't call them."""

from __future__ import annotations

import inspect
from contextlib import suppress
from functools import partial
from tokenize import TokenError
from types import SimpleNamespace

from tallystick._inspection.closures import captured
from tallystick._model.conversion import to_json
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.errors import Invalid
from tallystick.runs.pitfalls import plain_fields


def name_of(function: object) -> str:
    """Return the name of a function, or "" for another callable."""
    return getattr(_unbound(function), "__name__", "")


def plain_inputs(function: object) -> dict[str, str]:
    """Return digests of the JSON values that a function brings along. They are to an edit what arguments are."""
    return plain_fields(SimpleNamespace(**_inputs(function)))


def fingerprint(function: object) -> str:
    """Return a digest that also covers objects and the text of a lambda.

    It serves only for a warning, since a new field or an edited file changes it although the edit is the same.
    """
    parts: list[JSON] = []
    for value in _inputs(function).values():
        with suppress(Invalid, TypeError, ValueError, RuntimeError):
            parts.append(digest_of(to_json(value)))
    if inspect.isfunction(inner := _unbound(function)) and inner.__name__ == "<lambda>":
        with suppress(OSError, SyntaxError, TokenError):
            parts.append("".join(inspect.getsource(inner).split()))
    return digest_of(parts)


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
