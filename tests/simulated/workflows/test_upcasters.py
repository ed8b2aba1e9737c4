"""A replay doesn't repeat a `save` because the state that it has read is upcast differently."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tallystick.agents.workflow_agent import WorkflowAgent
from tallystick.schemas import upcaster
from tests.simulated.workflows.harness import happened, has_happened, has_status, killed_afterwards, simulated


def tags_as(value):
    return [upcaster("state of account", from_version=1)(lambda state: {**state, "tags": {"new": value}})]


@tallystick.workflow
async def take_fees(agent):
    state = await agent.get_state()
    for _ in range(2):
        state["balance"] -= 10
        await agent.save(state)
    await agent.receive()
    state = await agent.get_state()
    await agent.save({**state, "balance": state["balance"] - 1})
    await agent.sleep(10)


async def new_account(client):
    await client.schemas.register("state of account", {"type": "object"}, version=1)
    await client.agent("account").update({"balance": 100, "tags": ["new"]})
    return await client.agent("account").start(take_fees)


async def register_second_version(client):
    schema = {"type": "object", "properties": {"tags": {"type": "object"}}}
    await client.schemas.register("state of account", schema, version=2, compatibility="none")


async def final_balance(cluster, run):
    async with cluster.connect(schemas=tags_as(1)) as newer, newer.worker(take_fees):
        await newer.agent("account").send("shipped")
        await run.result(timeout_s=50)
        return (await newer.agent("account").get_state())["balance"]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("earlier", [[], tags_as(0), tags_as(1)], ids=["new", "changed", "same"])
@simulated()
async def test_an_upcaster_does_not_repeat_a_save_over_a_later_deposit(cluster, client, earlier):
    run = await new_account(client)
    if earlier:
        await register_second_version(client)
    async with cluster.connect(schemas=earlier) as older, older.worker(take_fees):
        await has_status(run, "waiting")
        await older.agent("account").update({"balance": 580})
    if not earlier:
        await register_second_version(client)
    assert await final_balance(cluster, run) == 579


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("is_applied", [True, False])
@simulated()
async def test_a_save_that_was_interrupted_is_applied_once(cluster, client, monkeypatch, is_applied):
    save = tallystick.Agent.append_many

    async def interrupted(*args, **options):
        if is_applied:
            await save(*args, **options)
        happened.append("saving")
        await asyncio.Event().wait()

    run = await new_account(client)
    with monkeypatch.context() as patch:
        patch.setattr(WorkflowAgent, "append_many", interrupted)
        async with killed_afterwards(cluster, take_fees):
            await has_happened("saving")
    await cluster.sleep(5)  # The lease ends.
    await client.agent("account").update({"deposit": 500})
    await register_second_version(client)
    assert await final_balance(cluster, run) == 79
    operations = [operation async for each in client.agent("account").log() for operation in each.mutation.operations]
    assert sum(each.value_json == b"90" for each in operations) == 1


@pytest.mark.slow
@simulated()
async def test_saving_an_upcast_state_unchanged_appends_nothing(cluster, client):
    await new_account(client)
    await register_second_version(client)
    async with cluster.connect(schemas=tags_as(1)) as newer:
        agent = newer.agent("account")
        assert await agent.save(await agent.get_state()) is None
