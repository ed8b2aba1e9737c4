"""Read the errors of HTTP clients and of the SDKs of models, without importing any of those packages."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import UTC
from typing import Any, Final

_CAUSES: Final = 8
"""How many errors of a chain of `raise ... from` are read."""

_TRANSIENT_STATUSES: Final = frozenset({408, 425, 429, *range(500, 600)}) - {501, 505}
_TRANSIENT_CLASSES: Final = frozenset({
    "ConnectionError", "TimeoutError", "gaierror", "IncompleteRead",  # Python
    "NetworkError", "TimeoutException", "RemoteProtocolError",  # httpx
    "Timeout", "ChunkedEncodingError",  # requests
    "ClientConnectionError", "ClientPayloadError",  # aiohttp
    "APIConnectionError",  # openai, anthropic
    "ModelEmptyResponseError",  # pydantic_ai
})  # fmt: skip
TRANSIENT_EVENTS: Final = (
    "server_error", "server_is_overloaded", "rate_limit_exceeded",  # openai
    "api_error", "overloaded_error", "rate_limit_error", "timeout_error",  # anthropic
)  # fmt: skip
"""The types and codes of the errors that providers send in the middle of a stream, whose status was 200."""


def is_transient(error: BaseException) -> bool:
    """Return whether a request that failed with this error may succeed later. Use it as the `retry_on` of a step.

    It is true for timeouts, lost connections, a provider that fails in the middle of a stream, and the HTTP statuses
    408, 425, 429 and 5xx, except 501 and 505. It is false for all other errors, such as a 400 or a bug in the step.

    It knows the errors of `openai`, `anthropic`, `httpx`, `requests`, `aiohttp` and `urllib`, others that have a
    `status_code`, and errors that were raised `from` one of these. It doesn't know the `RuntimeError` with which
    `get_final_response` of OpenAI's Responses API refuses an incomplete stream. If you retry that error too, a reply
    that has reached the token limit is also requested again.

    Example:
        @tallystick.step(retry_on=tallystick.is_transient)
        async def think(messages):
            return await model.chat.completions.create(model="gpt-5-mini", messages=messages)
    """
    for each in _chain(error):
        if status := _status(each):
            return status in _TRANSIENT_STATUSES
        if any(kind.__name__ in _TRANSIENT_CLASSES for kind in type(each).__mro__):
            return True
        for body in _attributes(each, "body"):
            event = body.get("error", body) if isinstance(body, Mapping) else None
            if isinstance(event, Mapping) and any(event.get(name) in TRANSIENT_EVENTS for name in ("type", "code")):
                return True
    return False


def is_rejection(error: BaseException) -> bool:
    """Return whether an error, or each one of a group, has an HTTP status that another attempt would get again."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_rejection, error.exceptions))
    return any(map(_status, _chain(error))) and not is_transient(error)


def retry_after_s(error: BaseException) -> float:
    """Return the pause that the response of an error asks for, or 0 if it has no valid `Retry-After`."""
    if isinstance(error, BaseExceptionGroup):  # The next attempt may ask all those providers again.
        return max(map(retry_after_s, error.exceptions))
    for headers in (found for each in _chain(error) for found in _attributes(each, "headers")):
        with suppress(AttributeError, KeyError, TypeError, ValueError, OverflowError):
            named = {name.lower(): value for name, value in headers.items()}
            exact_ms = named.get("retry-after-ms")
            pause_s = float(exact_ms) / 1000 if exact_ms else _seconds(named["retry-after"])
            if 0 <= pause_s < math.inf:
                return pause_s
    return 0.0


def _status(error: BaseException) -> int:
    statuses = _attributes(error, "status_code", "status")
    return next((each for each in statuses if isinstance(each, int) and 300 <= each < 600), 0)


def _seconds(header: str) -> float:
    with suppress(ValueError):
        return float(header)
    from email.utils import parsedate_to_datetime  # It is slow to import, and seldom needed.

    until = parsedate_to_datetime(header)
    return until.replace(tzinfo=until.tzinfo or UTC).timestamp() - time.time()


def _chain(error: BaseException) -> Iterator[BaseException]:
    for _ in range(_CAUSES):
        yield error
        cause = error.__cause__ or vars(error).get("reason")  # urllib keeps it there.
        if not isinstance(cause, BaseException):
            return
        error = cause


def _attributes(error: BaseException, *names: str) -> list[Any]:
    """Return those of the attributes that the error or its response has. A property may raise anything."""
    found = []
    for name in names:
        with suppress(Exception):
            found.append(getattr(error, name))
        with suppress(Exception):
            found.append(getattr(getattr(error, "response", None), name))
    return found
