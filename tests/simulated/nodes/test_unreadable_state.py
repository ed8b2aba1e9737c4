"""A node whose state is lost or has diverged serves no read, at any consistency level."""

from __future__ import annotations

import pytest

from tallystick import Consistency, Reason, Unavailable, ops
from tallystick.testing import SimCluster

WEAK = (Consistency.LOCAL, Consistency.SESSION)


async def refuses(cluster: SimCluster, node_id: str) -> None:
    for consistency in WEAK:
        async with cluster.connect(nodes=[node_id], consistency=consistency, timeout_s=2.0) as client:
            with pytest.raises(Unavailable) as refused:
                await client.agent("x").read()
            assert refused.value.reason is Reason.BEHIND, consistency


@pytest.mark.slow
def test_a_node_that_lost_its_state_answers_no_read() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(nodes=["a", "c"]) as client:
            for number in range(60):
                await client.agent("x").append(ops.set("/n", number))
            await cluster.wait_equal()
            await cluster.sleep(10.0)  # the journal keeps only the newest entries
            await cluster.stop("b")
            for path in (cluster.nodes["b"].config.data_folder).glob("state.db*"):
                path.unlink()
            cluster.partition(["b"], ["a", "c"])
            cluster.nodes["b"].start()
            await cluster.sleep(2.0)
            await refuses(cluster, "b")
            cluster.heal()
            await cluster.wait_equal()
            async with cluster.connect(nodes=["b"], consistency=Consistency.LOCAL) as there:
                assert (await there.agent("x").read()).state == {"n": 59}

    with SimCluster(nodes=3, seed=3, small_journals=True) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_a_node_that_differs_from_a_majority_answers_no_read(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            await client.agent("x").append(ops.set("/n", 1))
            await cluster.wait_equal()
            node = cluster.nodes["b"]._node
            assert node is not None
            monkeypatch.setattr(type(node._parts.replica._digests), "diverged", frozenset({"b"}))
            await refuses(cluster, "b")
            async with cluster.connect(nodes=["a"], consistency=Consistency.LOCAL) as there:
                assert (await there.agent("x").read()).state == {"n": 1}

    with SimCluster(nodes=3, seed=3) as cluster:
        cluster.run(scenario)
