"""A parent acts on its child's result and sees none of its warnings, so that result is checked like an effect."""

import pytest

import tallystick
from tests.simulated.workflows.harness import happened, has_status, is_held, simulated
from tests.simulated.workflows.test_replaced_steps import prompt, send, sent, waiting, write

pytestmark = pytest.mark.slow


@tallystick.step
async def publish(text, *, effect_key):
    happened.append(f"published {text}")


@tallystick.workflow(strict=True)
async def child(agent, effect):
    draft = await write(prompt())
    if effect == "edit":
        await agent.edit_context("plan", lambda plan: plan.list("drafts").append(draft), key="draft")
    elif effect == "step" or (effect == "skipped step" and draft == "old"):
        await send(draft)
    try:
        await agent.receive()
    except tallystick.Cancelled:
        happened.append("cleaned up")
        raise
    return draft


@tallystick.workflow(strict=True)
async def parent(agent, effect):
    run = await agent.client.agent("child").start(child, effect, id="c")
    await publish(await run.result())


async def deploy(client, effect, changed="new prompt"):
    run = await waiting(client, parent, effect)
    await has_status(inner := client.agent("child").get_run("c"), "waiting")
    happened.append(changed)
    await client.agent("child").send("now")
    return run, inner


async def warnings(*runs):
    return [each for run in runs for each in (await run.info()).warnings]


@pytest.mark.parametrize("effect", ["step", "edit", "skipped step"])
@pytest.mark.parametrize(
    ("decision", "call", "text"), [("keep", "test_replaced_steps.write", "old"), ("repeat", None, "new")]
)
@simulated(contexts=True)
async def test_a_child_is_held_before_its_result_contradicts_its_effect(cluster, client, effect, decision, call, text):
    async with client.worker(parent, child):
        run, inner = await deploy(client, effect)
        assert "the result for its parent may contradict" in (await is_held(inner)).detail
        assert sent() == ["old"] * (effect != "edit")
        await inner.resolve(decision, call=call)
        await run.result(timeout_s=600)
    assert sent() == ["old"] * (effect != "edit") + [f"published {text}"]
    is_skipped = effect == "skipped step" and decision == "repeat"
    assert ["ended without asking" in each for each in await warnings(run, inner)] == [True] * is_skipped


@simulated()
async def test_a_held_child_ends_when_its_earlier_code_comes_back(cluster, client):
    async with client.worker(parent, child):
        run, inner = await deploy(client, "step")
        await is_held(inner)
        happened.append("old prompt")
        await run.result(timeout_s=900)
    assert (sent(), await warnings(run, inner)) == (["old", "published old"], [])


@pytest.mark.parametrize("whose", ["parent", "child"])
@simulated()
async def test_a_cancel_of_a_held_child_gives_its_parent_no_result(cluster, client, whose):
    async with client.worker(parent, child):
        run, inner = await deploy(client, "step")
        await is_held(inner)
        await (run if whose == "parent" else inner).cancel()
        await has_status(inner, "cancelled")
        await has_status(run, "cancelled" if whose == "parent" else "failed")
    assert sent() == ["old"]
    assert ["no cleanup has run" in each for each in await warnings(inner)] == [True]


@pytest.mark.parametrize(("effect", "changed"), [("step", "old and longer prompt"), ("none", "new prompt")])
@simulated()
async def test_a_child_is_not_held_if_its_result_contradicts_nothing(cluster, client, effect, changed):
    async with client.worker(parent, child):
        run, inner = await deploy(client, effect, changed)
        await run.result(timeout_s=60)
    assert (sent()[-1], await warnings(run, inner)) == (f"published {changed.split()[0]}", [])
