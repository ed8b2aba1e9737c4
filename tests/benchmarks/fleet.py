"""Whether cost and memory stay flat: with few and many agents stored, and with few and many clients connected.

The cluster is one of its own, so that a node's memory is that of these agents. The cost of a call is its CPU time: a
rate says as much of what else the machine does.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from tallystick import Client
from tests.benchmarks.bench import Bench, mutation
from tests.benchmarks.figures import AGENTS, CALLERS, CLIENTS, Cost, Reading
from tests.benchmarks.processes import CpuMeter, rss_bytes
from tests.benchmarks.timing import count_done
from tests.cluster.harness.cluster import Cluster

_CREATING: Final = 128
"""Callers that create agents."""
_WARM_UP_CALLS: Final = 3
"""Of each client, before the measure: until then it connects."""
_MIB: Final = 1024 * 1024

Operation = Callable[[Client, str], Awaitable[object]]


async def many_agents(bench: Bench) -> list[Reading]:
    """Agents are stored, step by step; after each, any of them are written and read. Then more clients connect."""
    folder = bench.folder / "fleet"
    folder.mkdir()
    agents = [count for count in AGENTS if count <= bench.plan.agents]
    return await grow(folder, agents, CLIENTS, 2 * bench.plan.rate_s)


async def grow(folder: Path, agents: Sequence[int], clients: Sequence[int], seconds: float) -> list[Reading]:
    """The same for these numbers of agents and of clients, each ascending.

    Args:
        folder: where the nodes keep their data; it is empty.
        seconds: for which each operation is repeated.
    """
    readings: list[Reading] = []
    async with Cluster(folder) as cluster:
        fleet = _Fleet(cluster, await cluster.wait_for_leader(), seconds)
        for count in agents:
            rate = await fleet.create(count)
            costs = await fleet.costs(clients=1)
            if count == agents[0]:
                few = costs
                readings += [Reading(f"{name}_us", cost.total_us, cost) for name, cost in costs.items()]
            else:
                readings += _compared(costs, few, f"{count}_agents")
            readings += await fleet.memory(f"rss_{count}_agents")
        readings.append(Reading("agents_rate", rate, note=f"{_CREATING} callers"))
        one = costs
        for count in clients:
            readings += _compared(await fleet.costs(count), one, f"{count}_clients")
        return readings


def _compared(costs: Mapping[str, Cost], base: Mapping[str, Cost], key: str) -> list[Reading]:
    """What each operation costs, as a multiple of another cost."""
    return [Reading(f"{name}_{key}", cost.total_us / base[name].total_us, cost) for name, cost in costs.items()]


class _Fleet:
    """Agents `fleet-0`, `fleet-1`, ... of a cluster."""

    def __init__(self, cluster: Cluster, leader: str, seconds: float) -> None:
        self._cluster = cluster
        self._leader_pid = cluster.nodes[leader].pid
        self._follower_pids = [cluster.nodes[each].pid for each in cluster.others(leader)]
        self._seconds = seconds
        self._count = 0
        self._random = random.Random(1)

    async def create(self, count: int) -> float:
        """Creates agents until there are so many; how many in a second."""
        numbers = iter(range(self._count, count))
        began_s = time.perf_counter()

        async def create(client: Client) -> None:
            for number in numbers:
                await _append(client, _name(number))

        async with self._cluster.connect("bench") as client:
            await asyncio.gather(*(create(client) for _ in range(_CREATING)))
        created, self._count = count - self._count, count
        return created / (time.perf_counter() - began_s)

    async def costs(self, clients: int) -> dict[str, Cost]:
        """CPU of each operation on any agents, by callers who take turns with so many clients."""
        return {name: await self._cost(operation, clients) for name, operation in OPERATIONS.items()}

    async def _cost(self, operation: Operation, clients: int) -> Cost:
        async with contextlib.AsyncExitStack() as stack:
            connected = [await stack.enter_async_context(self._cluster.connect("bench")) for _ in range(clients)]
            for client in connected * _WARM_UP_CALLS:
                await operation(client, self._any())
            turns = itertools.cycle(connected)
            cpu = CpuMeter(self._leader_pid, self._follower_pids)
            done, _ = await count_done(lambda _: operation(next(turns), self._any()), CALLERS, self._seconds)
            return cpu.cost(done)

    async def memory(self, key: str) -> list[Reading]:
        """Of each node."""
        await self._cluster.wait_equal()
        return [Reading(key, rss_bytes(pid) / _MIB) for pid in (self._leader_pid, *self._follower_pids)]

    def _any(self) -> str:
        return _name(self._random.randrange(self._count))


def _name(number: int) -> str:
    return f"fleet-{number}"


async def _append(client: Client, agent: str) -> None:
    await client.agent(agent).append_many((mutation(),))


async def _read(client: Client, agent: str) -> None:
    await client.agent(agent).read()


OPERATIONS: Final[Mapping[str, Operation]] = {"append": _append, "read": _read}
