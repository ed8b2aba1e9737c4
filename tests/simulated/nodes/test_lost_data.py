"""Members that return on an empty disk, or with an older copy of their own."""

from __future__ import annotations

import pytest

from tallystick import ops
from tallystick.testing import SimCluster
from tallystick.testing.wait import eventually
from tallystick_node.sim import lost_data


async def alarms(cluster: SimCluster) -> dict[str, tuple[str, ...]]:
    return {status.node_id: status.alarms for status in await cluster.statuses()}


@pytest.mark.slow
def test_an_older_copy_of_a_disk_is_refused_until_its_node_is_replaced() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(timeout_s=60.0) as client:
            agent = client.agent("x")
            await agent.append(ops.set("/n", 0))
            await cluster.sleep(3.0)
            await cluster.stop("c")
            cluster.keep_folder("c")
            await cluster.start("c")
            for number in range(5):
                await agent.append(ops.set("/n", number))
            await cluster.sleep(3.0)
            cluster.kill("c")
            assert cluster.bring_back_folder("c")
            for names in (["c"], ["a", "b", "c"]):  # known also after a restart of all
                await cluster.restart(*names)

                async def is_refused() -> bool:
                    found = await alarms(cluster)
                    return len(found) == 3 and all("LOST_DATA:c" in each for each in found.values())

                await eventually(is_refused, within_s=30.0, what="all say that c lost data")
            await lost_data.replace_all(client, ["c"])
            await lost_data.replace_all(client, ["c"])  # a sound one begins again, too, if it is asked to
            await cluster.wait_equal()
            assert not any((await alarms(cluster)).values())
            cluster.kill("a")
            assert (await agent.read()).seq == 6

    with SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_of_two_nodes_one_returns_on_an_empty_disk_by_itself() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(timeout_s=60.0) as client:
            agent = client.agent("x")
            for lost in ("b", "a", "b"):
                for number in range(5):
                    await agent.append(ops.set("/n", number))
                await cluster.sleep(3.0)
                cluster.kill("a", "b")
                assert cluster.lose_folder(lost)
                await cluster.start("a", "b")
                await agent.append(ops.set("/n", -1))
                await cluster.wait_equal()
                assert not any((await alarms(cluster)).values())
            assert (await agent.read()).seq == 18

    with SimCluster(nodes=2, seed=2) as cluster:
        cluster.run(scenario)
