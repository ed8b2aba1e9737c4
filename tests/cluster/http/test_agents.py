"""States, logs, checkpoints and contexts through the HTTP API, and its conventions."""

from datetime import timedelta, timezone

import pytest

from tallystick import ops
from tallystick.agents.writes import Writer
from tallystick.http import limits
from tests.cluster.http.routes import NEEDS
from tests.support.http_api import refusal

JSON = {"Content-Type": "application/json"}


def setting(path, value):
    return {"operations": [{"kind": "set", "path": path, "value": value}]}


async def pages(http, path, **params):
    found = [(await http.get(path, params=params)).json()]
    while found[-1]["next_cursor"] is not None:
        found.append((await http.get(path, params={**params, "cursor": found[-1]["next_cursor"]})).json())
    return [page["items"] for page in found]


async def test_a_write_is_conditional_and_can_be_repeated(http, client):
    async def write(value, **headers):
        named = {name.replace("_", "-"): text for name, text in headers.items()}
        return await http.post("agents/a/log", json=setting("/n", value), headers=named)

    first = await write(1, If_Match='"0"', Idempotency_Key='"k"')
    again = await write(1, If_Match='"0"', Idempotency_Key="k")
    assert [(each.headers["etag"], each.json()["replayed"]) for each in (first, again)] == [
        ('"1"', False),
        ('"1"', True),
    ]
    assert refusal(await write(2, Idempotency_Key="k")) == (422, "KEY_REUSED")

    tag = (await http.get("agents/a/state")).headers["etag"]
    assert (await write(2, If_Match=f"W/{tag}")).json()["seq"] == 2
    assert refusal(await write(3, If_Match=tag)) == (412, "SEQ_CONFLICT")
    for unclear in ("*", '"1", "2"', ""):
        assert refusal(await write(3, If_Match=unclear)) == (400, "INVALID_REQUEST")
    assert await client.agent("a").get_state() == {"n": 2}


async def test_a_state_is_read_at_any_point(http, client):
    agent = client.agent("a")
    await agent.append(ops.set("/items", [1]))
    made = await http.post("agents/a/checkpoints", json={"name": "one", "metadata": {"by": "ann"}})
    await agent.append(ops.append("/items", 2))
    await (await agent.fork("other")).append(ops.append("/items", 3))
    later = ((await agent.read()).time + timedelta(seconds=1)).astimezone(timezone(timedelta(hours=2)))

    async def state(query):
        return (await http.get(f"agents/a/state?{query}")).json()["state"]

    assert (made.status_code, made.json()["metadata"]) == (201, {"by": "ann"})
    assert await state("seq=1") == await state("checkpoint=one") == {"items": [1]}
    assert await state(f"time={later.isoformat()}") == {"items": [1, 2]}  # Its + is not escaped.
    assert await state("branch=other&path=/items&last=2") == [2, 3]
    assert refusal(await http.get("agents/a/state?time=2030-01-01T00:00:00")) == (400, "INVALID_REQUEST")
    assert refusal(await http.get("agents/a/state?seq=9")) == (404, "SEQ_NOT_FOUND")
    assert "takes branch, seq" in (await http.get("agents/a/state?sequence=1")).json()["detail"]


async def test_listings_have_pages(http, client, monkeypatch):
    for name in ("t/b", "t/c", "t/a", "other", "t/b"):
        await client.agent(name).append(ops.increment("/n"))
    for name in "xyz":
        await client.agent("other").append(ops.increment("/n"), checkpoint=name)

    async def listed(member, path, **params):
        return [[item[member] for item in items] for items in await pages(http, path, limit=2, **params)]

    assert await listed("agent", "agents", prefix="t/") == [["t/a", "t/b"], ["t/c"]]
    assert await listed("agent", "agents", order="newest") == [["other", "t/b"], ["t/a", "t/c"]]
    assert await listed("seq", "agents/other/log", after_seq=1) == [[2, 3], [4]]
    assert await listed("name", "agents/other/checkpoints") == [["z", "y"], ["x"]]
    monkeypatch.setattr(limits, "PAGE_BYTES", 10)
    assert await listed("seq", "agents/other/log") == [[1], [2], [3], [4]]


async def test_a_slash_belongs_to_a_name_only_if_it_is_escaped(http, client):
    await client.agent("a/runs").append(ops.set("/n", 1))

    assert (await http.get("agents/a%2Fruns/state")).json()["state"] == {"n": 1}
    assert refusal(await http.get("agents/a/runs/state")) == (404, "RUN_NOT_FOUND")
    assert refusal(await http.get("agents/a%252Fruns/state")) == (400, "INVALID_NAME")
    assert (await http.put("agents/a/log")).headers["allow"] == "GET, POST"
    assert "%2F" in (await http.get("agents/chat/ann/state")).json()["advice"]


