"""A run is retried after a tool has used up Pydantic AI's own retries."""

import asyncio

import pytest
from pydantic_ai import Agent, ModelResponse, ModelRetry, TextPart, Tool, ToolCallPart
from pydantic_ai.models.function import FunctionModel

import tallystick
from tallystick.integrations.pydantic_ai import TallystickDurability
from tests.integrations.loop_checks import PROGRAM, execute
from tests.integrations.pydantic_ai.test_durable_cancels import ordering


def respond(messages, _info):
    results = [each.content for each in messages[-1].parts if each.part_kind == "tool-return"]
    return ModelResponse([TextPart(results[0]) if results else ToolCallPart("order")])


async def answer(order):
    tools, capabilities = [Tool(order, timeout=5)], [TallystickDurability(stream=False)]
    bot = Agent(FunctionModel(respond), name="bot", retries=0, tools=tools, capabilities=capabilities)
    return (await bot.run("Go.")).output


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("failure", ["error", "timeout"])
def test_the_tool_keeps_its_finished_steps_and_its_key(failure):
    calls, keys = [], set()

    @tallystick.step
    async def charge(effect_key):
        calls.append("charge")

    @tallystick.step(attempts=1)
    async def ship():
        calls.append("ship")
        if calls.count("ship") <= 2:
            await asyncio.sleep(10 * (failure == "timeout"))
            raise ConnectionError

    async def order() -> str:
        keys.add(tallystick.current_run().effect_key)
        await charge()
        try:
            await ship()
        except ConnectionError as error:
            raise ModelRetry("The warehouse is down.") from error
        return "ordered"

    assert execute(lambda _agent: answer(order), retries=2) == "ordered"
    assert (calls, len(keys)) == (["charge", "ship", "ship", "ship"], 1)
    assert not any("fallback" in each for each in PROGRAM["warnings"])


@pytest.mark.long
def test_a_retry_warns_if_it_repeats_a_call_that_a_fallback_has_replaced():
    calls = []

    @tallystick.step(attempts=1)
    async def send(way):
        calls.append(way)
        if calls == ["by air"]:
            raise ConnectionError

    async def order() -> str:
        try:
            await send("by air")
        except ConnectionError:
            await send("by sea")
            raise ModelRetry("It will be late.") from None
        return "ordered"

    assert execute(lambda _agent: answer(order), retries=1) == "ordered"
    assert calls == ["by air", "by sea", "by air"]
    assert sum("a fallback for it" in each for each in PROGRAM["warnings"]) == 1


@pytest.mark.long
def test_the_tool_beside_it_finishes_first():
    calls = []

    async def ship() -> str:
        await asyncio.sleep(1)
        calls.append("ship")
        if calls.count("ship") == 1:
            raise ModelRetry("The warehouse is down.")
        return "shipped"

    async def book() -> str:
        calls.append("book")
        await asyncio.sleep(10)
        calls.append("booked")
        return "booked"

    assert execute(lambda agent: ordering(agent, Tool(ship, max_retries=0), book), retries=1) == "booked shipped"
    assert calls == ["book", "ship", "booked", "ship"]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("key", ["own", "inner"])
@pytest.mark.parametrize("failure", ["error", "timeout"])
def test_the_next_call_of_a_failed_tool_gets_its_key(failure, key):
    calls = []

    @tallystick.step
    async def charge(effect_key):
        return effect_key

    async def order() -> str:
        calls.append(tallystick.current_run().effect_key if key == "own" else await charge())
        if len(calls) == 1:
            await asyncio.sleep(10 * (failure == "timeout"))
            raise ModelRetry("The bank hasn't answered.")
        return "ordered"

    def tries_twice(_messages, _info):
        return ModelResponse([ToolCallPart("order") if len(calls) < 2 else TextPart("Done.")])

    async def body(_agent):
        tools, capabilities = [Tool(order, timeout=5)], [TallystickDurability(stream=False)]
        await Agent(FunctionModel(tries_twice), name="bot", tools=tools, capabilities=capabilities).run("Go.")

    execute(body)
    assert (calls, PROGRAM["warnings"]) == (calls[:1] * 2, ())
