"""A stream that can't make progress moves to another node, or ends and says why."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import nullcontext
from pathlib import Path

import pytest

from tallystick import NotFound, Reason, TallystickError, Unavailable, Undecided
from tallystick.contexts.context import Context
from tallystick.testing import SimCluster
from tests.simulated.contexts.scenarios import play

pytestmark = pytest.mark.slow


async def end_of(items: AsyncIterator[object]) -> TallystickError:
    with pytest.raises(TallystickError) as raised:  # noqa: PT012
        async with asyncio.timeout(30):
            async for _ in items:
                pass
    return raised.value


def test_iterators_end_with_the_error_that_closed_the_context() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client, cluster.connect() as other:
            async with client.context("plan") as plan:
                following = asyncio.gather(end_of(plan.changes()), end_of(plan.presence.changes()))
                await cluster.sleep(1)
                await other.delete_context("plan")
                ends = [*await following, await end_of(plan.changes())]
                assert [type(error) for error in ends] == [NotFound] * 3
            async with client.context("other") as plan:
                present = asyncio.create_task(end_of(plan.presence.changes()))
                await cluster.sleep(1)
            assert "is closed" in (await present).message
            assert "is closed" in (await end_of(plan.changes())).message
            async with client.context("other") as plan:
                await client.close()
                assert (await end_of(plan.changes())).reason is Reason.STOPPING

    play(scenario)


def test_a_replica_and_its_presence_leave_a_node_that_is_cut_off() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client, client.context("plan") as plan:
            plan.presence.set({"doing": "waiting"})
            plan.map("orders")["go"] = True
            node = (await plan.flush()).node_id
            with cluster.partitioned([node]):
                async with cluster.connect(nodes=cluster.others(node)) as other, other.context("plan") as theirs:
                    theirs.map("orders")["stop"] = True
                    theirs.presence.set({"doing": "stopping"})
                    await cluster.sleep(10)
                    assert "stop" in plan.map("orders")
                    assert [each.state for each in await plan.presence.others()] == [{"doing": "stopping"}]
                plan.map("orders")["done"] = True
                assert (await plan.flush(timeout_s=1)).node_id != node

    play(scenario, nodes=3)


def test_leaving_the_block_takes_edits_past_a_node_that_was_just_cut_off() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            async with client.context("plan") as plan:
                plan.map("results")["first"] = 1
                node = (await plan.flush()).node_id
                cluster.partition([node], cluster.others(node))
                plan.map("results")["second"] = 2
            async with cluster.connect(nodes=cluster.others(node)) as other:
                assert await other.stored_context("plan").to_json() == {"results": {"first": 1, "second": 2}}

    play(scenario, nodes=3)


@pytest.mark.parametrize("way", ["default", "ack", "store", "heals"])
def test_leaving_without_a_majority_is_undecided_unless_one_disk_is_enough(way: str, tmp_path: Path) -> None:
    async def edit(cluster: SimCluster, context: Context) -> None:
        async with context as plan:
            cluster.partition(["a"], ["b", "c"])
            plan.list("findings").append("once")
            if way == "heals":
                asyncio.get_running_loop().call_later(10, cluster.heal)

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect_via("a", timeout_s=60) as client:
            store = tmp_path / "plan.db" if way == "store" else None
            context = client.context("plan", store=store, ack="local" if way == "ack" else "quorum")
            with pytest.raises(Undecided) if way == "default" else nullcontext():
                async with asyncio.timeout(70 if way == "default" else 30):
                    await edit(cluster, context)
        cluster.heal()
        await cluster.sleep(30)
        async with cluster.connect_via("b") as other:
            assert await other.stored_context("plan").to_json() == {"findings": ["once"]}

    play(scenario, nodes=3)


@pytest.mark.parametrize("is_sent", [True, False])
def test_only_edits_that_were_never_sent_are_called_lost(*, is_sent: bool) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(name="ann", timeout_s=3) as client:
            with pytest.raises(Unavailable) as raised:  # noqa: PT012
                async with client.context("plan") as plan:
                    if is_sent:
                        cluster.cut("a", "ann")
                    else:
                        await cluster.stop("a")
                        await cluster.sleep(1)
                    plan.list("findings").append("once")
            assert isinstance(raised.value, Undecided) is is_sent
            assert ("lost" in raised.value.message) is not is_sent
            assert raised.value.metadata["unsent"] == "1"
            if is_sent:
                assert "look for the edits" in raised.value.advice
                cluster.heal()
                assert await client.stored_context("plan").to_json() == {"findings": ["once"]}

    play(scenario)
