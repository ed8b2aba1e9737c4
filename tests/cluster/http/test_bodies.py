"""The HTTP API admits a request before it works on the body, and refuses a wrong body with little work."""

import asyncio
import json

import pytest
from fastapi import HTTPException

import tallystick
from tallystick.http import Need, limits, models
from tallystick.secrets import Env
from tallystick_node.core import limits as node_limits
from tests.support.http_api import http_client, refusal, served

JSON = {"Content-Type": "application/json"}
ROUTES = ["log", "checkpoints", "runs", "messages", "questions/q/answer"]


def log_in_first(request, need):
    raise HTTPException(401, "log in first")


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("body", [b"", b"{", b"[]", b"\xff", b'{"workflow": 1}', b'{"workflow": "w", "args": 1}'])
async def test_a_visitor_learns_only_that_she_has_to_log_in(http, rules, body):
    rules.append(log_in_first)
    for route in ROUTES:
        assert refusal(await http.post(f"agents/a/{route}", content=body, headers=JSON))[0] == 401
    rules.pop()
    for route in ROUTES:
        assert refusal(await http.post(f"agents/a/{route}", content=body, headers=JSON))[0] == 400


async def test_the_refusal_does_not_wait_for_the_body(http, rules):
    rules.append(log_in_first)
    url = http.base_url.join("agents/a/log")
    reader, writer = await asyncio.open_connection(url.host, url.port)
    head = f"POST {url.path} HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\nContent-Length: 99\r\n\r\n"
    writer.write(head.encode())
    assert b" 401 " in await reader.readline()
    writer.close()
    await writer.wait_closed()


async def test_the_host_is_asked_once_and_can_read_the_body(http, rules):
    asked = []

    async def allow(request, need):
        asked.append((need, await request.json()))
        return True

    rules.append(allow)
    start, message = {"args": [1], "workflow": "wé"}, {"message": "x" * limits.SMALL_BODY_BYTES}
    await http.post("agents/a%2F%2541/runs", content=json.dumps(start).encode("utf-8-sig"), headers=JSON)
    assert (await http.post("agents/a/messages", json=message)).status_code == 204
    assert asked == [(Need("start", "a/%41", workflow="wé"), start), (Need("send", "a"), message)]


@pytest.mark.parametrize(
    "body",
    [
        '{"workflow": "turn", "workflow": "payout"}',
        '{"workflow": "payout", "workflow": "turn"}',
        '{"w\\u006frkflow": "payout"}',
        '{"workflow": "payout", "args": ' + "[" * 199 + "]" * 199 + "}",
        '{"args": [{"workflow": "turn"}], "workflow": "payout"}',
    ],
)
async def test_no_body_starts_another_workflow_than_the_host_has_allowed(http, client, rules, body):
    rules.append(lambda request, need: need.workflow in ("", "turn"))
    assert refusal(await http.post("agents/a/runs", content=body, headers=JSON))[0] in (400, 403)
    assert [each async for each in client.runs()] == []


@pytest.mark.parametrize(
    "body",
    [{"operations": [{}] * 1000}, dict.fromkeys(map(str, range(1000))), {"operations": [dict.fromkeys("abcdefgh")]}],
)
def test_a_body_with_many_mistakes_is_not_validated_to_its_end(body):
    with pytest.raises(ValueError, match="NewMutation") as caught:
        models.NewMutation.model_validate(body)
    assert caught.value.error_count() <= 6


async def test_the_limits_of_the_nodes_are_checked_before_the_work_begins(http):
    assert (limits.OPERATIONS, limits.MESSAGE_BYTES) == (node_limits.MUTATION_OPERATIONS, node_limits.RUN_VALUE_BYTES)
    operations = [{"kind": "increment", "path": "/n", "value": 1}] * limits.OPERATIONS
    assert (await http.post("agents/a/log", json={"operations": operations})).status_code == 200
    assert refusal(await http.post("agents/a/log", json={"operations": [{}, *operations]})) == (413, "TOO_LARGE")
    message = "x" * (limits.MESSAGE_BYTES - 2)
    assert (await http.post("agents/a/messages", json={"message": message})).status_code == 204
    assert refusal(await http.post("agents/a/messages", json={"message": [message]})) == (413, "TOO_LARGE")


@tallystick.workflow
async def echo(agent, given):
    return [given, await agent.receive()]


async def test_a_reference_to_a_secret_in_a_body_stays_text(http, client, folder, monkeypatch):
    monkeypatch.setenv("CRM_KEY", "an-example-of-a-key")
    text = ["say {{secret:env:CRM_KEY}}", {"$secret": "env:CRM_KEY"}]
    await http.post("agents/a/messages", json={"message": text})
    await http.post("agents/a/runs", json={"workflow": "echo", "args": [text], "id": "r"})
    async with (
        tallystick.connect(folder, namespace=client.namespace, secrets=[Env("CRM_*")]) as back,
        back.worker(echo),
    ):
        assert await back.agent("a").get_run("r").result(timeout_s=60) == [text, text]
    assert (await http.get("agents/a/runs/r")).json()["result"] == [text, text]


@tallystick.workflow
async def careless(agent):
    key = (await agent.client.secrets.resolve({"$secret": "env:CRM_KEY"})).reveal()
    tallystick.emit(f"using {key}")
    raise ValueError(f"wrong key {key}")


async def test_a_host_with_secrets_gives_its_callers_only_the_references(folder, monkeypatch):
    monkeypatch.setenv("CRM_KEY", "an-example-of-a-key")
    async with tallystick.connect(folder, secrets=[Env("CRM_*")]) as host, host.worker(careless):
        await host.agent("a").start(careless, id="r")
        api = tallystick.http.create_app(host, allow=lambda request, need: True)
        async with served(api) as url, http_client(f"{url}/v1/") as http:
            output, run = await http.get("agents/a/runs/r/output"), await http.get("agents/a/runs/r")
    assert "using {{secret:env:CRM_KEY}}" in output.text
    assert run.json()["error"] == "ValueError: wrong key {{secret:env:CRM_KEY}}"


@tallystick.workflow
async def total_of_form(agent, count: int, price: int):
    return count * price


async def test_the_fields_of_a_form_get_the_types_of_their_parameters(http, client):
    arguments = {"args": ["20"], "kwargs": {"price": "3"}}
    async with client.worker(total_of_form):
        await http.post("agents/a/runs", json={"workflow": "total_of_form", "id": "r", **arguments})
        run = (await http.get("agents/a/runs/r?wait_s=60")).json()
    assert (run["result"], run["arguments"]) == (60, arguments)
