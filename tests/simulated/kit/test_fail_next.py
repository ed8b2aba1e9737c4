"""`fail_next`: which requests fail, on each transport, and what the caller gets."""

import asyncio

import pytest

from tallystick import Conflict, Unavailable, Undecided, ops
from tallystick._connection.environment import Transport
from tallystick.testing import SimCluster

ALL = 1_000_000
both_ways = pytest.mark.parametrize("after_effect", [False, True])


def simulate(scenario, nodes=1, **settings):
    with SimCluster(nodes=nodes, seed=1, **settings) as cluster:
        cluster.run(scenario)


def left(cluster, name="clients"):
    return cluster._fail_next._plans[name].left


@pytest.mark.slow(keep=1)
@both_ways
@pytest.mark.parametrize("transport", Transport)
def test_requests_fail_before_or_after_their_effect(transport, after_effect):
    async def scenario(cluster):
        client, witness = cluster.connect(), cluster.connect_via("a").agent("x")
        client._calls.runtime.transport = transport
        agent = client.agent("x")
        for _ in range(20):  # until the client has changed to its transport
            await agent.append(ops.set("/list", []))
        multiplexed = client._calls.endpoints.all()[0]._multiplexed
        assert (multiplexed is not None and multiplexed._stream._frames is not None) == (transport is Transport.TCP)

        cluster.fail_next(3, after_effect=after_effect)
        assert (await agent.append(ops.append("/list", 1), expected_seq=20)).seq == 21
        assert left(cluster) == 0

        cluster.fail_next(ALL, after_effect=after_effect)
        with pytest.raises(Undecided if after_effect else Unavailable, match="fail_next"):
            await agent.append(ops.append("/list", 2), timeout_s=1)
        assert (await witness.read()).state == {"list": [1, 2] if after_effect else [1]}
        cluster.heal()
        assert await agent.read() == await witness.read()

    simulate(scenario)


@both_ways
def test_calls_at_once_share_the_count(after_effect):
    async def scenario(cluster):
        clients = [cluster.connect(), cluster.connect(name="booker")]
        cluster.fail_next(3, after_effect=after_effect)
        writes = (clients[n % 2].agent(f"x{n}").append(ops.set("/n", n), timeout_s=0.1) for n in range(8))  # no retry
        results = await asyncio.gather(*writes, return_exceptions=True)
        assert sum(isinstance(result, Unavailable | Undecided) for result in results) == 3

    simulate(scenario)


def test_only_the_named_client_fails_also_at_a_node_that_it_learns_of():
    async def scenario(cluster):
        follower = cluster.others(await cluster.wait_for_leader())[0]
        booker, other = cluster.connect(name="booker", nodes=[follower]), cluster.connect(name="other")
        await booker.agent("x").append(ops.set("/n", 1))
        assert len(booker.endpoints) == 2
        cluster.fail_next(ALL, client="booker")
        await other.agent("x").append(ops.set("/n", 2))
        with pytest.raises(Unavailable):
            await booker.agent("x").read(timeout_s=1)

    simulate(scenario, nodes=3)


def test_renewals_status_and_refusals_do_not_count():
    async def scenario(cluster):
        client = cluster.connect()
        await client.agent("y").append(ops.set("/n", 1))
        async with client.agent("x").lease(ttl_s=2):
            cluster.fail_next(after_effect=True)
            await client.status(cluster.endpoint("a"))
            await cluster.sleep(3)
            with pytest.raises(Conflict):
                await client.agent("y").append(ops.set("/n", 2), expected_seq=0)
            assert left(cluster) == 1

    simulate(scenario)


def test_a_run_that_waits_uses_up_no_failure():
    async def scenario(cluster):
        async def program(run):
            await cluster.sleep(0.1)
            cluster.fail_next()
            await cluster.sleep(5)
            return left(cluster)

        assert await cluster.connect().agent("x").run(program) == 1
        assert left(cluster) == 0

    simulate(scenario)


def test_heal_lets_an_answer_pass_that_is_on_its_way():
    async def scenario(cluster):
        cluster.fail_next(after_effect=True)
        cluster.delay("a", "clients", 0.02, 0.02)
        write = asyncio.create_task(cluster.connect().agent("x").append(ops.set("/n", 1), timeout_s=0.1))
        await cluster.sleep(0.03)
        assert not write.done()
        cluster.heal()
        assert (await write).seq == 1

    simulate(scenario)
