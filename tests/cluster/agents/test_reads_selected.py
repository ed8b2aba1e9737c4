"""Parts, many states and filtered checkpoints from a real node: the blocking client, large states, bad requests."""

from __future__ import annotations

import asyncio

import grpc
import pytest
import pytest_asyncio

import tallystick.sync
from tallystick import NotFound, ops
from tallystick.v1 import common_pb2, reads_pb2
from tests.cluster.harness.cluster import Cluster
from tests.cluster.harness.raw_grpc import DEADLINE_S, raw_channel

pytestmark = pytest.mark.asyncio(loop_scope="module")
REF = common_pb2.AgentRef(namespace="demo", agent="raw")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with Cluster(tmp_path_factory.mktemp("selected"), node_ids=["a"], contexts=False) as running:
        yield running


async def test_the_blocking_client(cluster):
    def program():
        with tallystick.sync.connect(cluster.endpoint("a"), namespace="blocking", timeout_s=DEADLINE_S) as client:
            agent = client.agent("chat")
            for turn in range(5):
                agent.append(ops.append("/said", turn), checkpoint=f"t{turn}", metadata={"odd": turn % 2 == 1})
            assert agent.read(path="/said", last=2).state == [3, 4]
            names = [each.name for each in agent.checkpoints(newest_first=True, where={"odd": True})]
            assert [each.state for each in agent.states(at=names, path="/said", last=1)] == [[3], [1]]
            assert [(each.name, each.state) for each in client.states(path="/said/0")] == [("chat", 0)]
            assert list(client.agents(after="chat")) == []
            with pytest.raises(NotFound):
                list(agent.states(at=[1, 6]))

    await asyncio.to_thread(program)


async def test_states_that_are_larger_than_a_page(cluster):
    async with cluster.connect("large", timeout_s=DEADLINE_S) as client:
        agent = client.agent("a")
        for number in range(7):
            await agent.append(ops.set(f"/k{number}", str(number) * 900_000))
        at = [6, 5, 1, 7, 2]
        async for snapshot in agent.states(at=at):
            assert snapshot.state == {f"k{number}": str(number) * 900_000 for number in range(at.pop(0))}
        assert (at, [len(each.state) async for each in client.states()]) == ([], [7])


@pytest.mark.parametrize(
    ("method", "request_"),
    [
        ("ReadStates", reads_pb2.ReadStatesRequest(points=[{}])),
        ("ReadStates", reads_pb2.ReadStatesRequest(agent=REF, points=[{}] * 1001)),
        ("ReadStates", reads_pb2.ReadStatesRequest(agent=REF, points=[{}], selection={"paths": ["x"]})),
        ("ListStates", reads_pb2.ListStatesRequest()),
        ("ListStates", reads_pb2.ListStatesRequest(namespace="demo", prefix=" ")),
        ("ListStates", reads_pb2.ListStatesRequest(namespace="demo", limit=1001)),
        ("FindCheckpoints", reads_pb2.FindCheckpointsRequest()),
        ("FindCheckpoints", reads_pb2.FindCheckpointsRequest(agent=REF, limit=1001)),
        ("FindCheckpoints", reads_pb2.FindCheckpointsRequest(agent=REF, where=[{"path": "/a", "value": b"{"}])),
    ],
)
async def test_invalid_requests_are_refused(cluster, method, request_):
    async with raw_channel(cluster.endpoint("a")) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await channel.unary_unary(f"/tallystick.v1.ReadService/{method}")(
                request_.SerializeToString(), timeout=DEADLINE_S
            )
    assert refused.value.code() is grpc.StatusCode.INVALID_ARGUMENT


async def test_positions_beyond_those_of_the_database(cluster):
    async with cluster.connect("demo") as client:
        await client.agent("raw").append(ops.set("/n", 1), checkpoint="c")
    async with raw_channel(cluster.endpoint("a")) as channel:
        find = channel.unary_unary("/tallystick.v1.ReadService/FindCheckpoints")
        for range_, found in (({"before": 2**64 - 1}, 1), ({"after": 2**64 - 1}, 0)):
            request = reads_pb2.FindCheckpointsRequest(agent=REF, range=range_)
            answer = await find(request.SerializeToString(), timeout=DEADLINE_S)
            assert len(reads_pb2.FindCheckpointsResponse.FromString(answer).checkpoints) == found
