"""A client reads its own writes immediately, through any node."""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import UTC, datetime
from pathlib import Path

import pytest
import pytest_asyncio

from tallystick import Consistency, Mutation, NotFound, ops
from tallystick.v1 import common_pb2, state_pb2, state_pb2_grpc
from tests.cluster.harness.cluster import Cluster
from tests.cluster.harness.raw_grpc import DEADLINE_S, raw_channel

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    folder: Path = tmp_path_factory.mktemp("reads")
    async with Cluster(folder, contexts=False) as running:
        yield running


async def test_a_session_read_on_any_node_sees_what_was_written_through_another(cluster: Cluster) -> None:
    leader = await cluster.wait_for_leader()
    async with cluster.connect(nodes=[leader]) as writer:
        for reader_id in cluster.others(leader):
            async with cluster.connect(nodes=[reader_id], consistency=Consistency.SESSION) as reader:
                for n in range(50):
                    appended = await writer.agent("seen").append(ops.set("/n", n))
                    reader.join_session(appended.revision)
                    assert (await reader.agent("seen").read()).state == {"n": n}


async def test_a_write_through_a_follower_is_there_at_once_even_for_local_reads(cluster: Cluster) -> None:
    leader = await cluster.wait_for_leader()
    for follower in cluster.others(leader):
        for n in range(20):
            # A new client each time: one that has learned the leader would write there.
            async with cluster.connect(nodes=[follower]) as client:
                agent = client.agent(f"through-{follower}")
                appended = await agent.append(ops.set("/n", n))
                status = await client.status(cluster.endpoint(follower))
                assert status.revision.position >= appended.revision.position
            async with cluster.connect(nodes=[follower], consistency=Consistency.LOCAL) as client:
                snap = await client.agent(f"through-{follower}").read()
                assert snap.state == {"n": n}
                assert snap.age_ms < 5000


async def test_a_linearizable_read_on_any_node_sees_what_was_acknowledged_elsewhere(cluster: Cluster) -> None:
    async with cluster.connect() as writer:
        for n in range(15):
            await writer.agent("linear").append(ops.set("/n", n))
            for node_id in cluster.node_ids:
                # A new client each time: one that has learned the leader would read there.
                async with cluster.connect(nodes=[node_id]) as reader:
                    assert (await reader.agent("linear").read()).state == {"n": n}


async def test_a_rehydrated_agent_comes_with_its_checkpoint_and_tail(cluster: Cluster) -> None:
    async with cluster.connect() as client:
        agent = client.agent("tail")
        await agent.append(ops.set("/step", 1))
        await agent.checkpoint("one", step=1, metadata={"by": "test"})
        await agent.append(ops.set("/step", 2))
        snap = await agent.rehydrate()
        assert snap.state == {"step": 2}
        assert snap.checkpoint is not None and (snap.checkpoint.name, snap.checkpoint.seq) == ("one", 1)
        assert [mutation.seq for mutation in snap.tail] == [2]
        assert (await agent.read(checkpoint="one")).state == {"step": 1}


async def test_a_full_page_fits_the_default_limit_of_grpc(cluster: Cluster) -> None:
    async with cluster.connect(actor="a" * 200) as client:
        agent = client.agent("pages")
        for _ in range(10):
            await agent.append_many([Mutation.of(ops.set("/k", "x" * 4150))] * 100)
    ref = common_pb2.AgentRef(namespace=agent.namespace, agent=agent.name)
    async with raw_channel(cluster.endpoint(await cluster.wait_for_leader())) as channel:
        for raw in (False, True):
            request = state_pb2.ListMutationsRequest(agent=ref, limit=1000, raw=raw)
            page = await state_pb2_grpc.StateServiceStub(channel).ListMutations(request, timeout=DEADLINE_S)
            assert page.more and 2 << 20 < page.ByteSize() < 4 << 20


async def test_a_time_before_the_log_is_named_as_a_date(cluster: Cluster) -> None:
    async with cluster.connect() as client:
        await client.agent("young").record("hello")
        with pytest.raises(NotFound, match=r"starts after 2020-01-05T00:00:00\.000Z"):
            await client.agent("young").read(time=datetime(2020, 1, 5, tzinfo=UTC))
