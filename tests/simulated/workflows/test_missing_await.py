"""A call whose result decides what happens next fails without `await`, and otherwise works as a coroutine does."""

import asyncio
import inspect
from unittest import mock

import anyio
import pytest

import tallystick
from tallystick import testing
from tests.simulated.workflows.harness import happened, note, simulated


@tallystick.step(name="refund", once_per="order")
async def refund(order, *, effect_key): ...


CONDITIONS = {
    "ask": lambda agent: agent.ask("Pay?"),
    "ask, negated": lambda agent: not agent.ask("Pay?"),
    "ask, compared": lambda agent: agent.ask("Pay?", response_schema={"type": "string"}) != "no",
    "ask, in a list": lambda agent: agent.ask("Pay?") not in [False, None],
    "receive": lambda agent: agent.receive(),
    "result": lambda agent: agent.get_run("review").result(),
    "status": lambda agent: agent.get_run("review").status() != "failed",
    "refund.done": lambda agent: refund.done(7),
}


@tallystick.workflow
async def careless(agent, condition):
    if CONDITIONS[condition](agent):
        await note("paid")


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("condition", CONDITIONS)
@simulated()
async def test_a_condition_without_await_fails_the_run(cluster, client, condition):
    async with client.worker(careless):
        run = await client.agent("a").start(careless, condition)
        with pytest.raises(TypeError, match=rf"{condition.partition(',')[0]}\(\.\.\.\) must be awaited"):
            await run.result()
        with pytest.raises(TypeError, match="must be awaited"):
            bool(run.result())
    assert happened == []


async def test_the_test_kit_notices_it_too():
    async def program(agent):
        return bool(agent.ask("Pay?"))

    with pytest.raises(TypeError, match="must be awaited"):
        await testing.run(program, answers={"Pay?": False})


@tallystick.workflow
async def committee(agent):
    async with asyncio.TaskGroup() as group:
        first = group.create_task(agent.ask("First?"))
    second = await asyncio.wait_for(asyncio.create_task(agent.ask("Second?")), None)
    return [first.result(), second, *await asyncio.gather(agent.ask("Third?"), agent.receive())]


@pytest.mark.slow
@simulated()
async def test_questions_in_tasks_suspend_the_run_and_get_their_answers(cluster, client):
    async with client.worker(committee):
        run = await client.agent("a").start(committee)
        await client.agent("a").send("hello")
        for answer in (True, False, True):
            await cluster.sleep(10)
            info = await run.info()
            assert info.status == "waiting"
            await client.answer(*info.questions, answer)
        assert await run.result() == [True, False, True, "hello"]


async def test_libraries_take_it_for_a_coroutine_function():
    async def program(agent):
        assert inspect.iscoroutinefunction(agent.ask) and "agent" not in inspect.signature(agent.ask).parameters
        async with anyio.create_task_group() as group:
            group.start_soon(agent.ask, "Pay?")
        assert inspect.iscoroutine(asking := agent.ask("Send?")) and await asking

    await testing.run(program, answers=lambda question: happened.append(question.value) or True)
    assert happened == ["Pay?", "Send?"]

    agent = mock.create_autospec(tallystick.Agent, instance=True)
    agent.ask.return_value = False
    assert await agent.ask("Pay?") is False
    agent.ask.assert_awaited_once_with("Pay?")
