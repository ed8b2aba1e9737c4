"""A client that fills agents and erases them, and checks that the files of the nodes keep nothing of them.

Each erasure makes every node replace its database and drop journal segments, which the other clients must not notice.
A delayed attempt of the acknowledged write must not create the agent again.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from tallystick import ops
from tallystick.agents.agent import Agent
from tallystick.errors import Unavailable, Undecided
from tallystick.testing.wait import eventually
from tallystick_node.sim.cluster import SimCluster
from tallystick_node.sim.disk import SimDisk
from tallystick_node.storage.state.install import DAMAGED_NAME

NAMESPACE: Final = "erased"
PAUSE_S: Final = 1.0
"""Average time between two erasures."""
CALL_S: Final = 4.0
_WAITS_S: Final = (0.0, 0.5, 8.0)
"""Short waits let the next erasure arrive during a rewrite."""
_PLANTED: Final = re.compile(rb"data of (person-\d+);")


@dataclass
class ErasureRecords:
    """Recorded outcomes.

    Attributes:
        erased: agents whose erasure was acknowledged.
        remains: each file that had the data of one when all members had finished.
    """

    erased: set[str] = field(default_factory=set)
    remains: list[str] = field(default_factory=list)


class Eraser:
    """Erases one agent after the other."""

    def __init__(self, cluster: SimCluster, records: ErasureRecords) -> None:
        self._cluster = cluster
        self._records = records
        self._rng = random.Random(f"erasures {cluster.seed}")

    async def run(self, ends_s: float) -> None:
        """Erase agents until the time is over."""
        count = 0
        async with self._cluster.connect(NAMESPACE, timeout_s=CALL_S, actor="eraser") as client:
            while self._cluster.now_s < ends_s:
                await asyncio.sleep(self._rng.expovariate(1 / PAUSE_S))
                count += 1
                agent = client.agent(f"person-{count}")
                with contextlib.suppress(Unavailable, Undecided):
                    await agent.append(ops.set("/text", f"data of {agent.name};"))
                    await self._erase(agent)

    async def _erase(self, agent: Agent) -> None:
        done = await agent.erase(wait_s=self._rng.choice(_WAITS_S))
        self._records.erased.add(agent.name)
        if not done.unfinished:
            self._records.remains += _remains(self._cluster, {agent.name}, done.finished)


async def broken(cluster: SimCluster, records: ErasureRecords, living: Sequence[str], within_s: float) -> list[str]:
    """Return the violations. Each node must finish by itself, without a further erasure."""
    if not records.erased:
        return []
    async with cluster.connect(NAMESPACE, timeout_s=within_s) as client:
        back = [f"{info.name} exists again" async for info in client.agents() if info.name in records.erased]

    def unfinished() -> list[str]:
        waits = {name: node._parts.erased_files.waits for name in living if (node := cluster.nodes[name]._node)}
        reasons = [f"{name} has not finished: {why}" for name, why in waits.items() if why]
        return reasons or _remains(cluster, records.erased, living)

    async def have_finished() -> bool:
        return not unfinished()

    with contextlib.suppress(AssertionError):
        await eventually(have_finished, within_s=within_s, what="all nodes finish their erasures")
    early = [f"all members had finished, and {text}" for text in records.remains]
    return [*back, *early, *unfinished()]


def _remains(cluster: SimCluster, agents: set[str], node_ids: Iterable[str]) -> list[str]:
    """Name the files that have data of these agents, apart from those that nodes list as leftovers."""
    found = []
    for name in node_ids:
        node = cluster.nodes[name]
        folder, disk = node.config.data_folder, SimDisk(node.machine.files)
        paths = [path for path in sorted(folder.glob("*")) if path.is_file() and not path.name.startswith(DAMAGED_NAME)]
        contents = {path.name: path.read_bytes() for path in paths}
        with contextlib.suppress(FileNotFoundError):  # the disk has lost everything
            contents |= {each: disk.read(folder / "journal" / each) for each in disk.list_names(folder / "journal")}
        for file, data in contents.items():
            kept = agents & {each.decode() for each in _PLANTED.findall(data)}
            found += [f"{file} of {name} has data of {agent}" for agent in sorted(kept)]
    return found
