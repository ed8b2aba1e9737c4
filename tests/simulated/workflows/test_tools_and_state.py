"""The tools of a framework use the agent of their run."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tallystick import ops
from tallystick.integrations._adapter.agent_context import snapshot
from tallystick.integrations._adapter.loop import Loop
from tallystick.integrations._adapter.options import ONE_ATTEMPT
from tallystick.runs.current import CURRENT
from tests.simulated.workflows.harness import simulated


async def save(agent, item):
    state = await agent.get_state()
    await agent.save({**state, "cart": [*state["cart"], item]})


async def update(agent, item):
    await agent.update({"cart": [*(await agent.get_state())["cart"], item]})


async def update_own_key(agent, item):
    await agent.get_state()
    await agent.update({item: True})


async def append(agent, item):
    await agent.get_state()
    await agent.append(ops.append("/cart", item))


@tallystick.workflow(strict=True)
async def shop(agent, how, *, at_once):
    await agent.update({"cart": []})
    before, loop = snapshot(agent, CURRENT.get()), Loop("bot", ["bot", "", 1])

    async def tool(item):
        try:
            await globals()[how](agent, item)
        except tallystick.Conflict as error:
            return error.reason.value
        return None

    def call(item):
        return loop.call("tool/add", item, lambda: tool(item), ONE_ATTEMPT, is_tool=True)

    refusals = await asyncio.gather(*map(call, "ab")) if at_once else [await call(item) for item in "ab"]
    await agent.sleep(10)
    after = snapshot(agent, CURRENT.get())
    assert after == before, "an agent that serves as the dependencies must not count as changed"
    return [each for each in refusals if each]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("at_once", [True, False])
@pytest.mark.parametrize("how", [save, update, update_own_key, append])
@simulated()
async def test_only_a_lost_update_of_parallel_tools_is_refused(cluster, client, how, at_once):
    async with client.worker(shop):
        refusals = await (await client.agent("ann").start(shop, how.__name__, at_once=at_once)).result()
    assert refusals == ["MERGE_CONFLICT"] * (at_once and how in (save, update))
    state = await client.agent("ann").get_state()
    assert len(state["cart"]) + len(state) - 1 == 2 - len(refusals)


@tallystick.step
async def note_refund(state):
    state.setdefault("refunds", []).append("bob")


@tallystick.workflow(strict=True)
async def saves_after_step(agent, how, waits):
    state = await agent.get_state()
    await note_refund()
    if waits:
        await agent.sleep(60)
    try:
        await agent.save({**state, how: ["eve"]})
    except tallystick.Conflict:
        state = await agent.get_state()
        await agent.save({**state, how: [*state[how], "eve"]})
    await agent.sleep(60)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize(
    ("how", "after"), [("guests", {"refunds": ["bob"], "guests": ["eve"]}), ("refunds", {"refunds": ["bob", "eve"]})]
)
@simulated()
async def test_a_save_keeps_the_change_of_its_own_step(cluster, client, how, after, waits):
    async with client.worker(saves_after_step):
        await (await client.agent("a").start(saves_after_step, how, waits)).result(timeout_s=600)
    assert await client.agent("a").get_state() == after
