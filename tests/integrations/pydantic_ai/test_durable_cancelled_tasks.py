"""The workflow cancels the task of a turn, and goes on with further turns in the same conversation."""

import asyncio

import pytest

import tallystick
from tallystick.integrations.pydantic_ai import TallystickConversationStore
from tests.integrations.loop_checks import PROGRAM, execute, held, replayed, take_time
from tests.integrations.pydantic_ai.test_durable import bot, plain
from tests.wait import WITHIN_S

pytestmark = pytest.mark.slow


async def say(agent, text):
    """Return the user's messages in the history of a new turn."""
    async with (store := TallystickConversationStore(agent.client)).turn("ann") as conversation:
        result = await bot().run(text, conversation=conversation, metadata={"tallystick_key": text})
        await store.save(result)
    return [each.text for each in plain(result.all_messages()) if each.role == "user"]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("texts", [["wait"], ["hi"], ["hi", "wait"]], ids=" and ".join)
def test_later_turns_keep_their_histories(texts):
    async def body(agent):
        async def talk():
            for text in texts:
                await say(agent, text)

        task = asyncio.create_task(talk())
        await take_time(30)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        second = await say(agent, "second")
        await agent.sleep(60)
        return second, await say(agent, "third")

    assert execute(body) == ([*texts, "second"], [*texts, "second", "third"])


def test_a_replay_that_cancels_a_turn_which_had_finished_is_held():
    replays = []

    async def body(agent):
        task = asyncio.create_task(say(agent, "hi"))
        await asyncio.sleep(0 if replays else 10)
        replays.append(task.cancel())
        await asyncio.gather(task, return_exceptions=True)
        await say(agent, "second")
        await agent.sleep(60)
        return await say(agent, "third")

    with held("missing_call"):
        execute(body)


@pytest.mark.long
async def test_a_turn_is_refused_the_history_of_one_that_a_thread_has_overtaken(endpoints, namespace):
    has_begun, has_answered, loop = asyncio.Event(), asyncio.Event(), asyncio.get_running_loop()

    @tallystick.step
    def check():
        loop.call_soon_threadsafe(has_begun.set)
        asyncio.run_coroutine_threadsafe(has_answered.wait(), loop).result(WITHIN_S)

    async def body(agent):
        async def talk():
            await has_begun.wait()
            has_begun.clear()
            await say(agent, "hi")
            has_answered.set()

        task = asyncio.create_task(talk())
        await asyncio.to_thread(check)
        task.cancel()
        await agent.sleep(4)
        try:
            return await say(agent, "second")
        except tallystick.Invalid as error:
            return error.message

    PROGRAM["body"] = body
    async with tallystick.connect(endpoints, namespace=namespace) as client, client.worker(replayed):
        run = await client.agent("ann").start(replayed)
        assert "a turn with another key" in await run.result(timeout_s=60)
