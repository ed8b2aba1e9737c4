"""A turn that has timed out is saved in parts."""

import asyncio

import pytest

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
