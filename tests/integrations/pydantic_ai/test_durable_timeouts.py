"""A turn that has timed out is saved in parts."""

import asyncio

import pytest
from pydantic_ai import ApprovalRequired

from tallystick.integrations.pydantic_ai import TallystickConversationStore
from tests.integrations.loop_checks import execute
from tests.integrations.pydantic_ai.test_durable import bot, plain, turn

pytestmark = pytest.mark.slow


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("earlier", [[], ["hello"]])
def test_a_turn_that_a_retry_has_finished_is_saved_without_a_conflict_and_can_be_continued(earlier):
    timeouts_s = iter([4.5])

    async def body(agent):
        store = TallystickConversationStore(agent.client)
        for text in earlier:
            await turn.function(agent, text)
        async with asyncio.timeout(next(timeouts_s, None)), store.turn("ann") as conversation:
            await store.save(result := await bot().run("twice", conversation=conversation))
        await store.save(await bot().run("bye", conversation=result.conversation))
        return [each.text for each in plain((await store.load("ann")).messages) if each.text and each.role != "tool"]

    assert execute(body, retries=1)[2 * len(earlier) :] == ["twice", "done: twice", "bye", "done: bye"]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("has_begun", "told"), [(False, "has not been made"), (True, "may or may not have happened")])
def test_the_model_learns_whether_a_call_that_waited_for_approval_has_begun(has_begun, told):
    async def pay(amount: int) -> None:
        if has_begun:
            raise ApprovalRequired

    async def buy(store):
        async with store.turn("ann") as conversation:
            await bot(pay).run("buy", conversation=conversation)

    async def body(agent):
        store = TallystickConversationStore(agent.client)
        await agent.first(turn=buy(store), late=agent.sleep(60))
        return plain((await store.load("ann")).messages)[-1].text

    assert told in execute(body)
