"""Digests of the values around an effect, by which `once` and `run_graph` notice that a replay has other ones."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any, Final

from langchain_core.messages import BaseMessage
from pydantic import BaseModel

from tallystick._inspection.closures import captured
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.secret import Secret
from tallystick._model.serialize import argument_json

_DEPTH: Final = 8
"""How deep an argument that is not JSON is searched for parts that are."""

_ROLES: Final = ("user", "human", "assistant", "ai", "system", "developer", "tool", "function")

_LEVELS: Final = 4
_PARTS: Final = 100
_VALUES: Final = 1000
"""Limits of `captured_digest`: the levels, the parts of one value, and the values of one level."""


def arguments_digest(effect: object, args: tuple[object, ...]) -> str:
    """Return the digest of the arguments, including those of a `partial`, as far as they are JSON."""
    if isinstance(effect, functools.partial):
        args = (*effect.args, *args, effect.keywords)
    return digest_of([_comparable(each, _DEPTH) for each in args])


def captured_digest(effect: object, args: tuple[object, ...]) -> str:
    """Return the digest of the values in the closures and objects of a call.

    A counter or a connection changes it too, so a difference justifies a warning, but no refusal.
    """
    found: list[JSON] = []
    level = [effect, *args]
    for _ in range(_LEVELS):
        values, level = level[:_VALUES], []
        for value in values:
            with suppress(Exception):  # It can't be converted, or another thread is changing it.
                if (parts := _parts(value)) is None:
                    found.append(argument_json(value))
                else:
                    level += islice(parts, _PARTS)
    return digest_of(found)


def content_digest(value: object) -> str:
    """Return the digest of a value, without the ids and metadata of its messages, which differ each time."""
    return arguments_digest(None, (_content(value, _DEPTH),))


def prompt_digest(value: object) -> str:
    """Do the same for a graph's input, where a dict with a message's role and content counts without its id."""
    return arguments_digest(None, (_content(value, _DEPTH, is_prompt=True),))


def _content(value: object, depth: int, *, is_prompt: bool = False) -> object:
    inner = functools.partial(_content, depth=depth - 1, is_prompt=is_prompt)
    if is_prompt and isinstance(value, dict) and "content" in value and value.get("role", value.get("type")) in _ROLES:
        value = {name: each for name, each in value.items() if name != "id"}
    if isinstance(value, BaseMessage):
        return [str(value.text), [[each["name"], each["args"]] for each in getattr(value, "tool_calls", ())]]
    if depth and isinstance(value, Mapping | BaseModel):
        return {str(name): inner(each) for name, each in dict(value).items()}
    return [inner(each) for each in value] if depth and isinstance(value, list | tuple) else value


def _parts(value: object) -> Iterable[object] | None:
    """Return the values that a value holds, or None if it counts as a whole, as a secret does."""
    if isinstance(value, Secret | type) or inspect.ismodule(value) or hasattr(type(value), "get_secret_value"):
        return None
    if isinstance(value, functools.partial):
        return [value.func, *value.args, *value.keywords.values()]
    if inspect.isroutine(value):
        bound = [getattr(value, name, None) for name in ("__self__", "__defaults__", "__kwdefaults__")]
        return [value.__name__, *bound, *captured(value).values()]
    if isinstance(value, dict | list | tuple):
        return value.values() if isinstance(value, dict) else value
    state: Any = object.__getstate__(value)  # It is a pair if the object has slots.
    groups = state if isinstance(state, tuple) else [state]
    return [each for fields in groups if fields for each in fields.values()] or None


def _comparable(value: object, depth: int) -> JSON:
    """Return an argument as JSON, with null for the parts that cannot be converted."""
    try:
        return argument_json(value)
    except Exception:  # noqa: BLE001 - `once` takes any object, and its own serializer may raise anything
        parts = [*value.values()] if isinstance(value, Mapping) else value
        return [_comparable(each, depth - 1) for each in parts] if depth and isinstance(parts, list | tuple) else None
