"""Text that looks like a reference to a secret stays text on its way through a run. Real references still arrive."""

import asyncio
import json
from unittest import mock

import pytest

import tallystick
from tallystick._model.json import encode
from tallystick.secrets import Env
from tests.simulated.workflows.harness import (
    happened,
    has_happened,
    has_status,
    killed_afterwards,
    note,
    output_of,
    raises_reason,
    simulated,
)

KEY = "an-example-of-a-key"
REFERENCE = {"$secret": "env:CRM_KEY"}
TEXT = {
    "texts": ["say {{secret:env:CRM_KEY}}", "{{secret:env:CRM_KEY|url  }}", "{{secret:env:DB}}", "${{secrets.TOKEN}}"],
    "escaped": ["{{secret!:env:CRM_KEY}}", "{{secret!!", {"$secret!": "env:CRM_KEY"}],
    "objects": [REFERENCE, {"$secret": "no reference"}, {"{{secret:env:CRM_KEY}}": 1}],
    "bytes": [b"{{secret:env:CRM_KEY}}", b"\xff" * 99 + b"{{secret:env:CRM_KEY|url}}"],
}
CLIENTS = {"plain": {}, "redacting": {"redact": True}, "with sources": {"secrets": [Env("CRM_*")]}}


@pytest.fixture(autouse=True)
def _key(monkeypatch):
    monkeypatch.setenv("CRM_KEY", KEY)


@tallystick.step(attempts=1)
async def refuse(text):
    raise ValueError(text)


@tallystick.workflow
async def echo(agent, given):
    got = [given, await agent.receive(), await agent.ask("What?", id="q", response_schema={}), await note(given)]
    try:
        await refuse(given)
    except ValueError as error:
        got.append(error.args[0])
    await agent.sleep(3600)
    tallystick.emit(got)
    return got


@tallystick.workflow
async def fail(agent, given):
    happened.append(given)
    raise ValueError(given)


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("caller", "first", "second"),
    [
        ("plain", "with sources", "with sources"),
        ("redacting", "with sources", "plain"),
        ("with sources", "plain", "with sources"),
    ],
)
@simulated()
async def test_text_stays_as_it_was_written_whoever_has_sources(cluster, client, caller, first, second):
    async with cluster.connect(**CLIENTS[caller]) as front:
        await front.agent("a").send(TEXT)
        run = await front.agent("a").start(echo, TEXT)
        async with cluster.connect(**CLIENTS[first]) as back, back.worker(echo):
            await has_status(run, "waiting")
            await front.answer("q", TEXT)
            await cluster.sleep(10)
        async with cluster.connect(**CLIENTS[second]) as back, back.worker(echo):
            await cluster.sleep(3600)
            assert await run.result() == [TEXT] * 5
        assert await output_of(run) == [("value", [TEXT] * 5), ("end", "done")]
        assert (await run.info()).arguments["args"] == [TEXT]
    assert happened == [TEXT]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("padding", ["", "x" * 300_000], ids=["small", "payload"])
@simulated()
async def test_the_text_of_a_schedule_and_of_an_error_stays_text(cluster, client, padding):
    await client.agent("a").schedule("often", fail, [TEXT, padding], cron="* * * * *")
    async with cluster.connect(**CLIENTS["with sources"]) as back:
        async with back.worker(fail):
            await cluster.sleep(61)
        assert happened[0] == [TEXT, padding]
        async with client.worker(fail):
            with pytest.raises(ValueError, match="say") as caught:
                await (await back.agent("b").start(fail, TEXT)).result()
    assert caught.value.args == (TEXT,)


@tallystick.workflow
async def receive_both(agent, given):
    happened.extend([given, await agent.receive()])


@pytest.mark.slow
@simulated()
async def test_a_secret_that_is_passed_on_purpose_arrives(cluster, client):
    async with cluster.connect(**CLIENTS["with sources"]) as back, back.worker(receive_both):
        key = await back.secrets.resolve(REFERENCE)
        for sender, value, arriving in [
            (back, key, REFERENCE),
            (back, f"Bearer {key.reveal()}", f"Bearer {KEY}"),
            (client, (key, REFERENCE), (KEY, REFERENCE)),
        ]:
            happened.clear()
            await sender.agent("a").send(value)
            run = await sender.agent("a").start(receive_both, value)
            await run.result()
            assert happened == [arriving] * 2
            assert KEY not in repr(await client.agent("a").get_run(run.id).info())


@simulated()
async def test_older_clients_without_sources_decode_the_text_as_it_was_written(cluster, client):
    text = {**TEXT, "bytes": None}
    run = await client.agent("a").start(fail, text)
    stored = (await client._workflows.get("a", run.id)).run.arguments
    assert json.loads(stored)["args"] == [text]
    assert b"${{secrets.TOKEN}}" in stored  # The nodes compare this text if the id is started again.

    await client.agent("b").step("echo", lambda: text)
    assert (await client.agent("b").steps.get("echo")).result == text


@tallystick.step(name="mail-with-secret", once_per="number")
async def mail(number, text, *, effect_key):
    happened.append(text)
    if len(happened) == 1:
        await asyncio.Event().wait()


@tallystick.workflow
async def mailing(agent, text):
    await mail(1, text)


@simulated()
async def test_the_arguments_of_an_interrupted_step_stay_text(cluster, client):
    run = await client.agent("a").start(mailing, TEXT["texts"])
    async with killed_afterwards(cluster, mailing):
        await has_happened(TEXT["texts"])
    async with cluster.connect(**CLIENTS["with sources"]) as back, back.worker(mailing):
        await run.result()
    assert happened == [TEXT["texts"]] * 2


async def start_unescaped(client, workflow, given):
    """Starts the run "r" as a client of 0.3.0 without sources does."""
    with mock.patch.object(type(client._workflows.values), "text", staticmethod(encode)):
        await client.agent("a").start(workflow, given, id="r")


@pytest.mark.long(keep=2)
@pytest.mark.slow
@pytest.mark.parametrize("padding", ["", "x" * 300_000], ids=["small", "payload"])
@pytest.mark.parametrize("first", ["older", "plain", "with sources"])
@simulated()
async def test_any_client_can_repeat_a_start(cluster, client, first, padding):
    given = [TEXT, padding, 1]
    async with cluster.connect(**CLIENTS["with sources"]) as back:
        if first == "older":
            await start_unescaped(client, fail, given)
        for each in (client, back) if first == "plain" else (back, client):
            assert (await each.agent("a").start(fail, given, id="r")).id == "r"
            for other in [(echo, given), (fail, [TEXT, padding, True])]:
                with raises_reason(tallystick.Reason.KEY_REUSED):
                    await each.agent("a").start(*other, id="r")


@simulated()
async def test_run_continues_what_an_older_client_has_begun(cluster, client):
    await start_unescaped(client, fail, TEXT["texts"])
    for _ in range(2):
        with pytest.raises(ValueError, match="say"):
            await client.agent("a").run(fail, TEXT["texts"])
    assert [run.id async for run in client.runs()] == ["r"]
