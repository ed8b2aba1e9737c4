"""Two agents at two nodes set one key at once, and a resolver settles it."""

from __future__ import annotations

from contextlib import AsyncExitStack

import pytest

from tallystick.contexts.context import Context
from tallystick.contexts.node_records import Overlap
from tallystick.contexts.resolve_overlaps import KEEP_BOTH
from tallystick.contexts.seed import seed_of
from tallystick.testing import SimCluster


@pytest.mark.long
@pytest.mark.parametrize("is_partitioned", [False, True])
def test_each_node_offers_an_overlap_until_it_is_settled(*, is_partitioned: bool) -> None:
    async def offered(plan: Context, answer: object) -> list[str]:
        paths = []

        def resolver(overlap: Overlap) -> object:
            paths.append(overlap.path)
            return answer

        await plan.resolve(resolver)
        return paths

    async def play(cluster: SimCluster, plans: list[Context]) -> None:
        if is_partitioned:
            cluster.partition(["a", "b"], ["c"])
        for plan in plans[:2]:
            plan.board("tasks").set("t1", owner=plan.actor)
        await cluster.sleep(3)
        cluster.heal()
        await cluster.sleep(5)
        for plan in plans[1:]:
            assert await offered(plan, KEEP_BOTH) == ["/tasks/t1~1owner"]
            assert await offered(plan, KEEP_BOTH) == []
        assert await offered(plans[0], "both") == ["/tasks/t1~1owner"]
        await cluster.sleep(1)
        assert await offered(plans[0], "again") == []
        assert [plan.board("tasks")["t1"]["owner"] for plan in plans] == ["both"] * 3

    async def scenario(cluster: SimCluster) -> None:
        for name in map(str, range(4)):  # either writer id may be the higher one
            async with AsyncExitStack() as stack:
                admin = await stack.enter_async_context(cluster.connect())
                await admin.create_context(name, seed=seed_of({"notes": "seeded"}))
                await cluster.wait_equal()
                plans = []
                for node_id in cluster.node_ids:
                    client = cluster.connect(nodes=[node_id, *cluster.others(node_id)], actor=node_id, place=node_id)
                    await stack.enter_async_context(client)
                    cluster.partition([node_id], cluster.others(node_id))  # so that it uses this node
                    plans.append(await stack.enter_async_context(client.context(name)))
                    cluster.heal()
                await cluster.sleep(5)
                await play(cluster, plans)

    with SimCluster(nodes=3, seed=1, contexts=True) as cluster:
        cluster.run(scenario)
