"""The HTTP API as plain JSON, and what a later version may not do to it.

`document` is what the OpenAPI document of `tallystick http` promises. `exchanges` is what a mounted API really answers,
and what its `allow` is asked.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import httpx2
import uvicorn
from fastapi import FastAPI

import release  # noqa: F401

import tallystick
import tallystick.http
from checking import WITHIN_S, command_line, connect, environment, until
from nodes import Failed
from reading import differences

SERVER_PORT = 23592
SECRET = "this-secret-protects-nothing-else"
NEED = ("action", "agent", "prefix", "context", "workflow")
HEADERS = ("content-type", "etag", "location", "retry-after", "www-authenticate", "allow")
LOWER_BOUNDS, UPPER_BOUNDS = ("minimum", "exclusiveMinimum", "minLength", "minItems"), ("maximum", "exclusiveMaximum", "maxLength", "maxItems")


# The OpenAPI document.


def fields(schema: dict[str, Any], schemas: dict[str, Any], path: str, *, is_required: bool) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield a value and all its members, each with its path and its rules."""
    forms = [schemas[each["$ref"].rpartition("/")[2]] if "$ref" in each else each for each in schema.get("anyOf", [schema])]
    rules = {"types": sorted({each.get("type", "any") for each in forms}), "required": is_required}
    for form in (*forms, schema):
        rules |= {key: form[key] for key in ("enum", "default", "format", *LOWER_BOUNDS, *UPPER_BOUNDS) if key in form}
    yield path, rules
    for form in forms:
        for name, member in form.get("properties", {}).items():
            yield from fields(member, schemas, f"{path}.{name}", is_required=name in form.get("required", ()))
        if form.get("items"):
            yield from fields(form["items"], schemas, f"{path}[]", is_required=False)


def described(document: dict[str, Any]) -> dict[str, Any]:
    schemas, routes = document["components"]["schemas"], {}
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            takes, gives = {}, {}
            for each in operation.get("parameters", ()):
                takes.update(fields(each["schema"], schemas, f"{each['in']} {each['name']}", is_required=each.get("required", False)))
            body = operation.get("requestBody", {})
            for kind, content in body.get("content", {}).items():
                takes.update(fields(content["schema"], schemas, f"{kind} body", is_required=body.get("required", False)))
            for status, answer in operation["responses"].items():
                for kind, content in (answer.get("content") or {"empty": {}}).items():
                    gives.update(fields(content.get("schema", {}), schemas, f"{status} {kind} answer", is_required=True))
            routes[f"{method.upper()} {path}"] = {"name": operation["operationId"], "takes": takes, "gives": gives}
    return {"schemas": sorted(schemas), **routes}  # Generated clients use the names of schemas and operations.


def document_breaks(old: dict[str, Any], new: dict[str, Any]) -> Iterator[str]:
    """A route has to take all that it took, and to give all that it gave, in no other type."""
    yield from (f"the schema {name} is gone" for name in old["schemas"] if name not in new["schemas"])
    for route, was in old.items():
        if route == "schemas":
            continue
        if (now := new.get(route)) is None or now["name"] != was["name"]:
            yield f"the route {route} is gone, or is no longer called {was['name']}"
            continue
        for side, still_fits in (("takes", _takes_as_much), ("gives", _gives_as_much)):
            for path, rules in was[side].items():
                if path not in now[side] or not still_fits(rules, now[side][path]):
                    yield f"{route}: {path} is {now[side].get(path, 'gone')}, was {rules}"
        for path, rules in now["takes"].items():
            if rules["required"] and path not in was["takes"] and path.rpartition(".")[0] in ("", *was["takes"]):
                yield f"{route}: the new {path} is required"


def _takes_as_much(was: dict[str, Any], now: dict[str, Any]) -> bool:
    return (
        (now["types"] == ["any"] or set(was["types"]) <= set(now["types"]))
        and was["required"] >= now["required"]
        and was.get("default") == now.get("default")
        and ("enum" not in now or ("enum" in was and set(was["enum"]) <= set(now["enum"])))
        and all(key in was and now[key] <= was[key] for key in LOWER_BOUNDS if key in now)
        and all(key in was and now[key] >= was[key] for key in UPPER_BOUNDS if key in now)
    )


