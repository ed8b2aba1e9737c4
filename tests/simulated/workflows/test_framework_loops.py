"""What the adapters of frameworks share, without any framework."""

import asyncio
import inspect
import typing

import pytest

import tallystick
from tallystick.integrations._adapter.loop import open_loop
from tallystick.integrations._adapter.options import ONE_ATTEMPT, LoopOptions
from tallystick.testing import SimCluster
from tests.simulated.workflows.harness import has_status, raises_reason

KEYS = []


def simulate(scenario):
    async def with_client(cluster):
        async with cluster.connect() as client:
            await scenario(client)

    KEYS.clear()
    with SimCluster(nodes=1, seed=2) as cluster:
        cluster.run(with_client, within_s=300)


async def ask():
    KEYS.append(tallystick.current_run().effect_key)
    return await tallystick.current_run().agent.ask("Go on?")


@tallystick.step
async def ask_in_step():
    return await ask()


async def work():
    KEYS.append("work")
    await asyncio.sleep(20)


@tallystick.workflow
async def two_tools(agent, is_step):
    with open_loop("bot") as loop:
        tools = enumerate([work, ask_in_step if is_step else ask])
        return await asyncio.gather(*[loop.call("tool", at, each, ONE_ATTEMPT, may_suspend=True) for at, each in tools])


@pytest.mark.slow
@pytest.mark.parametrize("is_step", [False, True])
def test_a_tool_that_asks_suspends_the_run_once_the_others_have_ended_unless_it_is_a_step(is_step):
    async def scenario(client):
        async with client.worker(two_tools):
            run = await client.agent("ann").start(two_tools, is_step)
            await asyncio.sleep(15)
            assert await run.status() == "running"
            await asyncio.sleep(15)
            await has_status(run, "running" if is_step else "waiting")
            (question,) = [each async for each in client.questions()]
            await client.answer(question.id, value=True)
            assert await run.result() == [None, True]
        assert KEYS[0] == "work"
        assert KEYS[1:] == [KEYS[1]] * (1 if is_step else 2)

    simulate(scenario)


@tallystick.step(name="loops-pay", once_per="invoice")
async def pay(invoice: int, *, effect_key: str) -> str:
    return effect_key


def test_loops_are_counted_and_need_a_key_where_a_count_could_swap_them():
    async def program(_agent):
        with open_loop("bot") as first, open_loop("bot", 7) as keyed:
            with raises_reason(tallystick.Reason.INVALID_REQUEST, field="key"), open_loop("bot"):
                pass
            assert (first.id, keyed.id) == (["bot", "", 1], ["bot", "7", 1])
        with open_loop("bot") as second:
            assert second.id == ["bot", "", 2]

    simulate(lambda client: client.agent("ann").run(program))


def test_a_step_hides_the_parameters_that_a_run_fills():
    @tallystick.step
    def book(state: dict, room: int, effect_key: str) -> str: ...

    assert list(inspect.signature(book).parameters) == ["room"]
    assert typing.get_type_hints(book) == {"room": int, "return": str}
    assert "effect_key" in book.__wrapped__.__annotations__


@pytest.mark.parametrize(
    ("options", "field"),
    [
        (({"attempts": 0}, None, None), "model_calls"),
        ((None, {"once_per": "x"}, None), "tool_calls"),
        ((None, None, {"input": 3}), "price"),
        ((None, None, 3), "price"),
    ],
)
def test_wrong_options_are_refused(options, field):
    with raises_reason(tallystick.Reason.INVALID_REQUEST, field=field):
        LoopOptions(*options)
