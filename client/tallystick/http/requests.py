"""Reads requests strictly: names in paths, bodies of JSON, and the headers for conditions and repetitions."""

from __future__ import annotations

import asyncio
import re
from codecs import BOM_UTF8
from collections.abc import Callable, Coroutine, Mapping
from datetime import datetime
from typing import Annotated, Any, Final
from urllib.parse import unquote

from fastapi import Header, Path, Query
from fastapi.routing import APIRoute
from pydantic import AfterValidator
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import Scope

from tallystick._model.json import JSON
from tallystick._model.log import MAIN
from tallystick.errors import Invalid, Reason
from tallystick.http import limits
from tallystick.http.auth import admit_early, auth_of
from tallystick.http.conditions import refuse_other_conditions
from tallystick.http.large_bodies import check_large_body, labels_of_start
from tallystick.http.need import Action, Need, Reads
from tallystick.json_text import from_text

_UNESCAPED_PLUS: Final = re.compile(r"(:[0-9.]+) (?=[0-9:]+$)")  # The + of a zone arrives as a space in a query.
_ACTIONS: Final[Mapping[str, Action]] = {
    "append": "write",
    "create_checkpoint": "write",
    "start_run": "start",
    "send_message": "send",
    "answer_question": "answer",
}
"""The action of each route that has a body."""


def _without_quotes(text: str | None) -> str | None:
    return text[1:-1] if text and len(text) > 1 and text[0] == text[-1] == '"' else text


Name = Annotated[str, Path(description="Write a slash in it as %2F."), AfterValidator(unquote)]
Branch = Annotated[str, Query(description="The branch of the agent.")]
Cursor = Annotated[str, Query(description="The `next_cursor` of the previous page.")]
Limit = Annotated[int, Query(ge=1, le=limits.PAGE_ITEMS)]
IdempotencyKey = Annotated[
    str | None,
    Header(description="A request that is repeated with the same key has its effect once. At most 64 bytes."),
    AfterValidator(_without_quotes),
]
IfMatch = Annotated[
    str | None,
    Header(description='A State-Tag or an ETag: write only if the log still ends there. "0" is an empty log.'),
]
LastEventId = Annotated[str | None, Header(description="Continue behind this event. It takes precedence over `after`.")]


def keep_slashes_in_names(scope: Scope) -> None:
    """Keep %2F in the path, which the server has decoded. Otherwise the agent `a/runs` would look like runs of `a`."""
    raw = (scope.get("raw_path") or b"").decode("latin-1").partition("?")[0]
    parts = [unquote(part) for part in raw.split("/")]
    if "/".join(parts) != scope["path"]:  # A middleware has changed the path.
        parts = scope["path"].split("/")
    scope["path"] = "/".join(part.replace("%", "%25").replace("/", "%2F") for part in parts)


def agent_or_prefix(reads: Reads, agent: str | None, prefix: str | None) -> Need:
    """Return what a listing or a watch with these parameters reads."""
    if agent is not None and (prefix is not None or not agent):  # An empty name must not widen it to all agents.
        raise Invalid("give either the name of an agent or a prefix", metadata={"field": "agent"})
    return Need("read", agent or "", prefix or "", reads=reads)


def number_in(cursor: str, field: str = "cursor") -> int:
    """Return the number that a cursor consists of, or 0 if it is empty."""
    if not re.fullmatch(r"[0-9]{0,18}", cursor):
        raise Invalid(f"{field} is not a value that this path has returned", metadata={"field": field})
    return int(cursor or 0)


def time_in(field: str, text: str | None) -> datetime | None:
    """Return a time in the form of RFC 3339."""
    if text is None:
        return None
    try:
        time = datetime.fromisoformat(_UNESCAPED_PLUS.sub(r"\1+", text.upper()))
        if time.tzinfo is not None and time.timestamp() >= 0:
            return time
    except ValueError, OverflowError:
        pass
    raise Invalid(
        f"{field} must be a time after 1970 with its zone, as in 2030-01-31T09:00:00Z", metadata={"field": field}
    )


