"""Turns whose block or whose model ends early. Each run ends with a replay."""

import asyncio
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial

import pytest
from pydantic_ai import Agent, ModelHTTPError
from pydantic_ai.conversation_store import ConversationConflict
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel

import tallystick
from tallystick.integrations.pydantic_ai import TallystickConversationStore, TallystickDurability
from tests.integrations.deploys import repeat_until_it_goes_on
from tests.integrations.durable_scenario import pay, simulate, world
from tests.integrations.loop_checks import PROGRAM, execute, refused
from tests.integrations.pydantic_ai.test_durable import bot, plain, respond, stream
from tests.simulated.workflows.harness import has_status

pytestmark = pytest.mark.slow


@tallystick.step
async def save_in_step():
    await PROGRAM["save"]()


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("saved", ["never", "before", "in a step", "afterwards", "by a timeout", "by a retry"])
def test_an_error_after_the_agent_leaves_a_warning_unless_the_turn_is_saved(saved):
    failures = [RuntimeError()] * (saved == "by a retry")

    async def body(agent):
        world.is_down, store = False, TallystickConversationStore(agent.client)
        with suppress(ZeroDivisionError, TimeoutError):
            async with asyncio.timeout(None) as timeout, store.turn("ann") as conversation:
                result = await bot().run("fail", conversation=conversation)
                if failures:
                    raise failures.pop()
                if saved in ("before", "by a retry"):
                    await store.save(result)
                elif saved == "in a step":
                    PROGRAM["save"] = lambda: store.save(result)
                    await save_in_step()
                elif saved == "by a timeout":
                    timeout.reschedule(0)
                    await asyncio.Event().wait()
                raise ZeroDivisionError
        if saved == "afterwards":
            await store.save(result)

    execute(body, retries=len(failures))
    assert ["asked for pay. No later" in each for each in PROGRAM["warnings"]] == [True] * (saved == "never")


@pytest.mark.parametrize("saved", ["by the block", "by the code", "in a step", "again afterwards"])
def test_a_block_saves_its_turn_once(saved):
    async def body(agent):
        world.is_down, store = False, TallystickConversationStore(agent.client)
        for text in ("fail", "hi"):
            async with store.turn("ann") as conversation:
                result = await bot().run(text, conversation=conversation)
                PROGRAM["save"] = partial(store.save, result)
                if saved in ("by the code", "in a step"):
                    await (save_in_step() if saved == "in a step" else store.save(result))
            if saved == "again afterwards":
                await store.save(result)
        return await saved_texts(store)

    assert (execute(body), PROGRAM["warnings"]) == (["fail", "booked 2", "done: fail", "hi", "done: hi"], ())


@pytest.mark.parametrize("is_in_run", [True, False])
@pytest.mark.parametrize("kind", ["continued", "chosen", "other conversation"])
def test_a_block_with_two_agents_saves_those_of_its_conversation_unless_its_code_chooses(kind, is_in_run):
    async def talk(client):
        async with (store := TallystickConversationStore(client)).turn("ann", scope="shop") as conversation:
            first = await bot().run("hi", conversation=conversation)
            await bot().run("hello", conversation=None if kind == "other conversation" else first.conversation)
            if kind == "chosen":
                await store.save(first, scope="shop")
        assert (await store.load("ann", scope="shop")).messages
        return await saved_texts(store)

    texts = execute(lambda agent: talk(agent.client)) if is_in_run else simulate(lambda _cluster, client: talk(client))
    assert texts == ["hi", "done: hi", *["hello", "done: hello"] * (kind == "continued")]


def test_outside_a_workflow_a_block_saves_an_agent_without_the_adapter_too():
    async def scenario(_cluster, client):
        async with (store := TallystickConversationStore(client)).turn("ann") as conversation:
            await Agent(FunctionModel(respond)).run("hi", conversation=conversation)
        return await saved_texts(store)

    assert simulate(scenario) == ["hi", "done: hi"]


@pytest.mark.parametrize("place", ["workflow", "no run", "no adapter"])
@pytest.mark.parametrize("is_new", [True, False])
def test_a_turn_with_message_history_is_saved_or_refused(is_new, place):
    async def talk(client):
        store, agent = TallystickConversationStore(client), bot()
        if place == "no adapter":
            agent = Agent(FunctionModel(respond))
        if not is_new:
            async with store.turn("ann") as conversation:
                await agent.run("hello", conversation=conversation)
        try:
            async with store.turn("ann") as conversation:
                await agent.run("hi", message_history=conversation.messages)
        except tallystick.Invalid as error:
            return error.reason.name
        except ConversationConflict:  # Only a workflow appends a turn that lacks the newest revision.
            return "conflict"
        return await saved_texts(store)

    found = execute(lambda agent: talk(agent.client)) if place == "workflow" else simulate(lambda _, each: talk(each))
    later = ["hello", "done: hello", "hi", "done: hi"] if place == "workflow" else "conflict"
    assert found == ("NOT_RECORDED" if is_new else later)


