"""Turns that a deploy or a retry adds to a conversation whose later turns the run has already saved."""

import pytest
from pydantic_ai import Conversation

from tallystick.integrations.pydantic_ai import TallystickConversationStore
from tests.integrations.deploys import repeat_until_it_goes_on
from tests.integrations.durable_scenario import simulate
from tests.integrations.inserted_turns import InsertedTurns
from tests.integrations.loop_checks import PROGRAM, replayed
from tests.integrations.pydantic_ai import test_durable
from tests.integrations.pydantic_ai.test_durable import bot, plain
from tests.simulated.workflows.harness import has_status

pytestmark = pytest.mark.slow


class TestTurn(InsertedTurns):
    conversation = test_durable.TestScenario.conversation

    async def say(self, agent, text, key=None):
        async with (store := TallystickConversationStore(agent.client)).turn("ann") as conversation:
            await store.save(await bot().run(text, conversation=conversation, metadata={"tallystick_key": key}))


class TestLoadAndSave(TestTurn):
    async def say(self, agent, text, key=None):
        store = TallystickConversationStore(agent.client)
        conversation = await store.load("ann") or Conversation(conversation_id="ann")
        await store.save(await bot().run(text, conversation=conversation, metadata={"tallystick_key": key}))


class TestDeadline(TestTurn):
    test_a_turn_that_a_deploy_inserts_is_appended = None  # It would take the stored race of the next turn.

    async def say(self, agent, text, key=None):
        await agent.first(turn=super().say(agent, text, key), late=agent.sleep(3600))


@pytest.mark.long
@pytest.mark.parametrize("saves_each", [True, False])
def test_a_conversation_that_is_loaded_once_gets_an_inserted_turn(saves_each):
    async def body(agent):
        store, conversation = TallystickConversationStore(agent.client), Conversation(conversation_id="ann")
        for text in texts:
            result = await bot().run(text, conversation=conversation, metadata={"tallystick_key": text})
            if saves_each or text == "C":
                await store.save(result)
            conversation = result.conversation
        await agent.receive()

    async def scenario(_cluster, client):
        async with client.worker(replayed):
            await has_status(run := await client.agent("ann").start(replayed), "waiting")
            texts.insert(1, "B")
            await client.agent("ann").send("go on")
            assert await repeat_until_it_goes_on(run)
            await run.result(timeout_s=60)
        messages = plain((await TallystickConversationStore(client).load("ann")).messages)
        assert [each.text for each in messages if each.role == "user"] == ["A", "C", "B"]
        assert not (await run.info()).warnings

    PROGRAM["body"], texts = body, ["A", "C"]
    simulate(scenario)
