"""What distinguishes the functions of two calls of `Agent.edit_context`, since a replay doesn't call them."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import MISSING, fields, is_dataclass
from functools import partial
from itertools import islice
from types import ModuleType
from typing import Any, Final

from tallystick._inspection.closures import captured, lambda_text
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.outline import OUTLINED_VALUES, is_record
from tallystick._model.serialize import is_model, to_json
from tallystick.errors import Invalid
from tallystick.runs.call_identity.implicit_inputs import attribute_names

_OBJECT_DEPTH: Final = 4


def name_of(function: object, *, by_text: bool = True) -> str:
    """Return the name of a function, the text of a lambda if it is known, or "" for another callable."""
    return (by_text and lambda_text(_unbound(function))) or getattr(_unbound(function), "__name__", "")


def input_digests(function: object, *, as_identity: bool = False) -> dict[str, str]:
    """Return digests of the values that a function brings along. They are to an edit what arguments are."""
    digests, unsure = {}, list[str]()
    for name, value in _inputs(function).items():
        with suppress(Invalid, RuntimeError):  # It contains itself, or another thread is changing it.
            digests[name] = digest_of(to_json(_comparable(value, unsure)))
    if as_identity and unsure:
        raise Invalid(
            f"the function of agent.edit_context has captured {unsure[0]}, whose default_factory may give a replay "
            "another value. Give the edit a `key`"
        )
    return digests


def deep_digest(function: object) -> str:
    """Return a digest of the texts in objects that lie too deep for `input_digests`, or "" if there are none.

    They may belong to a connection, so they can't identify an edit. But they show if two equal edits are swapped.
    """
    values, texts = [(value, 0) for value in _inputs(function).values()], list[JSON]()
    for value, depth in values:
        if isinstance(value, str):
            texts += [ascii(value)] if depth > 1 else []
        elif isinstance(value, dict | list | tuple):
            parts = value.values() if isinstance(value, dict) else value
            with suppress(RuntimeError):  # Another thread is changing it.
                values += [(each, depth) for each in islice(parts, OUTLINED_VALUES - len(values))]
        elif depth < _OBJECT_DEPTH and not callable(value):
            names = _public_attributes(value)[: OUTLINED_VALUES - len(values)]
            values += [(getattr(value, name, None), depth + (not is_record(value))) for name in names]
    return digest_of(texts) if texts else ""


def _comparable(value: object, unsure: list[str], *, is_inner: bool = False) -> object:
    """Return a value as plain data. A function gives its name and values, and an object its public attributes.

    This goes only one function or object deep, since it would otherwise lead through the connections of a client.
    """
    part = partial(_comparable, unsure=unsure, is_inner=is_inner)
    if is_model(value) or is_dataclass(type(value)):
        return {name: part(getattr(value, name, None)) for name in _given_fields(value, unsure)}
    if isinstance(value, Mapping):
        return {key: part(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [part(item) for item in value]
    if isinstance(value, BaseException):  # A replay may not have its class or all its attributes.
        return "error"
    if inspect.isfunction(_unbound(value)) and not is_inner and (inputs := _inputs(value)):
        return [name_of(value), part([*inputs.values()], is_inner=True)]
    with suppress(Invalid, TypeError, ValueError):
        return name_of(value) if callable(value) else to_json(value)
    names = [] if is_inner else _public_attributes(value)
    return {name: part(getattr(value, name, None), is_inner=True) for name in names} or None


def _public_attributes(value: object) -> list[str]:
    """Those of modules and of Tallystick's own objects may differ in a replay, so they are left out."""
    if isinstance(value, ModuleType) or type(value).__module__.startswith("tallystick."):
        return []
    return [name for name in attribute_names(value) if not name.startswith("_")]


def _given_fields(value: Any, unsure: list[str]) -> list[str]:
    """Name the fields that don't come from defaults, since a deploy may add those and a factory may vary them."""
    if is_model(value):
        return list(value.model_fields_set)
    given = []
    for field in fields(value):
        if field.default_factory in (MISSING, list, dict, set):
            default = field.default if field.default_factory is MISSING else field.default_factory()
            with suppress(ValueError):  # The comparison of an array has no truth value.
                if getattr(value, field.name, default) != default:
                    given.append(field.name)
        else:  # A dataclass doesn't record whether the factory was used.
            unsure.append(f"{type(value).__name__}.{field.name}")
    return given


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
