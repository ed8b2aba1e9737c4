"""A run that waits for a person comes to rest, however its calls compete for permits."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

import tallystick
from tallystick import Limit
from tallystick._warnings import WarningCode
from tallystick.integrations._adapter.loop import open_loop
from tallystick.integrations._adapter.options import LoopOptions
from tallystick.workflows.hold import HOLD_S
from tests.simulated.workflows.harness import happened, has_status, simulated, warning_codes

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


@pytest.mark.long(keep=1)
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


@tallystick.workflow
async def acts_after_answers(agent):
    async def tool():
        await agent.ask("Book?")
        return asyncio.get_running_loop().time()

    with open_loop("bot") as loop:
        retry = LoopOptions(None, {"limit": RATE}, None).tool
        calls = [loop.call("tool/book", at, tool, retry, is_tool=True) for at in range(2)]
        return await asyncio.gather(*calls, work(30))  # The step keeps the run on its worker.


@simulated()
async def test_tools_that_get_their_answers_together_keep_to_their_rate(cluster, client):
    async with client.worker(acts_after_answers):
        run = await client.agent("a").start(acts_after_answers)
        await asyncio.sleep(10)
        await asyncio.gather(*[client.answer(each.id, value=True) async for each in client.questions()])
        first_s, second_s, _ = await run.result(timeout_s=60)
    assert abs(second_s - first_s) > 2.5


async def ask_twice(agent):
    return await asyncio.gather(agent.ask("Flight?"), agent.ask("Hotel?"))


async def ask_in_race(agent):
    return (await agent.first(answer=agent.ask("Book?"), late=agent.sleep(100)))[0]


@tallystick.step
async def work(duration_s=10):
    happened.append("began")
    await asyncio.sleep(duration_s)
    happened.append("ended")


async def ask_beside_step(agent):
    return await asyncio.gather(work(), agent.ask("Book?"))


async def ask_briefly(agent):
    with suppress(TimeoutError):
        await asyncio.wait_for(agent.ask("Book?"), 0.5)


@tallystick.workflow
async def waits_in_tools(agent, wait, count=2, busy_s=0):
    async def tool():
        outcome = await globals()[wait](agent)
        await work.__wrapped__()  # A step would take the permit by itself.
        return outcome

    with open_loop("bot") as loop:
        retry = LoopOptions(None, {"limit": ONE}, None).tool
        calls = [loop.call("tool/book", at, tool, retry, is_tool=True) for at in range(count)]
        return (await asyncio.gather(*calls, tallystick.step(asyncio.sleep)(busy_s)))[:count]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("wait", "outcome"), [("ask_twice", [True, True]), ("ask_in_race", "answer"), ("ask_beside_step", [None, True])]
)
@simulated()
async def test_a_tool_with_several_calls_frees_its_permit_once_all_of_them_wait(cluster, client, wait, outcome):
    async with client.worker(waits_in_tools):
        runs = [await client.agent(name).start(waits_in_tools, wait) for name in "ab"]
        await asyncio.sleep(70)
        assert [await run.status() for run in runs] == ["waiting"] * 2
        assert [each async for each in client.permits()] == []
        for each in [each async for each in client.questions()]:
            await client.answer(each.id, value=True)
        assert [await run.result(timeout_s=300) for run in runs] == [[outcome] * 2] * 2
    assert happened == ["began", "ended"] * (8 if wait == "ask_beside_step" else 4)


@tallystick.workflow
async def occupies(agent):
    async with agent.limit(ONE):
        await work(200)


@simulated()
async def test_an_answer_in_time_wins_although_the_permit_comes_back_late(cluster, client):
    async with client.worker(waits_in_tools, occupies):
        run = await client.agent("a").start(waits_in_tools, "ask_in_race", 1, 300)
        await asyncio.sleep(10)
        await client.agent("b").start(occupies)
        await asyncio.sleep(10)
        assert happened == ["began"]
        await client.answer((await anext(client.questions())).id, value=True)
        assert await run.result(timeout_s=400) == ["answer"]
    assert happened == ["began", "ended"] * 2


@pytest.mark.parametrize(("wait", "warns"), [("ask_briefly", True), ("ask_in_race", False)])
@simulated()
async def test_a_tool_that_leaves_its_wait_without_its_permit_is_warned_about(cluster, client, wait, warns):
    async with client.worker(waits_in_tools):
        run = await client.agent("a").start(waits_in_tools, wait, 1, 200)
        await run.result(timeout_s=300)
        assert (WarningCode.LIMIT_EXCEEDED in await warning_codes(run, about="'one'")) == warns


@tallystick.step
async def mail(to, text, *, effect_key):
    happened.append("mailed")


async def draft_and_mail(to, text):
    happened.append("drafted")
    await mail(to, text)


@tallystick.workflow
async def mails(agent, limits):
    steps = enumerate(tallystick.step(limit=each)(draft_and_mail) for each in LIMITS[limits])
    await asyncio.gather(*(step(to, "deployed" in happened) for to, step in steps))
    await agent.receive()


@pytest.mark.long(keep=1)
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
        assert [(await run.info()).is_held for run in runs] == [True] * 3
        happened.remove("deployed")
        await asyncio.sleep(HOLD_S)
        for run in runs:
            await has_status(run, "done")
    assert "mailed" not in happened