def _gives_as_much(was: dict[str, Any], now: dict[str, Any]) -> bool:
    return (
        (was["types"] == ["any"] or set(now["types"]) <= set(was["types"]))
        and was["required"] <= now["required"]
        and was.get("format") in (None, now.get("format"))
        and set(was.get("enum", ())) <= set(now.get("enum", ()))
    )


# Requests and their answers.


@tallystick.workflow
async def turn(agent, text, *, then="end"):
    await tallystick.emit(text)
    tallystick.usage(tokens=1)
    if then == "fail":
        raise ValueError("it has failed")
    return await agent.ask("Go on?", id="go-on") if then == "ask" else text


ANN = "agents/chat%2Fann"
OPERATIONS = [
    {"kind": "replace", "value": {"list": [], "gone": 1}}, {"kind": "set", "path": "/n", "value": 1},
    {"kind": "add", "path": "/map", "value": {}}, {"kind": "merge", "path": "/map", "value": {"a": 1}},
    {"kind": "append", "path": "/list", "value": 2}, {"kind": "insert", "path": "/list/0", "value": 1},
    {"kind": "increment", "path": "/n", "value": 2}, {"kind": "delete", "path": "/gone"},
]  # fmt: skip
REQUESTS = (
    ("POST", f"{ANN}/log", {"operations": OPERATIONS, "cause": "a test"}, {"Idempotency-Key": "first", "If-Match": '"0"'}),
    ("POST", f"{ANN}/log", {"operations": OPERATIONS, "cause": "a test"}, {"Idempotency-Key": "first", "If-Match": '"0"'}),
    ("POST", f"{ANN}/log", {"kind": "note"}, {"Idempotency-Key": "first"}),
    ("POST", f"{ANN}/log", {"kind": "note"}, {"If-Match": '"0"'}),
    ("POST", f"{ANN}/log?branch=main", {"kind": "note", "payload": {"text": "Hello"}, "schema_version": 0}),
    ("POST", f"{ANN}/log", {"operations": [{"kind": "increment", "path": "/list", "value": 1}]}),
    ("POST", f"{ANN}/log", {"misspelt": 1}),
    ("POST", f"{ANN}/checkpoints", {"name": "first", "metadata": {"turn": 1}}),
    ("POST", f"{ANN}/checkpoints", {"name": "first"}),
    ("GET", f"{ANN}/checkpoints?prefix=f&limit=1"),
    ("GET", f"{ANN}/state"),
    ("GET", f"{ANN}/state?checkpoint=first&path=/list&last=1"),
    ("GET", f"{ANN}/state?seq=1"),
    ("GET", f"{ANN}/state?misspelt=1"),
    ("GET", "agents/nobody/state"),
    ("GET", f"{ANN}/log?limit=1"),
    ("GET", f"{ANN}/log?after_seq=1"),
    ("DELETE", f"{ANN}/log"),
    ("GET", "agents"),
    ("GET", "agents?prefix=chat/&order=newest&limit=1"),
    ("GET", "events?agent=chat/ann&after=1.0"),
    ("GET", "events?prefix=chat/", None, {"Last-Event-ID": "1.0"}),
    ("GET", "events?after=1.0"),
    ("GET", "contexts/plan"),
    ("GET", "contexts/plan?version=none"),
    ("POST", f"{ANN}/runs", {"workflow": "turn", "args": ["Hello"], "id": "done", "timeout_s": 3600}),
    ("GET", f"{ANN}/runs/done?wait_s=60"),
    ("GET", f"{ANN}/runs/done/output"),
    ("GET", f"{ANN}/runs/done/output?after=1"),
    ("GET", f"{ANN}/runs/done/output", None, {"Last-Event-ID": "end"}),
    ("POST", f"{ANN}/runs", {"workflow": "turn", "args": ["Other"], "id": "done"}),
    ("POST", f"{ANN}/runs/done/retry"),
    ("POST", f"{ANN}/runs", {"workflow": "turn", "args": ["Hello"], "kwargs": {"then": "fail"}}, {"Idempotency-Key": "failed"}),
    ("GET", f"{ANN}/runs/failed?wait_s=60"),
    ("POST", f"{ANN}/runs/failed/retry"),
    ("GET", f"{ANN}/runs/failed?wait_s=60"),
    ("POST", f"{ANN}/runs", {"workflow": "unknown", "id": "later", "delay_s": 3600}),
    ("GET", f"{ANN}/runs/later"),
    ("POST", f"{ANN}/runs/later/cancel?force=true"),
    ("GET", f"{ANN}/runs/later"),
    ("GET", f"{ANN}/runs/none"),
    ("POST", f"{ANN}/runs", {"args": []}),
    ("GET", "runs?agent=chat/ann&status=done&status=failed&workflow=turn"),
    ("GET", "runs?prefix=chat/&limit=1"),
    ("GET", "runs?status=waiting"),
    ("POST", f"{ANN}/messages", {"message": {"text": "Hello"}}, {"Idempotency-Key": "message"}),
    ("POST", f"{ANN}/messages", {"message": None}),
    ("POST", "agents/asks/runs", {"workflow": "turn", "args": ["Hello"], "if_busy": "reject"}),
    ("GET", "questions"),
    ("GET", "questions?agent=asks"),
    ("GET", "questions?prefix=chat/"),
    ("POST", "agents/asks/questions/go-on/answer", {"value": "perhaps"}),
    ("POST", "agents/asks/questions/go-on/answer", {"value": True, "cause": "a test"}),
    ("POST", "agents/asks/questions/none/answer", {"value": True}),
    ("GET", "agents/asks/runs/1?wait_s=60"),
    ("GET", "none"),
)
"""Each has a method, a path below `/v1/`, and perhaps a body and headers. They build on each other."""

