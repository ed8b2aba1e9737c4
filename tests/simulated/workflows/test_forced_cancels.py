"""A forced cancel leaves no question behind, since no code would read its answer."""

import pytest

import tallystick
from tests.simulated.workflows.harness import happened, has_status, is_held, prompt, simulated, waiting_run

pytestmark = pytest.mark.slow


@tallystick.step
async def charge(text, *, effect_key): ...


@tallystick.workflow
async def asks_by_id(agent):
    await charge(prompt())
    return await agent.ask("Pay?", id="pay")


@tallystick.workflow
async def leads(agent):
    return await (await agent.client.agent("member").start(asks_by_id, id="1")).result()


async def open_ids(client):
    return [each.id async for each in client.questions(holds=True)]


@simulated()
async def test_the_question_of_a_run_that_no_worker_has_cancelled_is_withdrawn(cluster, client):
    async with client.worker(asks_by_id):
        run = await waiting_run(client, asks_by_id)
    with pytest.raises(TimeoutError):
        await client.agent("a").ask("Of no run?", id="other", timeout_s=0)
    await run.cancel()
    await run.cancel(force=True)
    assert await open_ids(client) == ["other"]


@pytest.mark.parametrize("target", ["member", "lead"])
@simulated()
async def test_so_is_that_of_a_held_run(cluster, client, target):
    async with client.worker(leads, asks_by_id):
        lead, member = await waiting_run(client, leads), client.agent("member").get_run("1")
        await has_status(member, "waiting")
        happened.append("new prompt")
        await member.cancel()
        await is_held(member)
        await (lead if target == "lead" else member).cancel(force=True)
        await has_status(member, "cancelled")
    assert await open_ids(client) == []


@simulated()
async def test_an_answer_to_that_question_leaves_the_run_held(cluster, client):
    async with client.worker(asks_by_id):
        run = await waiting_run(client, asks_by_id)
        happened.append("new prompt")
        await run.cancel()
        hold = (await is_held(run)).hold
        await client.answer("pay", value=True)
        await cluster.sleep(20)
        assert (await run.info()).questions == (hold,)
        happened.append("old prompt")
        await cluster.sleep(300)
        await has_status(run, "cancelled")
