"""The request of a framework's model call, in the form in which a run records it."""

from __future__ import annotations

import base64
from decimal import Decimal

import orjson

from tallystick._model.json import JSON
from tallystick._model.secret import Secret


def described(model: str, instructions: object, messages: object, tools: object, settings: object) -> dict[str, object]:
    """Return a request. Its messages become JSON text at once, since a long conversation has many parts."""
    given = {name: value for name, value in _plain(settings).items() if value is not None}
    first = {"model": model, "instructions": instructions} if instructions else {"model": model}
    return {**first, "messages": as_text(messages), "tools": _plain({"tools": tools})["tools"], "settings": given}


def as_text(value: object) -> orjson.Fragment:
    """Return the data in a framework's objects as JSON text. Other objects, such as clients, are only named."""
    return orjson.Fragment(_dumps(value))


def _plain(value: object) -> dict[str, JSON]:
    plain: dict[str, JSON] = orjson.loads(_dumps(value))
    return plain


def _dumps(value: object) -> bytes:
    return orjson.dumps(value, default=_converted, option=orjson.OPT_NON_STR_KEYS)


def _converted(value: object) -> object:
    if not isinstance(value, type) and hasattr(value, "__pydantic_serializer__") and hasattr(value, "model_dump"):
        return value.model_dump(exclude_none=True, warnings=False)
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if isinstance(value, set | frozenset | tuple):
        return list(value)
    if isinstance(value, Secret):
        return value.to_json()
    return str(value) if isinstance(value, Decimal) else f"<{getattr(value, '__name__', type(value).__name__)}>"