SAME_EACH_TIME = frozenset(
    "agent arguments branch content context id kind name operations payload questions reason replayed response_schema result "
    "state status type usage value wants_message workflow".split()
)
"""The values of these members are compared. Of the others, only the type is."""


def outline(value: Any, name: str = "") -> Any:
    if value is None or name in SAME_EACH_TIME:
        return value
    if isinstance(value, dict):
        return {key: outline(each, key) for key, each in value.items()}
    return [outline(each) for each in value] if isinstance(value, list) else f"any {type(value).__name__}"


async def answer_to(http: httpx2.AsyncClient, method: str, path: str, body: Any = None, headers: Any = None) -> dict[str, Any]:
    """Return the status, headers and outline of an answer. Of an endless stream, read the first event."""
    async with http.stream(method, path, json=body, headers=headers) as answer:
        told = {"status": answer.status_code, "headers": {name: answer.headers[name] for name in HEADERS if name in answer.headers}}
        if answer.status_code == 204:
            return {"status": 204}
        if not told["headers"].get("content-type", "").startswith("text/event-stream"):
            return told | {"body": outline(json.loads(await answer.aread() or "null"))}
        events, event = [], {}
        async for line in answer.aiter_lines():
            key, _, value = line.partition(": ")
            if key in ("id", "event", "data"):
                event[key] = outline(json.loads(value)) if key == "data" else value if key == "event" else "any"
            elif not line:
                events, event = [*events, *([event] if "data" in event else [])], {}
                if events and path.startswith("events"):
                    break
        return told | {"events": events}


@contextlib.asynccontextmanager
async def serving(app: FastAPI) -> AsyncIterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = uvicorn.Server(uvicorn.Config(app, log_level="error", timeout_graceful_shutdown=5))
        task = asyncio.create_task(server.serve([listener]))
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.should_exit = True
            await task


