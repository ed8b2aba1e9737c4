"""Puts the routes, the authorization and the answers to errors together."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Any, Final

from fastapi import APIRouter, FastAPI
from fastapi.openapi.utils import get_openapi
from fastapi.routing import APIRoute
from pydantic import TypeAdapter
from starlette.exceptions import HTTPException
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from tallystick._version import __version__
from tallystick.http import agents, event_stream, limits, models, problems, runs
from tallystick.http.answers import HEADERS, answer
from tallystick.http.auth import Auth, BearerAuth
from tallystick.http.conditions import STATE_TAG, refuse_other_conditions
from tallystick.http.requests import keep_slashes_in_names

_STREAM_PATH: Final = re.compile(r"/v1/(?:events|agents/[^/]+/runs/[^/]+/output)")
_BEARER_ROUTES: Final = APIRouter()


def application(auth: Auth) -> FastAPI:
    """Return the API, whose requests `auth` admits."""
    app = FastAPI(docs=None, redirect_slashes=False, generate_unique_id_function=lambda r: r.name)
    app.state.auth = auth
    for router in (agents.router, runs.router, *([_BEARER_ROUTES] if isinstance(auth, BearerAuth) else [])):
        app.include_router(router)
    for kind in problems.HANDLED:
        app.add_exception_handler(kind, _answer_error)
    app.add_middleware(_Entrance, auth=auth)
    if isinstance(auth, BearerAuth) and auth.origins:
        app.add_middleware(
            CORSMiddleware,
            allow_origins=list(auth.origins),
            allow_credentials=True,
            allow_methods=["GET", "POST", "DELETE"],
            allow_headers=["*"],  # Libraries for tracing and for streams add headers of their own.
            expose_headers=["ETag", STATE_TAG, "Location", "Retry-After"],
        )
    app.openapi = cache(lambda: _document(app, needs_token=isinstance(auth, BearerAuth)))  # type: ignore[method-assign]
    return app


@_BEARER_ROUTES.post("/v1/session", status_code=204)
async def open_session(request: Request) -> Response:
    """Set a cookie that opens the event streams, since `EventSource` can't send the token. It opens nothing else."""
    refuse_other_conditions(request)
    auth: BearerAuth = request.app.state.auth
    response = Response(status_code=204, headers=HEADERS)
    is_secure = "https" in (request.url.scheme, request.headers.get("origin", "").partition(":")[0])
    response.set_cookie(
        auth.cookie_name(request), auth.cookie_for(request), secure=is_secure, httponly=True, samesite="strict"
    )
    return response


@_BEARER_ROUTES.delete("/v1/session", status_code=204)
async def close_session(request: Request) -> Response:
    """Remove that cookie from the browser."""
    refuse_other_conditions(request)
    response = Response(status_code=204, headers=HEADERS)
    response.delete_cookie(request.app.state.auth.cookie_name(request))
    return response


async def _answer_error(request: Request, error: Exception) -> Response:
    response = problems.response_to(error)
    if "allow" in response.headers:  # Starlette names only the method of the first route with this path.
        routes = (route for router in (agents.router, runs.router, _BEARER_ROUTES) for route in router.routes)
        path = _path_of(request.scope)
        matching = (each for each in routes if isinstance(each, APIRoute) and each.path_regex.match(path))
        response.headers["allow"] = (
            ", ".join(sorted(each for route in matching for each in route.methods or ())) or "GET"
        )
    return response


def _path_of(scope: Scope) -> str:
    """Return the path below the place at which the application is mounted."""
    path: str = scope["path"]
    return path.removeprefix(scope.get("root_path", ""))


class _Entrance:
    """Gives each request the store of its caller, and counts those that stay open."""

    def __init__(self, app: ASGIApp, auth: Auth) -> None:
        self._app, self._auth = app, auth
        self._open_streams = 0
        self._starting = asyncio.Semaphore(limits.STREAMS_STARTED)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        scope = dict(scope)  # The host's middleware may look at the path afterwards.
        keep_slashes_in_names(scope)
        if _path_of(scope) == "/healthz" and scope["method"] in ("GET", "HEAD"):  # A probe has no token or host name.
            await answer({"status": "ok"})(scope, receive, send)
            return
        is_stream = _STREAM_PATH.fullmatch(_path_of(scope)) is not None
        stays_open = is_stream or b"wait_s" in scope["query_string"]
        with ExitStack() as stack:
            try:
                scope["tallystick.store"] = stack.enter_context(
                    self._auth.enter(Request(scope), takes_cookie=is_stream)
                )
                if stays_open:
                    stack.enter_context(self._counted())
                    async with self._starting:  # Calls would time out during a pass in which thousands start.
                        await asyncio.sleep(0)
            except problems.HANDLED as error:
                await problems.response_to(error)(scope, receive, send)
                return
            await self._app(scope, receive, send)

    @contextmanager
    def _counted(self) -> Iterator[None]:
        if self._open_streams >= limits.OPEN_STREAMS:
            raise HTTPException(503, f"the server already has {limits.OPEN_STREAMS} open streams, the maximum")
        self._open_streams += 1
        try:
            yield
        finally:
            self._open_streams -= 1


def _document(app: FastAPI, *, needs_token: bool) -> dict[str, Any]:
    """Return the OpenAPI document, with problem details in place of FastAPI's own errors."""
    document = get_openapi(title="Tallystick", version=__version__, routes=app.routes)
    schemas = document["components"]["schemas"]
    for name in ("HTTPValidationError", "ValidationError"):
        del schemas[name]
    events = []
    for name, model in models.RUN_EVENTS.items():
        schemas[model.__name__] = TypeAdapter(model).json_schema(ref_template="#/components/schemas/{model}")
        schemas[model.__name__].pop("$defs", None)  # Other routes have added those.
        members = {"event": {"const": name}, "data": {"$ref": f"#/components/schemas/{model.__name__}"}}
        events.append({"type": "object", "properties": members, "required": list(members)})
    schemas["RunEvent"] = {"description": "The name of a server-sent event, and its parsed data.", "oneOf": events}
    output = document["paths"]["/v1/agents/{agent}/runs/{run}/output"]["get"]["responses"]["200"]
    output["content"] = {event_stream.MEDIA_TYPE: {"schema": {"$ref": "#/components/schemas/RunEvent"}}}
    for name, schema in schemas.items():
        if name.startswith("New"):  # Generators of types take a member with a default for one that is always there.
            for member in schema["properties"].values():
                member.pop("default", None)
    content = {problems.MEDIA_TYPE: {"schema": {"$ref": "#/components/schemas/Problem"}}}
    for operation in (operation for path in document["paths"].values() for operation in path.values()):
        operation["responses"].pop("422", None)
        operation["responses"]["4XX"] = {"description": "The request was refused.", "content": content}
        operation["responses"]["5XX"] = {"description": "The store has not served the request.", "content": content}
    if needs_token:
        document["components"]["securitySchemes"] = {"bearer": {"type": "http", "scheme": "bearer"}}
        document["security"] = [{"bearer": []}]
    return document
