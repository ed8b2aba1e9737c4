"""Cancelled turns. Without a stream, Pydantic AI runs tools in other tasks, which get the cancel after its hooks."""

import asyncio
from functools import partial

import pytest
from pydantic_ai import Agent, ModelResponse, TextPart, ThinkingPart, ToolCallPart
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.models.function import FunctionModel

import tallystick
from tallystick.integrations.pydantic_ai import TallystickConversationStore, TallystickDurability
from tests.integrations.durable_scenario import SCRIPTS, simulate, world
from tests.integrations.late_results import (
    check_late_result,
    check_result_beside_error,
)
from tests.integrations.loop_checks import PROGRAM, execute, pay_in_step, replayed
from tests.integrations.parallel_errors import ParallelToolSteps
from tests.integrations.plain_tools import check_plain_steps, check_waiting_tools
from tests.integrations.pydantic_ai import test_durable
from tests.integrations.subagent_limits import ONE
from tests.integrations.unchecked_replies import check_interrupted_prompt
from tests.simulated.workflows.harness import has_status

pytestmark = pytest.mark.slow
turn = partial(test_durable.TestScenario().saved_turn, stream=False)
conversation = test_durable.TestScenario().conversation


async def test_a_blocking_tool_keeps_its_result(endpoints, namespace):
    await check_late_result(endpoints, namespace, lambda agent, pay: turn(agent, "fail", pay), conversation)


async def ordering(_agent, ship, book):
    def respond(messages, _info):
        results = sorted(each.content for each in messages[-1].parts if each.part_kind == "tool-return")
        return ModelResponse([TextPart(" ".join(results))] if results else [ToolCallPart("ship"), ToolCallPart("book")])

    bot = Agent(FunctionModel(respond), name="bot", tools=[ship, book], capabilities=[TallystickDurability()])
    return (await bot.run("Go.")).output


class TestParallelErrors(ParallelToolSteps):
    turn = staticmethod(ordering)


@pytest.mark.parametrize("is_caught", [False, True])
async def test_a_blocking_tool_keeps_its_result_if_the_tool_beside_it_fails(tmp_path, monkeypatch, is_caught):
    await check_result_beside_error(tmp_path, monkeypatch, ordering, is_caught=is_caught)


def test_a_wait_for_a_permit_is_not_taken_for_an_error():
    @tallystick.workflow
    async def holding(agent):
        async with agent.limit(ONE):
            await agent.receive()

    async def scenario(_cluster, client):
        async with client.worker(replayed, holding):
            await has_status(await client.agent("bob").start(holding), "waiting")
            await has_status(run := await client.agent("ann").start(replayed), "waiting")
        await run.cancel()
        checks = await client.check_runs(replayed, holding)
        async with client.worker(replayed):
            await has_status(run, "cancelled")
        assert not (await run.info()).warnings
        assert [each.is_safe for each in checks] == [True, True]

    PROGRAM["body"] = lambda agent: turn(agent, "fail", tool_calls={"limit": ONE})
    simulate(scenario)


def test_an_approved_call_is_not_made_while_another_waits_for_its_approval(monkeypatch):
    async def scenario(cluster, client):
        async with client.worker(replayed):
            await has_status(run := await client.agent("ann").start(replayed), "waiting")
            first, _ = [each async for each in client.questions()]
            await client.answer(first.id, value=True, agent="ann")
            await cluster.sleep(30)
        await run.cancel()
        async with client.worker(replayed):
            await has_status(run, "cancelled")
        assert ["not been made" in each.text for each in (await conversation(client, "ann"))[-2:]] == [True, True]
        assert not world.bank

    monkeypatch.setitem(SCRIPTS, "go", [[("refund", 5), ("refund", 6)]])
    PROGRAM["body"] = lambda agent: turn(agent, "go")
    simulate(scenario)


def test_a_reply_is_saved_whole_with_its_thinking():
    calls = [ToolCallPart(name, {"amount": 1}, name) for name in ("refund", "pay")]
    parts = [ThinkingPart("hm", id="why", signature="signed"), TextPart("One moment."), *calls]

    async def reply(_messages, _info):
        return ModelResponse(parts)

    async def think(store):
        model = FunctionModel(reply)
        async with store.turn("ann") as earlier:
            await test_durable.bot(models={"thinking": model}).run("go", model=model, conversation=earlier)

    async def body(agent):
        await agent.first(turn=think(store := TallystickConversationStore(agent.client)), late=agent.sleep(20))
        _, said, *results = (await store.load("ann")).messages
        assert said.parts == parts
        return sorted(part.tool_call_id for each in results for part in each.parts)

    assert execute(body) == ["pay", "refund"]


@tallystick.step
async def plain_turn():
    async def pay(amount: int) -> str:
        world.bank[str(amount)] = amount
        return "paid"

    await Agent(FunctionModel(test_durable.respond), tools=[pay]).run("twice")


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("kind", ["durable", "saved", "in a step"])
@pytest.mark.parametrize("shape", ["main", "gather", "group", "cancelled race", "loser"])
def test_a_cleanup_can_run_an_agent(shape, kind):
    async def booking(agent):
        try:
            await agent.sleep(1000, key="trip")
        finally:
            if kind == "in a step":
                await plain_turn()
            else:
                await (turn(agent, "twice") if kind == "saved" else test_durable.bot().run("twice"))
            await pay_in_step(7)

    async def body(agent):
        if shape == "main":
            await booking(agent)
        elif shape == "gather":
            await asyncio.gather(agent.sleep(1000), booking(agent))
        elif shape == "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(booking(agent))
        else:
            await agent.first(work=booking(agent), late=agent.sleep(5 if shape == "loser" else 500))

    async def scenario(_cluster, client):
        async with client.worker(replayed):
            run = await client.agent("ann").start(replayed, timeout=None if shape == "loser" else 5)
            await has_status(run, "done" if shape == "loser" else "cancelled")
            assert ([*world.bank.values()], (await run.info()).warnings) == ([3, 4, 7], ())

    PROGRAM["body"] = body
    simulate(scenario)


class Before(AbstractCapability):
    async def before_model_request(self, _ctx, request_context):
        return request_context


class Around(AbstractCapability):
    async def wrap_run(self, _ctx, *, handler):
        return await handler()


@pytest.mark.parametrize("hook", [Before, Around])
def test_an_interrupted_message_is_saved_unless_a_hook_may_still_be_checking_it(hook):
    async def checked_turn(agent):
        model = test_durable.ScenarioModel(test_durable.respond)
        bot = Agent(model, name="bot", capabilities=[hook(), TallystickDurability(stream=False)])
        async with (store := TallystickConversationStore(agent.client)).turn(agent.name) as loaded:
            await store.save(await bot.run("hi", conversation=loaded))

    check_interrupted_prompt(checked_turn, conversation, is_saved=hook is Before)


@pytest.mark.slow
async def test_waiting_tools_do_not_use_up_their_pool(endpoints, namespace):
    await check_waiting_tools(endpoints, namespace, ordering)


@pytest.mark.slow
async def test_a_plain_step_in_a_tool_can_write(endpoints, namespace):
    await check_plain_steps(endpoints, namespace, ordering)
