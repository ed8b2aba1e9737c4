"""A run that waits for a person comes to rest, however its calls compete for permits."""

import asyncio
from functools import partial

import pytest

import tallystick
from tallystick import Limit
from tallystick.integrations._loops import LoopOptions, open_loop
from tallystick.workflows.hold import HOLD_S
from tests.simulated.workflows.harness import happened, has_status, simulated

pytestmark = pytest.mark.slow

ONE, OTHER, RATE = Limit("one", concurrency=1), Limit("other", concurrency=1), Limit("rate", rate=1, per_s=3)
LIMITS = {"same": [ONE, ONE], "different": [ONE, OTHER], "rate": [RATE, RATE]}


@tallystick.workflow
async def asks_in_tools(agent, limits):
    async def tool(place):
        happened.append("entered")
        await asyncio.sleep(3)
        return await agent.ask(f"Book {place}?")

    with open_loop("bot") as loop:
        policies = enumerate(LoopOptions(None, {"limit": each}, None).tool for each in LIMITS[limits])
        calls = [loop.call("tool/book", at, partial(tool, at), retry, is_tool=True) for at, retry in policies]
        return await asyncio.gather(*calls)


@pytest.mark.parametrize("limits", LIMITS)
@simulated()
async def test_all_parallel_tools_get_to_their_questions(cluster, client, limits):
    async with client.worker(asks_in_tools, concurrency=2):
        runs = [await client.agent(name).start(asks_in_tools, limits) for name in "abcd"]
        await asyncio.sleep(60)
        questions = [each async for each in client.questions()]
        assert (len(questions), len(happened)) == (8, 8)
        assert [await run.status() for run in runs] == ["waiting"] * 4
        for each in questions:
            await client.answer(each.id, value=True)
        assert [await run.result(timeout_s=300) for run in runs] == [[True, True]] * 4


@tallystick.workflow
async def times_out_in_tool(agent, timeout_s):
    async def tool():
        with pytest.raises(TimeoutError):
            await agent.ask("Book?", timeout_s=timeout_s)
        return [each.is_held async for each in agent.client.permits()]

    with open_loop("bot") as loop:
        return await loop.call("tool/book", 0, tool, LoopOptions(None, {"limit": ONE}, None).tool, is_tool=True)


@pytest.mark.parametrize("timeout_s", [0.5, 100])
@simulated()
async def test_a_tool_gets_the_timeout_of_its_wait_and_has_its_permit_again(cluster, client, timeout_s):
    async with client.worker(times_out_in_tool):
        run = await client.agent("a").start(times_out_in_tool, timeout_s)
        assert await run.result(timeout_s=200) == [True]


@tallystick.step
async def mail(to, text, *, effect_key):
    happened.append("mailed")


async def draft_and_mail(to, text):
    happened.append("drafted")
    await mail(to, text)


@tallystick.workflow(strict=True)
async def mails(agent, limits):
    steps = enumerate(tallystick.step(limit=each)(draft_and_mail) for each in LIMITS[limits])
    await asyncio.gather(*(step(to, "deployed" in happened) for to, step in steps))
    await agent.receive()


@pytest.mark.parametrize("limits", LIMITS)
@simulated()
async def test_no_permit_wakes_a_held_run(cluster, client, limits):
    async with client.worker(mails):
        runs = [await client.agent(name).start(mails, limits) for name in "abc"]
        await asyncio.sleep(30)
        happened[:] = ["deployed"]
        for run in runs:
            await client.agent(run.agent).send("Continue")
        await asyncio.sleep(30)
        before = [*happened]
        await asyncio.sleep(30)
        assert happened == before
        assert [each async for each in client.permits()] == []
        assert ["runs again from its top" in each.value async for each in client.questions()] == [True] * 3
        happened.remove("deployed")
        await asyncio.sleep(HOLD_S)
        for run in runs:
            await has_status(run, "done")
    assert "mailed" not in happened
