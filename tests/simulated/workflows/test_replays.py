"""Programs that a plain run can only warn about are right as workflows. Also what a later execution must not change."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tallystick import ops
from tallystick.runs.pitfalls import warn_once
from tests.simulated.workflows.harness import (
    happened,
    has_happened,
    has_status,
    killed_afterwards,
    note,
    output_of,
    simulated,
)


@pytest.fixture(autouse=True)
def _warnings_are_new():
    warn_once.cache_clear()


async def die_once():
    if "dying" not in happened:
        happened.append("dying")
        await asyncio.Event().wait()


async def killed_and_continued(cluster, client, workflow, *args):
    run = await client.agent("a").start(workflow, *args)
    async with killed_afterwards(cluster, workflow):
        await has_happened("dying")
    async with client.worker(workflow):
        return await run.result()


def pitfalls(caplog):
    return [each.message for each in caplog.records if each.name == "tallystick.runs.pitfalls"]


@tallystick.step
async def add(message, state):
    state.setdefault("messages", []).append(message)


@tallystick.step
async def model(messages):
    return {"role": "assistant", "call_id": f"call {len(happened)}"}


@tallystick.step(name="mail", once_per="call_id")
async def mail(call_id, *, effect_key):
    happened.append(call_id)


@tallystick.workflow
async def mailing(agent, text):
    await add({"role": "user", "content": text})
    reply = await model((await agent.get_state())["messages"])
    await add(reply)
    await mail(reply["call_id"])
    await die_once()


@simulated()
async def test_a_chat_that_reads_its_history_outside_steps_sends_one_mail(cluster, client, caplog):
    await killed_and_continued(cluster, client, mailing, "mail my boss")
    assert (happened, pitfalls(caplog)) == (["call 0", "dying"], [])


@tallystick.workflow
async def appending(agent, text):
    await agent.append(ops.append("/messages", await note(text)))
    await die_once()
    return (await agent.get_state())["messages"]


@simulated()
async def test_an_append_outside_steps_happens_once(cluster, client, caplog):
    assert (await killed_and_continued(cluster, client, appending, "hi"), pitfalls(caplog)) == (["hi"], [])


@tallystick.workflow
async def deploying(agent, timeout_s=None):
    await note("sandbox started")
    try:
        if await agent.ask("Deploy?", timeout_s=timeout_s):
            await note("deployed")
    finally:
        await note("sandbox removed")


@simulated()
async def test_finally_does_not_clean_up_while_the_run_only_waits(cluster, client, caplog):
    async with client.worker(deploying):
        run = await client.agent("a").start(deploying)
        await has_status(run, "waiting")
        await client.answer((await run.info()).questions[0], value=True)
        await run.result()
    assert (happened, pitfalls(caplog)) == (["sandbox started", "deployed", "sandbox removed"], [])
    with pytest.raises(TimeoutError):
        await client.agent("a").run(deploying, 0)
    assert "note ran in a `finally`" in caplog.text


@tallystick.workflow
async def merging(agent):
    await agent.save({"draft": 1, "kept": 1}, merge=True)
    await agent.sleep(60)
    await agent.save({"kept": 1}, merge=True)


@simulated()
async def test_a_save_that_is_skipped_is_still_the_base_of_the_next_merge(cluster, client):
    await client.agent("a").run(merging)
    assert await client.agent("a").get_state() == {"kept": 1}


@tallystick.workflow
async def meddling(agent):
    await agent.client.agent("other").append(ops.increment("/n", 1))


@simulated()
async def test_a_write_to_another_agent_outside_steps_is_warned_about(cluster, client, caplog):
    await client.agent("a").run(meddling)
    assert "workflow meddling reads or writes another agent" in caplog.text


async def fetch():
    await tallystick.emit("fetching")


@tallystick.workflow
async def fetching(agent):
    await agent.step("fetch " + "x" * 200, fetch)


@simulated()
async def test_a_step_with_a_long_name_can_emit(cluster, client):
    async with client.worker(fetching):
        assert await output_of(await client.agent("a").start(fetching)) == [("value", "fetching"), ("end", "done")]


KEY = "AKIA" + "IOSFODNN7EXAMPLE"


@tallystick.workflow
async def leaking(agent, text):
    await tallystick.emit([text, KEY, await agent.receive()])
    raise ValueError(f"refused {KEY}")


@simulated()
async def test_a_client_that_redacts_stores_no_secret_of_a_run(cluster, client, caplog):
    async with cluster.connect(redact=True) as careful, careful.worker(leaking):
        await careful.agent("a").send(f"message {KEY}")
        run = await careful.agent("a").start(leaking, f"argument {KEY}")
        await has_status(run, "failed")
    seen = client.agent("a").get_run(run.id)
    stored = repr([await seen.info(), await output_of(seen), [each async for each in client.agent("a").log()]])
    assert all(word in stored for word in ("argument", "message", "refused"))
    assert KEY not in stored + caplog.text
