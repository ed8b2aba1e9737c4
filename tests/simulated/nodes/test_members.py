"""Members change while a simulated cluster runs, as an operator changes them."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from copy import replace

import pytest

from tallystick import AlreadyExists, NotFound, ops
from tallystick.testing import SimCluster
from tallystick_node.config.values import Member


@pytest.mark.slow
def test_a_member_is_added_removed_and_joins_again_under_its_old_name() -> None:
    """The node that joins again has none of the later members in its settings, and one of these leads."""

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:

            async def add(node_id: str) -> None:
                endpoints = {
                    "client_endpoint": cluster.endpoint(node_id),
                    "peer_endpoint": cluster.peer_endpoint(node_id),
                }
                await client.members.add(node_id, **endpoints)

            agent = client.agent("x")
            await cluster.add_node("d")
            await add("d")
            await client.members.promote("d")
            await client.members.transfer_leadership("d")
            await agent.append(ops.set("/n", 1))
            await client.members.remove("a")
            await cluster.sleep(3.0)
            assert not cluster.nodes["a"].is_up
            await agent.append(ops.set("/n", 2))
            await add("a")
            await cluster.start("a")
            await client.members.promote("a")
            await client.members.replace("b")
            await client.members.promote("b")
            assert await cluster.leader() is not None
            await cluster.wait_equal()
            assert (await agent.read()).state == {"n": 2}

    for seed in range(3):
        with SimCluster(nodes=3, seed=seed) as cluster:
            cluster.run(scenario)


@pytest.mark.slow
def test_a_repeated_change_has_no_second_effect() -> None:
    """So a caller may repeat a change after `Undecided`, without an idempotency key."""

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            members = client.members

            async def repeat(change, *, refusal=None) -> None:
                await change()
                before = await summary()
                with pytest.raises(refusal) if refusal else nullcontext():
                    await change()
                assert await summary() == before

            async def summary() -> tuple[object, ...]:
                listed = await members.list()
                (leader,) = (each for each in listed if each.is_leader)
                term = (await client.status(leader.client_endpoint)).term
                return leader.node_id, term, [(each.node_id, each.is_learner) for each in listed]

            await cluster.add_node("d")
            endpoints = {"client_endpoint": cluster.endpoint("d"), "peer_endpoint": cluster.peer_endpoint("d")}
            await repeat(lambda: members.add("d", **endpoints), refusal=AlreadyExists)
            await repeat(lambda: members.promote("d"), refusal=AlreadyExists)
            await repeat(lambda: members.transfer_leadership("d"))
            await repeat(lambda: members.replace("b"))
            await repeat(lambda: members.remove("a"), refusal=NotFound)

    with SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(scenario)


def test_a_new_node_has_a_new_name() -> None:
    async def scenario(cluster: SimCluster) -> None:
        with pytest.raises(ValueError, match="new name"):
            await cluster.add_node("a")

    with SimCluster(nodes=1) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_members_are_listed_though_a_node_has_no_leader() -> None:
    """Whichever node the client asks first."""

    async def scenario(cluster: SimCluster) -> None:
        cluster.partition(["a"])
        await cluster.sleep(3.0)
        for _ in range(6):
            async with cluster.connect(timeout_s=5.0) as client:
                assert len(await client.members.list()) == 3

    with SimCluster(nodes=3) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_a_removed_node_stops_though_the_others_have_restarted_and_forgotten_it() -> None:
    """It has its removal in its log, but never learns of the commit. Watches on it would wait for ever."""

    async def scenario(cluster: SimCluster) -> None:
        leader = await cluster.wait_for_leader()
        removed, other = cluster.others(leader)
        async with cluster.connect() as client:
            await client.agent("x").append(ops.set("/n", 1))
            await cluster.wait_equal()
            cluster.partition([leader, removed], [other])
            removal = asyncio.ensure_future(client.members.remove(removed))
            replica = cluster.nodes[removed]._node._parts.replica
            while removed in replica.members.node_ids:
                await cluster.sleep(0.0001)
            cluster.heal()
            cluster.partition([leader, other], [removed])
            await removal
        cluster.kill(leader, other)
        await cluster.start(leader, other)
        await cluster.wait_for_leader(among=[leader, other])
        assert cluster.nodes[removed].is_up
        cluster.heal()
        await cluster.sleep(5.0)
        assert not cluster.nodes[removed].is_up

    with SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(scenario)


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize("is_learner", [True, False], ids=["learner", "voter"])
def test_a_member_that_missed_the_addition_of_the_leader_finds_it(is_learner: bool) -> None:
    """Its links to the other members never break, so no new link tells it about the leader by itself."""

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:

            async def add(node_id: str) -> None:
                await cluster.add_node(node_id)
                await client.members.add(
                    node_id, client_endpoint=cluster.endpoint(node_id), peer_endpoint=cluster.peer_endpoint(node_id)
                )

            await add("x")
            if not is_learner:
                await client.members.promote("x")
            await cluster.wait_equal()
            first = await cluster.wait_for_leader()
            cluster.cut(first, "x")
            await add("y")
            await client.members.promote("y")
            await client.members.transfer_leadership("y")
            await client.agent("a").append(ops.set("/n", 1))
            await cluster.wait_equal(within_s=30)

    with SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_replaced_members_that_never_heard_of_the_only_voter_find_it_through_updated_settings() -> None:
    """One of them was down all the time, and takes the empty folders of the other two for lost data."""

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            await client.agent("a").append(ops.set("/n", 1))
            await cluster.wait_equal()
            cluster.kill("b")
            await cluster.add_node("y")
            added = Member("y", client_endpoint=cluster.endpoint("y"), peer_endpoint=cluster.peer_endpoint("y"))
            await client.members.add("y", client_endpoint=added.client_endpoint, peer_endpoint=added.peer_endpoint)
            await client.members.promote("y")
            await client.members.transfer_leadership("y")
            cluster.cut("a", "c")
            cluster.cut("c", "a")
            for name in "bac":
                await client.members.replace(name)
            await asyncio.sleep(5)
            cluster.heal()
            cluster.nodes["b"].start()
            await asyncio.sleep(30)
            assert [status.leader_id for status in await cluster.statuses(["a", "b", "c"])] == ["", "", ""]

            for name in "abc":
                node = cluster.nodes[name]
                node.config = replace(node.config, members=(*node.config.members, added))
                await cluster.restart(name)
            await cluster.wait_equal(within_s=60)
            for name in "abc":
                await client.members.promote(name)
            assert not any(member.is_learner for member in await client.members.list())

    with SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(scenario)