async def mounted_exchanges(endpoints: str) -> dict[str, Any]:
    """Send each request twice: first `allow` refuses it, and then it admits it."""
    needs, told = [], {}

    def allow(request, need):
        needs.append({**{name: getattr(need, name, "no such field") for name in NEED}, "is within chat/": need.is_within("chat/")})
        return "x-admit" in request.headers

    async with connect(endpoints, namespace="mounted", observe=False) as client, client.worker(turn):
        async with client.context("plan") as plan:
            plan.map("tasks")["first"] = "open"
            await plan.flush()
        app = FastAPI()
        app.mount("/store", tallystick.http.create_app(client, allow=allow))
        async with serving(app) as url, httpx2.AsyncClient(base_url=f"{url}/store/v1/", timeout=WITHIN_S, trust_env=False) as http:
            for number, (method, path, *rest) in enumerate(REQUESTS, 1):
                if path.startswith("runs?status=waiting"):
                    await start_asking(client, "asks")
                body, headers = (*rest, None, None)[:2]
                needs.clear()
                refused = await answer_to(http, method, path, body, headers)
                admitted = await answer_to(http, method, path, body, {**(headers or {}), "X-Admit": "yes"})
                asked = [each for place, each in enumerate(needs) if each not in needs[:place]]
                # Where the release refused a request before it asked `allow`, a later version may ask first.
                told[f"{number}: {method} {path}"] = admitted | ({"needs": asked, "if refused": refused} if asked else {})
    return told


async def start_asking(client: tallystick.Client, agent: str) -> None:
    run = await client.agent(agent).start(turn, "Hello", then="ask", id="1")

    async def is_waiting() -> bool:
        return await run.status() == "waiting"

    await until(is_waiting, "the run waits for its answer")


async def served(folder: Path, endpoints: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the document of `tallystick http`, and its answers to requests with the secret, the cookie or neither."""
    (folder / "secret").write_text(SECRET)
    words = [*command_line(), "http", f"--port={SERVER_PORT}", "--secret-file=secret", f"--endpoints={endpoints}", "--namespace=mounted"]
    bearer = {"Authorization": f"Bearer {SECRET}"}
    with subprocess.Popen(words, cwd=folder, env=environment(), stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as server:
        try:
            async with httpx2.AsyncClient(base_url=f"http://127.0.0.1:{SERVER_PORT}/v1/", timeout=WITHIN_S, trust_env=False) as http:

                async def listens() -> bool:
                    if server.poll() is not None:
                        raise Failed(f"`tallystick http` ended with {server.returncode}: {server.stderr.read()[-600:]}")
                    with contextlib.suppress(httpx2.ConnectError):
                        return bool(await http.get("agents"))

                await until(listens, "`tallystick http` listens")
                told = {
                    "without the secret": await answer_to(http, "GET", f"{ANN}/runs/done"),
                    "with the secret": await answer_to(http, "GET", f"{ANN}/runs/done", None, bearer),
                    "from another origin": await answer_to(http, "GET", "agents", None, {**bearer, "Origin": "https://example.org"}),
                    "opening a session": await answer_to(http, "POST", "session", None, bearer),
                    "a stream with the cookie": await answer_to(http, "GET", f"{ANN}/runs/done/output"),
                    "a read with the cookie": await answer_to(http, "GET", f"{ANN}/runs/done"),
                    "closing the session": await answer_to(http, "DELETE", "session", None, bearer),
                    "a stream after the session": await answer_to(http, "GET", f"{ANN}/runs/done/output"),
                }
                document = await http.get(f"http://127.0.0.1:{SERVER_PORT}/openapi.json", headers=bearer)
                return described(document.raise_for_status().json()), told
        finally:
            server.kill()


async def installed(folder: Path, endpoints: str) -> dict[str, Any]:
    mounted = await mounted_exchanges(endpoints)
    document, alone = await served(folder, endpoints)
    return {"document": document, "exchanges": mounted | alone}


def _without_additions(old: Any, new: Any) -> Any:
    if isinstance(old, dict) and isinstance(new, dict):
        return {key: _without_additions(old[key], each) for key, each in new.items() if key in old}
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        return list(map(_without_additions, old, new))
    return new


def breaks(old: dict[str, Any], new: dict[str, Any]) -> Iterator[str]:
    yield from document_breaks(old["document"], new["document"])
    yield from differences(old["exchanges"], _without_additions(old["exchanges"], new["exchanges"]), "HTTP")
