"""Errors as problem details (RFC 9457), with the reason of the store."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from http import HTTPStatus
from typing import Final

from fastapi.exceptions import RequestValidationError
from starlette.exceptions import HTTPException
from starlette.responses import Response

from tallystick import errors
from tallystick._model.json import dumps
from tallystick._warnings import WarningCode, warn
from tallystick.errors import Reason, TallystickError
from tallystick.http.answers import HEADERS
from tallystick.http.models import Problem

MEDIA_TYPE: Final = "application/problem+json"
HANDLED: Final = (TallystickError, HTTPException, RequestValidationError)

_BY_REASON: Final = {
    Reason.UNAUTHENTICATED: 401,
    Reason.SEQ_CONFLICT: 412,
    Reason.TOO_LARGE: 413,
    Reason.INVALID_OPERATION: 422,
    Reason.SCHEMA_VIOLATION: 422,
    Reason.KEY_REUSED: 422,
    Reason.RUN_QUOTA: 429,
    Reason.INBOX_QUOTA: 429,
    Reason.CONNECTION_QUOTA: 429,
}
_BY_CLASS: Final = {
    errors.Invalid: 400,
    errors.Denied: 403,
    errors.NotFound: 404,
    errors.Compacted: 410,
    errors.Refused: 409,
    errors.Unavailable: 503,
    errors.Undecided: 504,
    TallystickError: 500,
}
_OF_STATUS: Final = {401: Reason.UNAUTHENTICATED, 403: Reason.DENIED, 413: Reason.TOO_LARGE, 503: Reason.OVERLOADED}
_ADVICE: Final = {
    Reason.SEQ_CONFLICT: "Read the state again, and repeat the request with its tag.",
    Reason.CHECKPOINT_EXISTS: "Choose another name.",
    Reason.INVALID_NAME: "Use up to 200 letters, digits and characters of . _ : / @ -",
    Reason.COMPACTED: "Choose a later point. To watch again, read the state and pass its revision as `after`.",
}
"""Replaces advice that speaks of Python."""
_OF_SERVER: Final = {
    500: ("the store has failed", "The log of the server has the cause."),
    503: ("the store is not available, and nothing was changed", "Repeat the request."),
    504: (
        "the store has not answered, so the request may have had its effect",
        "Repeat the request with the Idempotency-Key that it had, or with the idempotency_key in the metadata.",
    ),
}
"""The messages of these errors name nodes and folders, so they go only to the log."""
_UNKNOWN_PATH: Final = (
    "/openapi.json lists the paths. If a name contains a slash, write it as %2F. If you did, a proxy has decoded it: "
    "make the proxy pass the path on unchanged. In nginx, proxy_pass must have no path, not even a slash at its end."
)
_SHOWN_FIELDS: Final = 5

logger = logging.getLogger(__name__)


def problem_of(error: Exception) -> Problem:
    """Describe one of the `HANDLED` errors."""
    if isinstance(error, RequestValidationError):
        wrong = (f"{'.'.join(map(str, each['loc'])):.100}: {each['msg']}" for each in error.errors()[:_SHOWN_FIELDS])
        return _problem(400, Reason.INVALID_REQUEST, "; ".join(wrong))
    if isinstance(error, HTTPException):
        is_unknown = error.status_code == HTTPStatus.NOT_FOUND and error.detail == HTTPStatus.NOT_FOUND.phrase
        advice = _UNKNOWN_PATH if is_unknown else ""
        reason = _OF_STATUS.get(error.status_code, Reason.INVALID_REQUEST)
        return _problem(error.status_code, reason, str(error.detail), advice)
    if not isinstance(error, TallystickError):
        raise error
    status = _BY_REASON.get(error.reason) or next(code for kind, code in _BY_CLASS.items() if isinstance(error, kind))
    if status not in _OF_SERVER:
        return _problem(status, error.reason, error.message, _ADVICE.get(error.reason, error.advice), error.metadata)
    warn(logger, "a request has failed: %s", error, code=WarningCode.REQUEST_FAILED)
    key = {name: value for name, value in error.metadata.items() if name == "idempotency_key"}
    return _problem(status, error.reason, *_OF_SERVER[status], key)


def response_to(error: Exception) -> Response:
    """Return the answer to one of the `HANDLED` errors."""
    problem = problem_of(error)
    headers = dict(HEADERS)
    if is_temporary(problem):
        headers["Retry-After"] = "1"
    if problem["status"] == HTTPStatus.UNAUTHORIZED:
        headers["WWW-Authenticate"] = "Bearer"
    if isinstance(error, HTTPException):
        headers.update(error.headers or {})
    return Response(dumps(problem), problem["status"], headers, MEDIA_TYPE)


def is_temporary(problem: Problem) -> bool:
    """Return whether the same request may succeed later."""
    return problem["status"] in (429, 503, 504)


def _problem(
    status: int, reason: Reason, detail: str, advice: str = "", metadata: Mapping[str, str] | None = None
) -> Problem:
    return Problem(
        type="about:blank",
        title=HTTPStatus(status).phrase,
        status=status,
        detail=detail.encode(errors="backslashreplace").decode(),
        reason=reason.value,
        advice=advice,
        metadata=dict(metadata or {}),
    )
