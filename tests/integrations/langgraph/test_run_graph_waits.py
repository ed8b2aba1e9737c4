"""`run_graph` with time limits, long pauses and a worker that stops, in virtual time."""

import asyncio
from contextlib import suppress

import pytest
from langchain_core.tools import tool
from langgraph.types import interrupt

import tallystick
from tests.integrations.durable_scenario import simulate, world
from tests.integrations.langgraph.test_run_graph import Model, chat, deploy, job, outcome, sequence
from tests.integrations.langgraph.test_run_graph_replays import count
from tests.simulated.workflows.harness import has_status

pytestmark = pytest.mark.slow


class Stalling(Model):
    async def parts(self, _messages):
        count("stalled")
        yield "Well"
        await asyncio.Event().wait()


def test_a_late_model_call_reaches_the_fallback_middleware():
    agents = pytest.importorskip("langchain.agents")
    fallback = agents.middleware.ModelFallbackMiddleware(Stalling(), Model())
    deploy(agents.create_agent(Stalling(), middleware=[fallback]), model_calls={"timeout_s": 5, "attempts": 1})

    ended = outcome(chat, "hi")

    assert (ended.result, "".join(ended.output), world.begun["stalled"]) == ("done: hi", "done: hi", 2)


@pytest.mark.long
def test_late_model_calls_without_a_fallback_are_sent_once_in_each_attempt():
    async def ask(delay_s):
        await asyncio.sleep(delay_s)
        await Stalling().ainvoke("hi", stream=True)

    async def ask_all():
        raise (await asyncio.gather(*map(ask, range(3)), return_exceptions=True))[0]

    deploy(sequence(ask_all), model_calls={"timeout_s": 5, "attempts": 2})
    with pytest.raises(TimeoutError, match="model took longer than 5 s"):
        outcome(job)
    assert world.begun["stalled"] == 6


def test_the_time_limit_of_a_tool_counts_its_work_but_not_its_question():
    @tool
    async def pay() -> None:
        """Pay."""
        count(await tallystick.current_run().agent.ask("Pay?"))
        await asyncio.Event().wait()

    deploy(sequence(lambda: pay.ainvoke({})), tool_calls={"timeout_s": 1})
    with pytest.raises(TimeoutError, match="tool/pay took longer"):
        outcome(job, answers=[True])
    assert world.begun == {True: 1}


def test_a_long_pause_gives_up_the_worker_and_keeps_the_count_of_attempts():
    times = []

    async def fail():
        times.append(asyncio.get_running_loop().time())
        raise ConnectionError

    async def scenario(_cluster, client):
        async with client.worker(job):
            await has_status(run := await client.agent("ann").start(job), "waiting")
            assert "attempt 1 at step task/n0 has failed" in (await run.info()).detail
            with pytest.raises(ConnectionError):
                await run.result()
            assert [round(each - times[0], -1) for each in times] == [0, 70, 140]
            await run.retry()
            await has_status(run, "waiting")
            await run.cancel()
            await has_status(run, "cancelled")
            assert len(times) == 4

    deploy(sequence(fail), model_calls={"backoff": lambda _: 70, "attempts": 3})
    simulate(scenario)


def test_a_stopping_worker_finishes_its_task_and_begins_no_other(caplog):
    began = asyncio.Event()

    async def work():
        began.set()
        number = count("work")
        await asyncio.sleep(2)
        return number

    async def scenario(_cluster, client):
        async with client.worker(job):
            run = await client.agent("ann").start(job)
            await began.wait()
        assert world.begun["work"] == 1
        async with client.worker(job):
            assert await run.result() == [1, 2, 3]

    deploy(sequence(work, work, work))
    simulate(scenario)
    assert not [each for each in caplog.records if each.levelname == "ERROR"]


def test_a_question_that_has_timed_out_ends_with_its_node():
    async def ask(text, timeout_s):
        with suppress(TimeoutError):
            await tallystick.current_run().agent.ask(text, timeout_s=timeout_s)

    async def scenario(_cluster, client):
        async with client.worker(job):
            run = await client.agent("ann").start(job)
            second = await anext(each async for each in client.questions(follow=True) if each.value == "second")
            assert [each async for each in client.questions()] == [second]
            await has_status(run, "waiting")
            await client.answer(second, value=True)
            await run.result(timeout_s=60)

    deploy(sequence(lambda: ask("first", 10), lambda: ask("second", None)))
    simulate(scenario)


def test_an_interrupt_without_a_type_refuses_no_as_a_text():
    async def ask():
        return interrupt("Pay?")

    deploy(sequence(ask))

    async def scenario(cluster, client):
        async with client.worker(job):
            await has_status(run := await client.agent("a").start(job), "waiting")
            with pytest.raises(tallystick.Invalid):
                await client.answer(question := await anext(client.questions()), "No")
            await client.answer(question, value=False)
            assert await run.result(timeout_s=60) == [False]

    simulate(scenario)
