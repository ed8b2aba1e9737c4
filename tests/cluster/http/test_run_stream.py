"""The events for the status, the failure and the questions of a run."""

import asyncio

import pytest
from jsonschema import Draft202012Validator

import tallystick
from tests.support.http_api import events, greet, refusal, spell

pytestmark = pytest.mark.slow

OUTPUT, BOTH = "agents/a/runs/1/output", ["status", "questions"]


async def up_to(stream, is_last):
    heard = await stream.take(1)
    while not is_last(heard[-1]):
        heard.append((await stream.take(1))[0])
    return heard


async def test_one_stream_has_a_whole_turn_as_the_document_describes_it(http, client):
    await client.agent("a").start(greet, "Al", ask=True, id="1")
    with pytest.raises(TimeoutError):
        await client.agent("a").ask("Is this of another run?", id="other", timeout_s=0)
    async with events(http, OUTPUT, include=BOTH) as stream:
        heard = await stream.take(2)
        assert {"event": "status", "status": "queued"} in heard and {"event": "questions", "items": []} in heard
        async with client.worker(greet):
            heard += await up_to(stream, lambda each: each.get("items"))
            (question,) = heard[-1]["items"]
            assert [each["value"] for each in heard if "value" in each] == ["A", "l"]
            async with events(http, OUTPUT, stream.last_id, include="questions") as again:
                assert await again.take(1) == heard[-1:]
            async with events(http, OUTPUT, include="status") as again:
                await up_to(again, lambda each: each.get("status") == "waiting")
            await client.answer(question["id"], value=True)
            rest = await stream.take()
    assert {"event": "questions", "items": []} in rest
    assert (rest[-2]["status"], rest[-1]["event"]) == ("done", "end")
    document = (await http.get(http.base_url.join("../openapi.json"))).json()
    validator = Draft202012Validator({**document, "$ref": "#/components/schemas/RunEvent"})
    for each in heard + rest:
        validator.validate({"event": each.pop("event"), "data": each})


async def test_a_question_comes_and_goes_while_its_run_keeps_running(http, client):
    @tallystick.step
    async def work():
        await asyncio.Event().wait()

    @tallystick.workflow
    async def busy(agent):
        await spell("a")
        tallystick.usage(tokens=1)  # Its event has a seq, but no reader gets it.
        await asyncio.gather(work(), agent.ask("Go on?", id="go"))

    await client.agent("a").start(busy, id="1")
    async with events(http, OUTPUT, include="questions") as stream, client.worker(busy, grace_s=0):
        await up_to(stream, lambda each: each.get("items"))
        await client.answer("go", value=True)
        assert await stream.take(1) == [{"event": "questions", "items": []}]


async def test_a_failure_is_sent_only_on_request_and_to_those_who_may_read_the_run(http, client, rules):
    await client.agent("a").start(greet, "nobody", id="1")
    async with client.worker(greet), events(http, OUTPUT, include="status") as stream:
        assert (await stream.take())[-2] == {"event": "failure", "error": "LookupError: who?"}
    rules.append(lambda request, need: need.reads == "output")
    for each in BOTH:
        assert refusal(await http.get(OUTPUT, params={"include": each}))[0] == 403
    async with events(http, OUTPUT) as stream:
        assert {each["event"] for each in await stream.take()} <= {"value", "reset", "end"}


async def test_the_stream_of_a_deleted_run_ends_with_a_problem(http, client):
    await client.agent("a").append(tallystick.ops.set("/n", 1))
    await client.agent("a").start(greet, "Al", id="1")
    async with events(http, OUTPUT, include=BOTH) as stream:
        await stream.take(2)
        await client.agent("a").delete()
        assert [each["reason"] for each in await stream.take()] == ["RUN_NOT_FOUND"]
