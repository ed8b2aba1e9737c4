"""A node that has missed acknowledged edits doesn't hide them from their author, or from the reader of a cursor."""

from __future__ import annotations

import asyncio

import pytest

from tallystick import Unavailable
from tests.simulated.contexts.scenarios import play

pytestmark = pytest.mark.slow


def add(keys):
    keys["new"] = 1


def delete(keys):
    del keys["old"]


async def edit_without_one_node(cluster, plan, edit):
    """Let two of three nodes acknowledge an edit, and stop them. Return them, and the node that has missed it."""
    plan.map("keys")["old"] = 0
    lagging = cluster.others((await plan.flush()).node_id)[0]
    await cluster.wait_equal()
    await cluster.stop(lagging)
    edit(plan.map("keys"))
    await plan.flush()
    await cluster.kill(*cluster.others(lagging))
    return cluster.others(lagging), lagging


@pytest.mark.parametrize("edit", [add, delete])
@pytest.mark.parametrize("is_edited_again", [False, True])
def test_the_cursor_of_a_flush_covers_the_edits_before_a_failover(edit, is_edited_again):
    async def scenario(cluster):
        async with cluster.connect() as client, client.context("plan") as plan:
            stopped, lagging = await edit_without_one_node(cluster, plan, edit)
            starting = asyncio.create_task(cluster.start(lagging))
            await cluster.sleep(0.1)
            async with asyncio.timeout(3):
                while not plan.is_online:
                    await cluster.sleep(0.01)
            if is_edited_again:
                plan.map("other")["key"] = 1
            with pytest.raises(Unavailable, match=r"lacks earlier edits|did not reach"):
                await plan.flush(timeout_s=0.5)
            await cluster.start(*stopped)
            cursor = await plan.flush()
            async with cluster.connect(nodes=[lagging]) as reader:
                assert await reader.stored_context("plan").show(after=cursor) == plan.to_json()
            await starting

    play(scenario, nodes=3)


def test_a_flush_needs_no_node_once_the_next_node_has_had_everything():
    async def scenario(cluster):
        async with cluster.connect() as client, client.context("plan") as plan:
            await cluster.stop("a")
            add(plan.map("keys"))
            await cluster.start("a")
            await cluster.sleep(3)
            await cluster.stop("a")
            assert await plan.flush(timeout_s=0.1) == plan.cursor

    play(scenario)


def test_a_context_that_is_opened_again_waits_for_a_node_with_its_edits(caplog):
    async def scenario(cluster):
        async with cluster.connect() as client:
            async with client.context("plan") as plan:
                stopped, lagging = await edit_without_one_node(cluster, plan, add)
            starting = asyncio.create_task(cluster.start(lagging))

            async def start_the_others():
                await cluster.sleep(0.7)
                await cluster.start(*stopped)

            others = asyncio.create_task(start_the_others())
            async with client.context("plan") as plan:
                assert plan.to_json() == {"keys": {"old": 0, "new": 1}}
            await asyncio.gather(starting, others)

    play(scenario, nodes=3)
    assert "without edits that this client" not in caplog.text


def test_it_opens_with_a_warning_if_no_node_in_reach_has_them(caplog):
    async def scenario(cluster):
        async with cluster.connect() as client:
            async with client.context("plan") as plan:
                stopped, lagging = await edit_without_one_node(cluster, plan, add)
            starting = asyncio.create_task(cluster.start(lagging))
            async with client.context("plan") as plan:
                assert plan.to_json() == {"keys": {"old": 0}}
                await cluster.start(*stopped)
                await cluster.wait_equal()
                await cluster.sleep(2)
                assert plan.to_json() == {"keys": {"old": 0, "new": 1}}
            await starting

    play(scenario, nodes=3)
    assert caplog.text.count("without edits that this client") == 1
