"""Lost data is not replaced by an empty store, and a full store accepts what makes room."""

from __future__ import annotations

import pytest

from tallystick import Consistency, NoLeader, Overloaded, Reason, RetentionPolicy, ops
from tallystick.testing import SimCluster
from tallystick_node.sim import lost_data
from tallystick_node.storage.errors import DatabaseDamagedError
from tests.unit.access.audit.helpers import logged
from tests.wait import until


def test_two_nodes_without_their_volumes_serve_nothing_until_these_are_back(caplog):
    async def scenario(cluster):
        async with cluster.connect() as client:
            agent = client.agent("x")
            await agent.append(ops.set("/n", 1))
            await cluster.wait_equal()
            cluster.kill("a", "b", "c")
            for name in "ab":
                cluster.keep_folder(name)
                lost_data.lose(cluster.nodes[name])
            await cluster.start("a", "b")
            await cluster.sleep(30.0)
            assert await cluster.leader() is None
            assert [record.unreachable for record in logged(caplog, "cluster_not_formed")] == [["c"], ["c"]]
            async with cluster.connect_via("a", timeout_s=3.0) as new:
                for consistency in Consistency:
                    with pytest.raises(NoLeader):
                        await new.agent("x").get_state(consistency=consistency)
            cluster.kill("a", "b")
            for name in "ab":
                lost_data.bring_back(cluster.nodes[name])
            await cluster.start("a", "b")
            assert await agent.get_state() == {"n": 1}

    with SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(scenario)


@pytest.mark.parametrize("loss", ["emptied", "file", "folder", "file of an older release"])
def test_the_only_node_does_not_start_without_its_contexts(loss):
    async def scenario(cluster):
        node = cluster.nodes["a"]
        file, mark = node.documents_folder / "contexts.db", node.config.data_folder / "contexts.created"
        async with cluster.connect() as client, client.context("plan") as plan:
            plan.list("findings").append("one")
        await cluster.stop("a")
        if loss == "emptied":
            file.write_bytes(b"")
        elif loss == "folder":
            assert cluster.lose_documents("a")
        else:
            file.unlink()
        if loss == "file of an older release":
            mark.unlink()
        for _ in range(2):
            node.start()
            await until(lambda: not node.is_up, within_s=30.0)
            assert isinstance(node.failure, DatabaseDamagedError) and node.failure.path == file
        cluster.lose_documents("a")  # The operator accepts the loss, as the error describes.
        mark.unlink(missing_ok=True)
        await cluster.start("a")
        async with cluster.connect() as client, client.context("plan") as plan:
            assert not plan.list("findings")

    with SimCluster(nodes=1, seed=1, contexts=True) as cluster:
        cluster.run(scenario)


def test_each_node_of_a_full_cluster_accepts_only_what_makes_room():
    async def scenario(cluster):
        async with cluster.connect() as client:
            for name in "abcd":
                for number in range(3):
                    await client.agent(name).append(ops.set("/n", number))
            reserve_bytes = cluster.nodes["a"].config.disk_reserve_bytes
            for name in "abc":
                cluster.fill_disk(name, reserve_bytes // 3)
            await cluster.sleep(20.0)
            for name in "abc":
                async with cluster.connect_via(name) as there:
                    with pytest.raises(Overloaded) as refused:
                        await there.agent(name).append(ops.set("/n", 3), timeout_s=2.0)
                    assert refused.value.reason is Reason.DISK_FULL
                    await there.retention.set(RetentionPolicy(max_mutations=100))
                    assert (await there.agent(name).compact()).mutations > 0
                    await there.agent(name).delete()
            await cluster.sleep(20.0)
            kept = [(status.first_index, status.last_index) for status in await cluster.statuses()]
            assert all(first > last for first, last in kept), kept
            await cluster.restart()
            for name in "abc":
                cluster.fill_disk(name, reserve_bytes // 8)
            await cluster.sleep(20.0)
            with pytest.raises(Overloaded):
                await client.agent("d").delete(timeout_s=2.0)
            assert await client.agent("d").get_state() == {"n": 2}
            for name in "abc":
                cluster.heal_disk(name)
            await client.agent("d").append(ops.set("/n", 3))
            await cluster.wait_equal()

    with SimCluster(nodes=3, seed=1, skip_idle=False) as cluster:
        cluster.run(scenario)
