"""The tools of a framework use the agent of their run."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tallystick import ops
from tallystick.integrations._loops.agent_context import snapshot
from tallystick.integrations._loops.loop import Loop
from tallystick.integrations._loops.options import ONE_ATTEMPT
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
    before, loop = snapshot(agent), Loop("bot", ["bot", "", 1])

    def call(item):
        return loop.call("tool/add", item, lambda: globals()[how](agent, item), ONE_ATTEMPT, is_tool=True)

    await asyncio.gather(*map(call, "ab")) if at_once else [await call(item) for item in "ab"]
    await agent.sleep(10)
    return snapshot(agent) == before


@pytest.mark.parametrize("at_once", [True, False])
@pytest.mark.parametrize("how", [save, update, update_own_key, append])
@simulated()
async def test_only_a_lost_update_of_parallel_tools_gives_a_warning(cluster, client, how, at_once):
    async with client.worker(shop):
        run = await client.agent("ann").start(shop, how.__name__, at_once=at_once)
        assert await run.result(), "an agent that serves as the dependencies must not count as changed"
    is_lost = at_once and how in (save, update)
    assert ["a parallel tool had changed" in each for each in (await run.info()).warnings] == [True] * is_lost


@tallystick.step
async def note_refund(state):
    state.setdefault("refunds", []).append("bob")


@tallystick.workflow(strict=True)
async def saves_after_step(agent, how, waits):
    state = await agent.get_state()
    await note_refund()
    if waits:
        await agent.sleep(60)
    if how == "reads again":
        state = await agent.get_state()
    if how == "restores":
        try:
            int("no number")
        except ValueError:
            await agent.save(state)
            return
    await agent.save({**state, "turns": 1}, merge=how == "merges")


@pytest.mark.slow
@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize("before", [{"turns": 0}, {"refunds": ["ann"]}])
@pytest.mark.parametrize("how", ["overwrites", "merges", "reads again", "restores"])
@simulated()
async def test_a_run_warns_if_its_save_undoes_the_change_of_its_own_step(cluster, client, how, before, waits):
    await client.agent("a").save(before)
    async with client.worker(saves_after_step):
        await (run := await client.agent("a").start(saves_after_step, how, waits)).result(timeout_s=600)
    assert ("bob" in (await client.agent("a").get_state()).get("refunds", ())) == (how in ("merges", "reads again"))
    assert ["that change is gone" in each for each in (await run.info()).warnings] == [True] * (how == "overwrites")
