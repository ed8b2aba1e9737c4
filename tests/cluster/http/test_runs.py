"""Runs, their output, messages and questions through the HTTP API."""

import asyncio
from contextlib import AsyncExitStack

import pytest

import tallystick
from tallystick import ops
from tallystick.http import limits
from tallystick.workflows.values import RunStatus
from tests.support.http_api import echo, events, greet, refusal
from tests.wait import until


async def start(http, run, *args, agent="a", workflow="greet", **members):
    return await http.post(f"agents/{agent}/runs", json={"workflow": workflow, "args": args, "id": run, **members})


async def test_a_run_is_started_once_and_awaited(http, client):
    body, key = {"workflow": "greet", "args": ["Ann"]}, {"Idempotency-Key": "one"}
    first, again = [await http.post("agents/chat%2Fann/runs", json=body, headers=key) for _ in range(2)]
    address = first.url.join(first.headers["location"])

    assert (first.status_code, first.json(), again.json()) == (202, *[{"agent": "chat/ann", "id": "one"}] * 2)
    assert (await http.get(address, params={"wait_s": 0.05})).json()["status"] == "queued"
    async with client.worker(greet):
        run = (await http.get(address, params={"wait_s": 60})).json()
    assert (run["status"], run["result"], run["error"]) == ("done", "Hello, Ann", None)
    assert refusal(await start(http, "one", "Bob", agent="chat%2Fann")) == (422, "KEY_REUSED")
    assert refusal(await start(http, "two", kwargs={"id": "x"})) == (400, "INVALID_REQUEST")
    assert refusal(await start(http, "two", at=60)) == (400, "INVALID_REQUEST")


async def test_runs_are_tagged_and_listed_with_their_values(http, client, rules, monkeypatch):
    await start(http, "other", "Bob", tags={"customer": "other"})
    large = ["x" * 1000] * 300  # It fills a page, and the workflow emits only 300 events for it.
    for run_id, name in (("Ann", "Ann"), ("xxx", large)):
        await start(http, run_id, name, tags={"customer": "acme"}, priority=2)
    async with client.worker(greet):
        await http.get("agents/a/runs/xxx?wait_s=60")
    monkeypatch.setattr(limits, "BODY_BYTES", 1000)
    first = (await http.get("runs?tag=customer=acme&values=true")).json()
    (run,) = (await http.get(f"runs?tag=customer=acme&values=true&cursor={first['next_cursor']}")).json()["items"]
    assert [each["arguments"]["args"][0] for each in first["items"]] == [large]
    assert (run["tags"], run["priority"], run["result"]) == ({"customer": "acme"}, 2, "Hello, Ann")
    for wrong in ({"tags": {"a": ""}}, {"tags": ["a"]}, {"priority": 101}):
        assert refusal(await start(http, "wrong", **wrong)) == (400, "INVALID_REQUEST")
    assert refusal(await http.get("runs?tag=customer")) == (400, "INVALID_REQUEST")

    rules.append(lambda request, need: need.action == "start" or need.reads == "runs")
    assert (await http.get("runs?tag=customer=acme")).status_code == 200
    assert refusal(await http.get("runs?values=true"))[0] == 403
    for option in ({"tags": {"a": "b"}}, {"priority": 1}):
        assert refusal(await start(http, "refused", **option))[0] == 403


async def test_the_document_names_each_status_that_a_listing_takes(http):
    listing = (await http.get(http.base_url.join("../openapi.json"))).json()["paths"]["/v1/runs"]["get"]
    (status,) = (each["schema"] for each in listing["parameters"] if each["name"] == "status")
    assert status["anyOf"][0]["items"]["enum"] == [*RunStatus, "held"]


@tallystick.workflow(name="http_diverges")
async def diverges(agent):
    await agent.append(ops.set("/epoch", agent.epoch))  # Each execution has another one.
    raise ConnectionError


async def test_a_held_run_has_its_divergence_and_a_retry_wakes_it(http, client):
    async def listed(status):
        return (await http.get("runs", params={"status": status})).json()["items"]

    async with client.worker(diverges):
        await start(http, "r", workflow="http_diverges")
        await until(lambda: listed("failed"), "the run has failed")
        await http.post("agents/a/runs/r/retry")
        await until(lambda: listed("held"), "the run is held")
    (run,), info = await listed("held"), await client.agent("a").get_run("r").info()
    assert (run["divergence"]["code"], run["divergence"]["fingerprint"]) == (
        "changed_arguments",
        info.divergence.fingerprint,
    )
    assert run["resolve_commands"] == list(info.resolve_commands)
    assert (await http.get("agents/a/runs/r")).json()["divergence"] == run["divergence"]
    assert (await http.post("agents/a/runs/r/retry")).status_code == 204
    assert [each["divergence"] for each in await listed("queued")] == [None]


async def test_a_retry_is_made_once_for_its_key(http, client):
    await start(http, "r", "nobody")
    retries = []
    async with client.worker(greet):
        for key in ("one", "one", "two"):
            await http.get("agents/a/runs/r?wait_s=60")
            assert (await http.post("agents/a/runs/r/retry", headers={"Idempotency-Key": key})).status_code == 204
            retries.append((await http.get("agents/a/runs/r?wait_s=60")).json()["retries"])
    assert retries == [1, 1, 2]


