"""Revisions that this cluster never committed, kept by a client from before it was restored or re-created."""

from __future__ import annotations

from contextlib import aclosing

import pytest

import tallystick
from tallystick import Compacted, Consistency, Revision, Unavailable, ops
from tallystick.testing import SimCluster


async def first_event(client: tallystick.Client, after: Revision) -> tallystick.Event:
    async with aclosing(client.watch(after=after)) as events:
        return await anext(events)


def refused(caught: pytest.ExceptionInfo[Compacted], seen: Revision, newest: Revision) -> None:
    """The error names both revisions, for people and for programs."""
    error = caught.value
    assert (error.metadata["seen"], error.metadata["newest"]) == (str(seen), str(newest))
    assert str(seen) in error.message
    assert str(newest) in error.message


def test_a_watch_from_a_revision_of_another_history_is_refused() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            newest = (await client.agent("x").append(ops.set("/n", 1))).revision
            await cluster.wait_equal()
            ahead = Revision(newest.group, newest.position + 5000)
            for seen in (ahead, Revision(newest.group + 1, 1)):
                with pytest.raises(Compacted) as caught:
                    await first_event(client, seen)
                refused(caught, seen, newest)
                again = Revision(seen.group, int(caught.value.metadata["oldest"]))
                assert (await first_event(client, again)).revision == newest
            for group in (0, 1, newest.group, newest.group + 1):
                assert (await first_event(client, Revision(group, 0))).revision == newest

    with SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_a_revision_that_a_node_lacks_is_waited_for() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("x")
            await agent.append(ops.set("/n", 0))
            late = cluster.others(await cluster.wait_for_leader())[0]
            cluster.partition([late], cluster.others(late))
            seen = (await agent.append(ops.set("/n", 1))).revision
            async with cluster.connect(nodes=[late]) as there:
                there.join_session(seen)
                with pytest.raises(Unavailable):
                    await there.agent("x").read(consistency=Consistency.SESSION, timeout_s=10)
                cluster.heal()
                assert (await there.agent("x").read(consistency=Consistency.SESSION)).state == {"n": 1}
                following = (await agent.append(ops.set("/n", 2))).revision
                assert (await first_event(there, seen)).revision == following

    with SimCluster(nodes=3, seed=2) as cluster:
        cluster.run(scenario)


def test_a_session_is_told_once() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            newest = (await client.agent("x").append(ops.set("/n", 1))).revision
            await cluster.wait_equal()
        for seen in (Revision(2, 500), Revision(newest.group, 500)):
            async with cluster.connect(consistency=Consistency.SESSION) as client:
                client.join_session(seen)
                with pytest.raises(Compacted) as caught:
                    await client.agent("x").read()
                refused(caught, seen, newest)
                assert (await client.agent("x").read()).state == {"n": 1}
                assert client.session == (newest,)

    with SimCluster(nodes=3, seed=3) as cluster:
        cluster.run(scenario)


def test_other_requests_that_name_a_revision_are_refused_too() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            newest = (await client.agent("x").append(ops.set("/n", 1))).revision
            await cluster.wait_equal()
            with pytest.raises(Compacted) as caught:
                await client.fork_team("x", "try", Revision(2, 1))
            refused(caught, Revision(2, 1), newest)

    with SimCluster(nodes=1, seed=4) as cluster:
        cluster.run(scenario)
