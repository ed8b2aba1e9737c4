"""Seeds in which another node is elected as early as possible, while a client reads at the leader under its lease.

In each story node a leads, and is read without a pause. As soon as another node leads and has acknowledged a write, a
read at a must fail or show that write.

The lease and the pause of votes are ten times as long here, as the default timeouts are ten times the lowest ones.
Otherwise restarts and round trips would outlast the lease by themselves.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final
from unittest.mock import patch

from tallystick import Client, ops
from tallystick.errors import Unavailable
from tallystick_node.consensus import raft, read_lease
from tallystick_node.consensus.raft import RaftCore
from tallystick_node.sim.cluster import SimCluster
from tests.seeds.checks import PromiseBroken

Story = Callable[[SimCluster], Awaitable[None]]

_SLOWER: Final = 10
_TIMES: Final = ((read_lease, "READ_LEASE_S"), (raft, "VOTE_PAUSE_S"))
_LOOK_EVERY_S: Final = 0.001
_READ_EVERY_S: Final = 0.02
_ELECTED_WITHIN_S: Final = 20.0


def run_story(story: Story, seed: int) -> None:
    """Run a story with a seed.

    Raises:
        PromiseBroken: a read missed an acknowledged write.
    """
    with contextlib.ExitStack() as stack:
        for module, name in _TIMES:
            stack.enter_context(patch.object(module, name, _SLOWER * getattr(module, name)))
        cluster = stack.enter_context(SimCluster(3, seed=seed))
        cluster.run(lambda cluster: _run(cluster, story))


async def _run(cluster: SimCluster, story: Story) -> None:
    async with contextlib.AsyncExitStack() as stack:
        clients = {name: await stack.enter_async_context(cluster.connect_via(name)) for name in cluster.node_ids}
        await clients["a"].members.transfer_leadership("a")
        for client in clients.values():
            await client.agent("x").append(ops.set("/n", 1))
        reading = asyncio.create_task(_keep_reading(clients["a"]))
        try:
            await asyncio.sleep(cluster.rng.uniform(0.3, 0.5))
            await story(cluster)
            await _until(lambda: cluster.nodes["b"].is_leader or cluster.nodes["c"].is_leader)
            written = await clients["b" if cluster.nodes["b"].is_leader else "c"].agent("x").append(ops.set("/n", 2))
            cluster.resume("a", clock_stood=True)
            with contextlib.suppress(Unavailable):
                seen = await clients["a"].agent("x").read(timeout_s=0.5)
                if seen.seq < written.seq:
                    raise PromiseBroken("stale read", f"a answered with seq {seen.seq} after {written.seq} was written")
        finally:
            reading.cancel()
            await asyncio.wait([reading])


async def _keep_reading(client: Client) -> None:
    while True:
        with contextlib.suppress(Unavailable):
            await client.agent("x").read(timeout_s=0.5)
        await asyncio.sleep(_READ_EVERY_S)


async def _until(is_so: Callable[[], bool]) -> None:
    async with asyncio.timeout(_ELECTED_WITHIN_S):
        while not is_so():  # noqa: ASYNC110 - nodes report nothing to a scenario
            await asyncio.sleep(_LOOK_EVERY_S)


def _core(cluster: SimCluster, name: str) -> RaftCore:
    return cluster.nodes[name]._node._parts.replica.raft


async def leader_is_cut_off(cluster: SimCluster) -> None:
    """The others wait for their election timeouts."""
    cluster.partition(["a"])


async def links_break(cluster: SimCluster) -> None:
    """The others take the leader for dead, and do not wait for their timeouts."""
    for name in "bc":
        _core(cluster, name).peer_disconnected("a")
    cluster.partition(["a"])


async def leader_is_suspended(cluster: SimCluster) -> None:
    """Its monotonic clock stands still until the others have a leader."""
    cluster.partition(["a"])
    cluster.pause("a")


async def member_restarts(cluster: SimCluster) -> None:
    """The lease rests on b, which forgets the leader while c asks for votes."""
    cluster.cut("a", "c")
    await asyncio.sleep(1.0)
    await _until(lambda: _core(cluster, "c").next_deadline_s < cluster.now_s + 0.15)
    cluster.partition(["a"])
    cluster.kill("b")
    cluster.nodes["b"].start()


async def pre_vote_is_late(cluster: SimCluster) -> None:
    """The lease rests on c, which then gets a pre-vote that it asked for while it did not hear the leader."""
    cluster.cut("a", "b")
    await asyncio.sleep(1.0)
    cluster.cut("b", "c")
    cluster.cut("a", "c")
    core = _core(cluster, "c")
    await _until(lambda: core.leader_id is None)
    cluster.mend("a", "c")
    await asyncio.sleep(0.3)
    cluster.partition(["a"])
    cluster.mend("b", "c")


async def leader_hands_over(cluster: SimCluster) -> None:
    """The leader hears nothing of the election that it asked for."""
    for name in "bc":
        cluster.cut(name, "a")
    cluster.nodes["a"]._node._parts.replica.transfer_leadership("b")


async def handover_is_late(cluster: SimCluster) -> None:
    """The request to take over arrives after the leader has given up the transfer."""
    replica = cluster.nodes["a"]._node._parts.replica
    cluster.cut("a", "b")
    cluster.cut("b", "a")
    replica.transfer_leadership("b")
    await _until(lambda: replica._transfer is None)
    await asyncio.sleep(0.1)
    cluster.mend("a", "b")
    await _until(lambda: _core(cluster, "b").term > replica.raft.term)
    cluster.partition(["a"])
