"""Read the errors of HTTP clients and of the SDKs of models, without importing any of those packages."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC
from functools import partial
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
    "ModelTimeoutError",  # agents
    "ModelEmptyResponseError", "ModelRequestTimeout", "ModelConnectionError", "ModelRateLimitError",  # pydantic_ai
    "ModelUnavailableError", "ModelServerError",
})  # fmt: skip
_EMPTY_ACCOUNTS: Final = ("insufficient_quota", "billing_error", "ModelQuotaExceededError")
"""How OpenAI, Anthropic and Pydantic AI say that an account has no credit left, which may come with a 429."""
TRANSIENT_EVENTS: Final = (
    "server_error", "server_is_overloaded", "rate_limit_exceeded",  # openai
    "api_error", "overloaded_error", "rate_limit_error", "timeout_error",  # anthropic
)  # fmt: skip
"""The types and codes of the errors that providers send in the middle of a stream, whose status was 200."""


def is_transient(error: BaseException) -> bool:
    """Return whether a request that failed with this error may succeed later. Use it as the `retry_on` of a step.

    It is true for timeouts, lost connections, a provider that fails in the middle of a stream, and the HTTP statuses
    408, 425, 429 and 5xx, except 501 and 505. It is false for all other errors, such as a 400, an account without
    credit or a bug in the step. If the response has the header `x-should-retry`, or the error has LangChain's
    `is_retryable`, that decides.

    It knows the errors of `openai`, `anthropic`, `httpx`, `requests`, `aiohttp` and `urllib`, others that have a
    `status_code`, and errors that were raised `from` one of these. It doesn't know the `RuntimeError` with which
    `get_final_response` of OpenAI's Responses API refuses an incomplete stream. If you retry that error too, a reply
    that has reached the token limit is also requested again.

    Example:
        @tallystick.step(retry_on=tallystick.is_transient)
        async def think(messages):
            return await model.chat.completions.create(model="gpt-5-mini", messages=messages)
    """
    if any(kind in _EMPTY_ACCOUNTS for each in _chain(error) for kind in _kinds(each)):
        return False
    if (verdict := _headers(error).get("x-should-retry")) in ("true", "false"):
        return verdict == "true"
    for each in _chain(error):
        if said := [found for found in _attributes(each, "is_retryable") if isinstance(found, bool)]:
            return said[0]
        if status := _status(each):
            return status in _TRANSIENT_STATUSES
        if any(kind in _TRANSIENT_CLASSES or kind in TRANSIENT_EVENTS for kind in _kinds(each)):
            return True
    return False


def is_rejection(error: BaseException) -> bool:
    """Return whether an error, or each one of a group, has an HTTP status that another attempt would get again."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_rejection, error.exceptions))
    return any(map(_status, _chain(error))) and not is_transient(error)


def retry_after_s(error: BaseException) -> float:
    """Return the pause that an error or its response asks for, or 0 if they name no valid one."""
    if isinstance(error, BaseExceptionGroup):  # The next attempt may ask all those providers again.
        return max(map(retry_after_s, error.exceptions))
    headers = _headers(error)
    pauses: list[Callable[[], float]] = [
        lambda: float(headers["retry-after-ms"]) / 1000,
        lambda: _seconds(headers["retry-after"]),
        *(partial(_asked_s, each) for each in _chain(error)),
    ]
    for pause in pauses:
        with suppress(AttributeError, LookupError, TypeError, ValueError, OverflowError):
            if 0 <= (pause_s := pause()) < math.inf:
                return pause_s
    return 0.0


def _asked_s(error: Any) -> float:
    """Gemini names its pause in the body. Pydantic AI reads it from there, and Google's own SDK doesn't."""
    if getattr(error, "retry_after", None) is not None:
        return float(error.retry_after)
    delays = [each["retryDelay"] for each in error.details["error"]["details"] if "retryDelay" in each]
    return float(delays[0].removesuffix("s"))


def _headers(error: BaseException) -> dict[str, str]:
    """Return the headers of the response that has led to an error, with their names in lower case."""
    found: dict[str, str] = {}
    for headers in (headers for each in _chain(error) for headers in _attributes(each, "headers")):
        with suppress(AttributeError, TypeError):
            found = {name.lower(): value for name, value in headers.items()} | found
    return found


def _kinds(error: BaseException) -> list[str]:
    """Return the names of an error's classes, and the type and the code that the provider has given it."""
    events = [body.get("error", body) for body in _attributes(error, "body") if isinstance(body, Mapping)]
    given = [str(event.get(name)) for event in events if isinstance(event, Mapping) for name in ("type", "code")]
    return [*(kind.__name__ for kind in type(error).__mro__), *given]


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