async def test_values_come_back_as_they_were_written(http, client):
    value = {"big": 2**63 - 1, "text": "<b>\n\u2028 é 😀", "bytes": b"\x00\xff" * 4, "none": None}
    await client.agent("a").append(ops.replace(value))
    shown = (await http.get("agents/a/state")).text
    body = f'\ufeff{{"operations": [{{"kind": "set", "path": "", "value": {shown}}}]}}\r\n'

    await http.post("agents/b/log", content=body.encode(), headers={"Content-Type": "Application/JSON; charset=utf-8"})
    await http.post("agents/b/log", json={"kind": "note", "payload": [1]})

    assert (await client.agent("b").get_state())["state"] == value
    last = (await http.get("agents/b/log?after_seq=1")).json()["items"]
    assert [(each["kind"], each["payload"]) for each in last] == [("note", [1])]


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        (b"", "INVALID_JSON"),
        (b'{"kind": "\xff"}', "INVALID_JSON"),
        (b'{"kind": "a", "kind": "b"}', "INVALID_JSON"),
        (b'{"kind": "a", "payload": 18446744073709551616}', "INVALID_JSON"),
        (b'{"kind": "a", "payload": NaN}', "INVALID_JSON"),
        (b'{"kind": "a", "cause": "\\ud83d"}', "INVALID_JSON"),
        (b"[" * 100_000, "INVALID_JSON"),
        (b"{}", "INVALID_REQUEST"),
        (b'{"kind": "a", "expected_seq": 1}', "INVALID_REQUEST"),
        (b'{"operations": [{"kind": "set", "value": 1}]}', "INVALID_REQUEST"),
        (b'{"operations": [{"kind": "set", "path": "/a"}]}', "INVALID_REQUEST"),
        (b'{"operations": [{"kind": "replace", "path": "/a", "value": 1}]}', "INVALID_REQUEST"),
        (b'{"operations": [{"kind": "set", "path": "a", "value": 1}]}', "INVALID_POINTER"),
    ],
    ids=lambda each: repr(each)[:60],
)
async def test_an_unclear_body_is_refused(http, client, body, reason):
    assert refusal(await http.post("agents/a/log", content=body, headers=JSON)) == (400, reason)
    assert [agent async for agent in client.agents()] == []


async def test_a_large_body_is_refused_with_or_without_its_length(http, monkeypatch):
    monkeypatch.setattr("tallystick.http.auth.Auth.max_body_bytes", 100)

    async def chunks():
        for part in (b'{"kind": "a", "payload": "', b"x" * 100, b'"}'):
            yield part

    assert refusal(await http.post("agents/a/log", json=setting("/a", "x" * 100))) == (413, "TOO_LARGE")
    assert refusal(await http.post("agents/a/log", content=chunks(), headers=JSON)) == (413, "TOO_LARGE")


async def test_a_request_does_not_write_with_the_lease_of_the_host(http, client):
    async with client.agent("a").lease():
        assert refusal(await http.post("agents/a/log", json=setting("/n", 1)))[0] == 409


async def test_a_context_is_read(http, client):
    async with client.context("team/plan") as plan:
        plan.counter("spent").add(3)
        await plan.save_version("first")
        plan.text("notes").append("Hello")

    assert (await http.get("contexts/team%2Fplan")).json()["content"] == {"spent": 3, "notes": "Hello"}
    assert (await http.get("contexts/team%2Fplan?version=first")).json()["content"] == {"spent": 3}
    assert refusal(await http.get("contexts/other")) == (404, "CONTEXT_NOT_FOUND")


@pytest.mark.parametrize(("path", "body"), [("log", {"kind": "note"}), ("checkpoints", {"name": "c"})])
async def test_a_state_tag_does_not_survive_a_deletion(http, client, path, body):
    async def write(tag):
        return await http.post(f"agents/a/{path}", json=body, headers={"If-Match": tag, "Idempotency-Key": "k"})

    old = (await http.post("agents/a/log", json=setting("/n", 1))).headers
    await client.agent("a").delete()
    assert refusal(await write(old["state-tag"])) == (412, "SEQ_CONFLICT")
    await client.agent("a").append(ops.replace([1]))
    assert refusal(await write(old["state-tag"])) == (412, "SEQ_CONFLICT")

    new = (await http.get("agents/a/state?path=/0")).headers
    assert new["etag"] == old["etag"] == '"1"'
    first, again = [(await write(new["state-tag"])).raise_for_status().headers["state-tag"] for _ in range(2)]
    assert first == again == (await http.get("agents/a/state")).headers["state-tag"]


@pytest.mark.parametrize(("path", "body"), [("log", {"kind": "note"}), ("checkpoints", {"name": "c"})])
async def test_a_state_tag_holds_if_the_agent_is_replaced_just_before_the_write(http, client, monkeypatch, path, body):
    async def send_late(*arguments):
        monkeypatch.undo()
        await client.agent("a").delete()
        await client.agent("a").append(ops.set("/n", 2))
        return await Writer.send(*arguments)

    tag = (await http.post("agents/a/log", json=setting("/n", 1))).headers["state-tag"]
    monkeypatch.setattr(Writer, "send", send_late)
    assert refusal(await http.post(f"agents/a/{path}", json=body, headers={"If-Match": tag})) == (412, "SEQ_CONFLICT")
    found = await client.agent("a").read()
    assert (found.seq, found.state, found.checkpoint) == (1, {"n": 2}, None)


async def test_no_write_ignores_a_condition(http, client):
    await client.agent("a").append(ops.set("/n", 1))
    for route, (body, need) in NEEDS.items():
        if need.action != "read":
            matches = [("If-Match", '"1"'), ("If-Match", '"7"')][: 2 if need.action == "write" else 1]
            for headers in (matches, [("If-None-Match", "*")], [("If-Unmodified-Since", "x")]):
                answer = await http.request(*route.split(), json=body, headers=headers)
                assert (answer.status_code, answer.json()["metadata"]) == (400, {"field": headers[0][0]})