class StrictRoute(APIRoute):
    """A route that refuses what FastAPI would ignore or change: unknown parameters, repeated keys and huge numbers.

    It admits a request before it parses and validates the body, so that a visitor can't keep the server busy with one.
    """

    def get_route_handler(self) -> Callable[[Request], Coroutine[Any, Any, Response]]:
        """Return FastAPI's handler behind these checks."""
        handle = super().get_route_handler()
        known = [parameter.alias for parameter in self.dependant.query_params]
        takes_if_match = any(parameter.name == "if_match" for parameter in self.dependant.header_params)
        action = None if self.body_field is None else _ACTIONS[self.name]

        async def checked(request: Request) -> Response:
            for name in request.query_params:
                if name not in known and not name.startswith("_"):
                    expected = f"it takes {', '.join(known)}" if known else "it takes none"
                    raise Invalid(f"this path has no parameter {name!r:.100}; {expected}")
            if request.method != "GET":
                refuse_other_conditions(request, takes_if_match=takes_if_match)
            if request.method == "POST" and not _is_json(request) and (self.body_field or _may_be_forged(request)):
                raise HTTPException(415, "the request needs the header Content-Type: application/json")
            if request.method == "POST":
                request = _JsonRequest(request.scope, request.receive)
            if action is not None:
                labels = labels_of_start(await request.body()) if action == "start" else {}
                await admit_early(request, need := await _need_of(request, action, labels.get("workflow", "")))
                if len(body := await request.body()) > limits.SMALL_BODY_BYTES:
                    key = _without_quotes(request.headers.get("idempotency-key"))
                    check_large_body(need, body, {"id": key, **labels})
                await request.json()  # FastAPI would replace the error of a body that is no JSON.
            return await handle(request)

        return checked


def _is_json(request: Request) -> bool:
    return request.headers.get("content-type", "").partition(";")[0].strip().lower() == "application/json"


def _may_be_forged(request: Request) -> bool:
    """Return whether another site may have sent it with the user's cookies. For JSON, a browser asks first."""
    headers = request.headers
    has_token = headers.get("authorization", "").lower().startswith("bearer ")
    return "origin" in headers and headers.get("sec-fetch-site") != "same-origin" and not has_token


class _JsonRequest(Request):
    """A request whose body is read within its limit and parsed strictly, once the route or the host asks for it."""

    _content: bytes | None = None
    _parsed: list[JSON] | None = None

    async def body(self) -> bytes:
        if self._content is None:
            self._content = await _limited_body(Request(self.scope, self.receive))
        return self._content

    async def json(self) -> JSON:
        if self._parsed is None:
            try:
                text = (await self.body()).decode("utf-8-sig")
            except UnicodeDecodeError:
                raise Invalid("the body is not UTF-8", reason=Reason.INVALID_JSON, advice="") from None
            is_small = len(text) <= limits.SMALL_BODY_BYTES
            self._parsed = [from_text(text) if is_small else await asyncio.to_thread(from_text, text)]
        return self._parsed[0]


async def _need_of(request: Request, action: Action, workflow: str) -> Need:
    """Return the need of a request with a body. Anybody can send one, so this does as little with it as possible."""
    agent = unquote(request.path_params["agent"])
    if action == "write":
        return Need(action, agent, branch=request.query_params.get("branch", MAIN))
    if action != "start":
        return Need(action, agent, question_id=unquote(request.path_params.get("question", "")))
    body = (await request.body()).removeprefix(BOM_UTF8)
    return Need(action, agent, workflow=workflow, body=body.decode(errors="replace"))


async def _limited_body(request: Request) -> bytes:
    limit = auth_of(request).max_body_bytes
    too_large = f"the body is larger than the limit of {limit} bytes"
    declared = request.headers.get("content-length", "")
    if re.fullmatch(r"[0-9]{1,30}", declared) and int(declared) > limit:
        raise HTTPException(413, too_large)
    content = bytearray()
    try:
        async for chunk in request.stream():
            content += chunk
            if len(content) > limit:
                raise HTTPException(413, too_large)
    except ClientDisconnect:
        raise HTTPException(400, "the connection was closed before the end of the body") from None
    return bytes(content)