def test_a_step_may_save_the_messages_of_an_agent_that_had_no_conversation():
    async def body(agent):
        async with (store := TallystickConversationStore(agent.client)).turn("ann") as conversation:
            result = await bot().run("hi")
            PROGRAM["save"] = partial(store.save, replace(conversation, messages=result.all_messages()))
            await save_in_step()
            await agent.sleep(60)
        return await saved_texts(store)

    assert execute(body) == ["hi", "done: hi"]


def paying_bot(model):
    return Agent(model, name="bot", tools=[pay], capabilities=[TallystickDurability(model_calls={"attempts": 1})])


async def saved_texts(store):
    return [each.text for each in plain((await store.load("ann")).messages) if each.text]


@pytest.mark.parametrize("ending", ["breaks", "times out"])
def test_a_retry_saves_the_whole_reply_after_a_stream_that(ending):
    async def broken(messages, info):
        if len(messages) > 1 and world.is_down:
            world.is_down = False
            yield "half"
            await asyncio.sleep(100 * (ending == "times out"))
            raise ConnectionError
        async for each in stream(messages, info):
            yield each

    async def body(agent):
        store, agent = TallystickConversationStore(agent.client), paying_bot(FunctionModel(stream_function=broken))
        async with asyncio.timeout(20 if world.is_down else None), store.turn("ann") as conversation:
            await store.save(await agent.run("fail", conversation=conversation))
        return await saved_texts(store)

    assert execute(body, retries=1) == ["fail", "booked 2", "done: fail"]


def test_a_turn_is_saved_if_its_own_block_catches_the_outage_of_all_its_models(caplog):
    async def overloaded(messages, info):
        if len(messages) > 1:
            raise ModelHTTPError(503, "model")
        return await respond(messages, info)

    async def body(agent):
        store, model = TallystickConversationStore(agent.client), FunctionModel(overloaded)
        async with store.turn("ann") as conversation:
            with suppress(Exception):
                await paying_bot(FallbackModel(model, model)).run("fail", conversation=conversation)
        return await saved_texts(store)

    assert (execute(body), PROGRAM["warnings"]) == (["fail", "booked 2"], ())
    assert "No later turn gets the results" not in caplog.text


@tallystick.workflow
async def turn_of_new_conversation(agent):
    store = TallystickConversationStore(agent.client)
    async with store.turn(f"status {world.error.status_code}") as conversation:
        await bot().run("fail", conversation=conversation)


def test_a_rejected_retry_is_not_taken_for_the_outage_before_it():
    async def scenario(_cluster, client):
        async with client.worker(turn_of_new_conversation):
            world.error = ModelHTTPError(503, "model")
            await has_status(run := await client.agent("ann").start(turn_of_new_conversation), "failed")
            world.error = ModelHTTPError(400, "model")
            await run.retry()
            # The retry names another conversation, so both its read and its turn are new.
            assert await repeat_until_it_goes_on(run) == ["changed_arguments"] * 2
            with pytest.raises(Exception, match="400"):
                await run.result()
        return [each.conversation_id for each in await TallystickConversationStore(client).list_conversations()]

    assert simulate(scenario) == ["status 503"]


@pytest.mark.parametrize("starts_over", [True, False])
def test_a_fallback_in_the_same_block_is_refused_if_it_lacks_the_earlier_tool_calls(starts_over):
    async def body(agent):
        store, world.error = TallystickConversationStore(agent.client), ModelHTTPError(503, "model")
        async with store.turn("ann") as conversation:
            try:
                await bot().run("fail", conversation=conversation)
            except ModelHTTPError as error:
                await store.save(
                    await bot().run("hi", conversation=conversation if starts_over else error.conversation)
                )
        return await saved_texts(store)

    with refused("EFFECT_IN_DOUBT") if starts_over else nullcontext():
        assert (execute(body), PROGRAM["warnings"]) == (["fail", "booked 2", "hi", "done: hi"], ())


@pytest.mark.parametrize("is_saved", [True, False])
def test_a_block_does_not_end_without_the_run_of_an_agent_in_a_step(is_saved):
    async def body(agent):
        async with (store := TallystickConversationStore(agent.client)).turn("ann") as conversation:

            async def talk():
                result = await bot().run("hi", conversation=conversation)
                if is_saved:
                    await store.save(result)

            PROGRAM["save"] = talk
            await save_in_step()
            await agent.sleep(60)
        return await saved_texts(store)

    with nullcontext() if is_saved else refused("NOT_RECORDED"):
        assert execute(body) == ["hi", "done: hi"]
