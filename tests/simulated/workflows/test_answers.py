"""An answer reaches only the question that it was given for, and counts once."""

import asyncio
from contextlib import suppress
from datetime import date

import pytest

import tallystick
from tallystick import Conflict, NotFound, Reason
from tests.simulated.workflows.harness import has_status, raises_reason, simulated


async def only_question(client):
    await asyncio.sleep(10)
    (question,) = [each async for each in client.questions()]
    return question


@tallystick.workflow
async def pays_amount(agent, amount):
    return await agent.ask(f"Pay {amount}?", id="pay")


@pytest.mark.long(keep=4)
@pytest.mark.parametrize("later_agent", ["a", "b"])
@pytest.mark.parametrize("end", ["answered", "cancelled", "forced"])
@pytest.mark.slow(keep=1)
@simulated()
async def test_an_id_without_a_tag_answers_only_its_first_question(cluster, client, end, later_agent):
    async with client.worker(pays_amount):
        await has_status(first := await client.agent("a").start(pays_amount, 40), "waiting")
        await (client.answer("pay", value=True) if end == "answered" else first.cancel(force=end == "forced"))
        await asyncio.gather(first.result(), return_exceptions=True)
        second = await client.agent(later_agent).start(pays_amount, 4000)
        question = await only_question(client)
        with raises_reason(Reason.QUESTION_NEEDS_TAG, Conflict):
            await client.answer("pay", value=True, agent="a" if later_agent == "a" else None)
        await client.answer("pay", value=False, **({"tag": question.tag} if later_agent == "a" else {"agent": "b"}))
        assert await second.result() is False


@tallystick.step
async def ask_for_instalment(number):
    return await tallystick.current_run().agent.ask("Pay the next one?", id="pay")


async def instalments(agent, shape):
    if shape == "steps":
        return [await ask_for_instalment(number) for number in range(3)]
    asks = (agent.ask("Pay the next one?", id="pay") for _ in range(3))
    return await asyncio.gather(*asks) if shape == "parallel" else [await each for each in asks]


durable_instalments = tallystick.workflow(instalments, name="durable-instalments")


@pytest.mark.long(keep=4)
@pytest.mark.parametrize("function", [instalments, durable_instalments], ids=["plain", "workflow"])
@pytest.mark.parametrize("shape", ["loop", "steps", "parallel"])
@pytest.mark.slow(keep=1)
@simulated()
async def test_each_of_the_equal_questions_with_one_id_needs_an_answer(cluster, client, function, shape):
    for _ in range(2):
        running = asyncio.create_task(client.agent("a").run(function, shape))
        for answer in (True, False, False):
            await asyncio.sleep(10)
            await client.answer(await anext(client.questions()), answer)
        assert sorted(await running) == [False, False, True]


async def timed_items(agent, wait, own_id):
    answers = []
    for _ in range(2):
        answers.append(None)
        if wait == "race":
            answers[-1] = (await agent.first(answer=agent.ask("Pay?", id=own_id), late=agent.sleep(60)))[1]
        else:
            with suppress(TimeoutError):
                answers[-1] = await agent.ask("Pay?", id=own_id, timeout_s=60)
        await (asyncio.sleep(30) if wait == "plain" else agent.sleep(30))
    return answers


durable_timed_items = tallystick.workflow(timed_items, name="durable-timed-items")


@pytest.mark.long(keep=5)
@pytest.mark.parametrize("is_next_open", [False, True])
@pytest.mark.parametrize(("wait", "own_id"), [("timeout", None), ("timeout", "pay"), ("race", None), ("plain", "pay")])
@pytest.mark.slow(keep=1)
@simulated()
async def test_a_late_answer_does_not_count_for_the_next_item(cluster, client, wait, own_id, is_next_open):
    function = timed_items if wait == "plain" else durable_timed_items
    running = asyncio.create_task(client.agent("a").run(function, wait, own_id))
    first = await only_question(client)
    await asyncio.sleep(100 if is_next_open else 65)
    if is_next_open:
        with pytest.raises(NotFound):
            await client.answer(first, value=True)
    else:
        await client.answer(first, value=True)
        await asyncio.sleep(30)
    await client.answer(await only_question(client), value=False)
    assert await running == [None, False]


async def asks_for_day(agent):
    return (await agent.ask("When?", id="day", as_type=date)).isoformat()


durable_asks_for_day = tallystick.workflow(asks_for_day, name="durable-asks-for-day")


@pytest.mark.parametrize("where", ["no run", "plain", "workflow"])
@pytest.mark.slow(keep=1)
@simulated()
async def test_an_answer_that_only_the_type_refuses_leaves_the_question_open(cluster, client, where):
    agent, function = client.agent("a"), durable_asks_for_day if where == "workflow" else asks_for_day
    running = asyncio.create_task(function(agent) if where == "no run" else agent.run(function))
    first = await only_question(client)
    for count in (1, 2):
        await client.answer("day", "2026-02-30")
        again = await only_question(client)
        assert (again.tag, again.dropped_answers, bool(again.problem)) == (first.tag, count, True)
    await client.answer("day", "2026-02-28")
    assert await running == "2026-02-28"


@simulated()
async def test_a_question_without_a_type_refuses_no_as_a_text(cluster, client):
    asking = asyncio.create_task(client.agent("a").ask("Pay?", id="pay", response_schema={}))
    question = await only_question(client)
    for text in ("no", " No ", "n", "False"):
        with raises_reason(Reason.SCHEMA_VIOLATION):
            await client.answer(question, text)
    await client.answer(question, value=False)
    assert await asking is False