async def test_runs_are_listed_cancelled_and_retried(http, client):
    await start(http, "later", "Ann", agent="b", delay_s=3600)
    await start(http, "dated", "Ann", agent="c", at="2999-01-01T00:00:00Z")
    await start(http, "failing", "nobody")
    async with client.worker(greet):
        failed = (await http.get("agents/a/runs/failing?wait_s=60")).json()
    assert (failed["status"], failed["error"]) == ("failed", "LookupError: who?")

    assert (await http.post("agents/b/runs/later/cancel")).status_code == 204
    assert (await http.post("agents/a/runs/failing/retry")).status_code == 204
    assert refusal(await http.post("agents/b/runs/later/retry")) == (409, "RUN_CONFLICT")

    first = (await http.get("runs?limit=2")).json()
    second = (await http.get("runs", params={"cursor": first["next_cursor"]})).json()
    listed = [(run["id"], run["status"]) for run in first["items"] + second["items"]]
    assert listed == [("failing", "queued"), ("dated", "queued"), ("later", "cancelled")]
    assert second["next_cursor"] is None
    assert [run["id"] for run in (await http.get("runs?status=done&status=cancelled")).json()["items"]] == ["later"]
    assert [run["due"] for run in (await http.get("runs?agent=c")).json()["items"]] == ["2999-01-01T00:00:00.000Z"]


async def test_questions_are_listed_and_answered_once(http, client):
    async def asked():
        return len([each async for each in client.questions()]) == 3

    async with client.worker(greet):
        for agent in ("t%2Fa", "t%2Fb", "other"):
            await start(http, "1", "Ann", agent=agent, kwargs={"ask": True})
        await until(asked, "three agents have asked")
    first = (await http.get("questions?prefix=t/&limit=1")).json()
    second = (await http.get("questions", params={"prefix": "t/", "cursor": first["next_cursor"]})).json()
    assert sorted(each["agent"] for each in first["items"] + second["items"]) == ["t/a", "t/b"]
    (question,) = (await http.get("questions?agent=other")).json()["items"]

    async def answer(key, *, value, agent="other"):
        path = f"agents/{agent}/questions/{question['id']}/answer"
        return await http.post(path, json={"value": value}, headers={"Idempotency-Key": key})

    assert refusal(await answer("k", value=False, agent="t%2Fa")) == (404, "QUESTION_NOT_FOUND")
    assert refusal(await answer("k", value="perhaps"))[0] in (400, 422)
    assert [(await answer("k", value=False)).status_code for _ in range(2)] == [204, 204]
    assert refusal(await answer("another", value=True)) == (409, "QUESTION_ANSWERED")
    async with client.worker(greet):
        assert (await http.get("agents/other/runs/1?wait_s=60")).json()["result"] == "no"


async def test_output_is_resumed_and_then_ends_for_good(http, client):
    async def send(message, key):
        sent = await http.post("agents/a/messages", json={"message": message}, headers={"Idempotency-Key": key})
        assert sent.status_code == 204

    await start(http, "1", workflow="echo")
    async with client.worker(echo):
        async with events(http, "agents/a/runs/1/output") as stream:
            await send("one\n\ndata: two", "1")
            before = await stream.take(1)
        for message, key in (("one\n\ndata: two", "1"), ({"n": 3}, "2"), ("stop", "3")):
            await send(message, key)
        async with events(http, "agents/a/runs/1/output", stream.last_id, after="0") as stream:
            after = await stream.take()

    shown = [(each["event"], each["value"]) for each in before + after]
    assert shown == [("value", "one\n\ndata: two"), ("value", {"n": 3}), ("end", "done")]
    assert refusal(await http.post("agents/a/messages", json={"message": "late", "run": "1"})) == (409, "RUN_CONFLICT")
    assert (await http.get("agents/a/runs/1/output", headers={"Last-Event-ID": stream.last_id})).status_code == 204
    assert refusal(await http.get("agents/a/runs/2/output")) == (404, "RUN_NOT_FOUND")


@pytest.fixture
def few_places(monkeypatch):
    monkeypatch.setattr(limits, "RUN_READS", 2)


async def test_a_reader_holds_no_place_while_it_waits(few_places, http, client):
    await start(http, "1", workflow="echo")
    async with client.worker(echo), AsyncExitStack() as stack:
        streams = [await stack.enter_async_context(events(http, "agents/a/runs/1/output")) for _ in range(5)]
        waiting = asyncio.create_task(http.get("agents/a/runs/1?wait_s=60"))
        for number in range(5):
            await client.agent("a").send(number)
            assert [(await each.take(1))[0]["value"] for each in streams] == [number] * 5
        await client.agent("a").send("stop")
        assert [[event["event"] for event in await each.take()] for each in streams] == [["end"]] * 5
        assert (await waiting).json()["status"] == "done"
