"""Turns whose conversation has changed since they loaded it. Each run ends with a replay."""

from contextlib import suppress

import pytest
from pydantic_ai import Conversation, DeferredToolRequests, ModelResponse, ToolCallPart
from pydantic_ai.conversation_store import ConversationConflict

from tallystick.integrations.pydantic_ai import TallystickConversationStore
from tests.integrations.durable_scenario import simulate, world
from tests.integrations.loop_checks import PROGRAM, execute, replayed
from tests.integrations.pydantic_ai import test_durable
from tests.integrations.pydantic_ai.test_durable import bot
from tests.simulated.workflows.harness import has_status

pytestmark = pytest.mark.slow
turn, conversation = test_durable.TestScenario().saved_turn, test_durable.TestScenario().conversation


async def say(store, text):
    earlier = await store.load("ann") or Conversation(conversation_id="ann")
    await store.save(await bot().run(text, conversation=earlier))


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("earlier", [[], ["hi"]])
@pytest.mark.parametrize(("text", "status"), [("fail", "failed"), ("buy", "waiting")])
def test_an_overtaken_turn_is_appended_once(text, status, earlier):
    async def scenario(_cluster, client):
        world.error = ValueError("the reply is malformed")  # After an outage, a part of the turn would be saved.
        store = TallystickConversationStore(client)
        for each in earlier:
            await say(store, each)
        async with client.worker(replayed):
            await has_status(run := await client.agent("ann").start(replayed), status)
            await say(store, "hello")
            world.is_down = False
            await (run.retry() if text == "fail" else client.answer((await anext(client.questions())).id, value=True))
            await run.result()
        saved = await conversation(client, "ann")
        assert [each.text for each in saved if each.role == "user"] == [*earlier, "hello", text]
        assert [each.text for each in saved if each.role == "tool"] == [f"booked {n}" for n in world.bank.values()]
        assert {world.begun[key] for key in world.bank} == {1}
        assert not (await run.info()).warnings

    PROGRAM["body"] = lambda agent: turn(agent, text)
    simulate(scenario)


@pytest.mark.parametrize("saves_again", [False, True])
def test_a_conflict_leaves_a_warning_until_the_turn_is_saved(saves_again):
    async def body(agent):
        world.is_down, store = False, TallystickConversationStore(agent.client)
        result = await bot().run("fail", conversation=Conversation(conversation_id="ann"))
        await say(store, "hello")
        with suppress(ConversationConflict):
            await store.save(result)
        if saves_again:
            (newer := await store.load("ann")).messages.extend(result.new_messages())
            await store.save(newer)

    execute(body)
    assert ["asked for pay. No later" in each for each in PROGRAM["warnings"]] == [True] * (not saves_again)


def test_a_conversation_that_is_deleted_during_a_turn_stays_deleted():
    async def scenario(_cluster, client):
        async def pay(amount: int) -> None:
            await store.delete("ann")

        world.is_down, PROGRAM["body"] = False, lambda agent: turn(agent, "fail", pay)
        await say(store := TallystickConversationStore(client), "hi")
        async with client.worker(replayed):
            await has_status(run := await client.agent("ann").start(replayed), "failed")
        assert await store.load("ann") is None
        assert ["asked for pay. No later" in each for each in (await run.info()).warnings] == [True]

    simulate(scenario)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("obstacle", ["open calls", "answered calls", "rewritten history"])
def test_an_overtaken_turn_that_cannot_be_appended_conflicts(obstacle):
    async def defer(store):
        paused, call = await store.load("ann"), ToolCallPart("pay", {"amount": 1}, "call")
        paused.messages.append(ModelResponse([call]))
        paused.deferred_tool_requests = DeferredToolRequests(calls=[call])
        await store.save(paused)

    async def body(agent):
        await say(store := TallystickConversationStore(agent.client), "hi")
        if obstacle == "answered calls":
            await defer(store)
        async with store.turn("ann") as loaded:
            requests = loaded.deferred_tool_requests
            results = requests and requests.build_results(calls={"call": "paid"})
            if obstacle == "rewritten history":
                loaded.messages, loaded.new_message_index = [], None
            result = await bot().run("late", conversation=loaded, deferred_tool_results=results)
            if obstacle == "open calls":
                await defer(store)
            else:
                other = await store.load("ann")
                await store.save(await bot().run("hello", conversation=other, deferred_tool_results=results))
            with pytest.raises(ConversationConflict):
                await store.save(result)
        return [each.text for each in await conversation(agent.client, "ann") if each.role == "user"]

    assert execute(body) == (["hi"] if obstacle == "open calls" else ["hi", "hello"])
