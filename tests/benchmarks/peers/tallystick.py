"""Three Tallystick nodes on this machine (`tallystick serve`), and a client of them."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

from tallystick import Client, Consistency, __version__, ops
from tests.benchmarks.processes import children, cpu_s
from tests.cluster.harness.cluster import Cluster


class Tallystick:
    """A client with an agent for each caller, and one that only creates agents.

    A client's first write to an agent says what the client has read: here, all callers' agents. The other client has
    read nothing, so its writes are as small as etcd's.
    """

    name = "Tallystick"
    version = __version__

    def __init__(self, client: Client, creator: Client, value: str, pids: Sequence[int]) -> None:
        self._client = client
        self._creator = creator
        self._value = value
        self._pids = [each for pid in pids for each in (pid, *children(pid))]
        self._created = 0

    async def write(self, caller: int) -> None:
        """Appends to the caller's agent."""
        await self._client.agent(f"caller-{caller}").append(ops.set("/value", self._value))

    async def create(self, _caller: int) -> None:
        """Appends to an agent that is new."""
        self._created += 1
        await self._creator.agent(f"new-{self._created}").append(ops.set("/value", self._value))

    async def read(self, caller: int) -> None:
        """Reads the state of the caller's agent, linearizable."""
        await self._read(caller, Consistency.LINEARIZABLE)

    async def read_session(self, caller: int) -> None:
        """Reads the state of the caller's agent, at least as new as this client's writes."""
        await self._read(caller, Consistency.SESSION)

    async def _read(self, caller: int, consistency: Consistency) -> None:
        snapshot = await self._client.agent(f"caller-{caller}").read(consistency=consistency)
        assert snapshot.state["value"] == self._value

    def servers_cpu_s(self) -> float:
        """CPU time that the nodes and their workers have used."""
        return sum(map(cpu_s, self._pids))


@contextlib.asynccontextmanager
async def started(folder: Path, value: str) -> AsyncIterator[Tallystick]:
    """Three nodes with their data in this folder, and a client. They end with the body."""
    async with Cluster(folder) as cluster, cluster.connect("bench") as client, cluster.connect("bench") as creator:
        await cluster.wait_for_leader()
        yield Tallystick(client, creator, value, [node.pid for node in cluster.nodes.values()])
