"""Seeds with wrong clocks, which jump on a minority of the nodes or on all while retention removes data by age.

Nodes with wrong clocks also become leaders, and are paused, killed and restarted. The others stay up, so a majority of
the clocks is right until all jump. These guarantees are checked:
- the time of each write is right within `ALLOWED_S`;
- nothing is removed, because all history is recent and no payload's grace period has passed.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from tallystick import Client, Consistency, RetentionPolicy, ops
from tallystick.errors import NotFound, TallystickError
from tallystick_node.consensus.limits import CLOCKS_AGREE_S
from tallystick_node.sim.cluster import SimCluster
from tallystick_node.sim.host import UNIX_START_MS
from tests.seeds.checks import PromiseBroken
from tests.seeds.features.payload_calls import PayloadCalls

NAMESPACE: Final = "clocks"
SECONDS: Final = 10.0
"""Time in which nodes write and clocks jump."""
ALLOWED_S: Final = 2 * CLOCKS_AGREE_S
"""Cluster time may be wrong by `CLOCKS_AGREE_S`, and the time of a write may differ from it by as much."""

_HOUR_S: Final = 3600
_JUMPS_S: Final = (0.0, 3.0, -3.0, 60.0, -60.0, 86_400.0, -86_400.0, 400 * 86_400.0)
_ALL_JUMP_SHARE: Final = 0.4
_PAUSE_S: Final = 0.2
_TIMEOUT_S: Final = 5.0


@dataclass
class _Records:
    """Newest seq of each agent written to, errors in the times of writes, and payloads."""

    agents: dict[str, int] = field(default_factory=dict)
    wrong: list[str] = field(default_factory=list)
    payloads: set[bytes] = field(default_factory=set)


def run_clocks(seed: int, nodes: int = 3) -> None:
    """Run a seed.

    Raises:
        PromiseBroken: a write has a wrong time, or something was removed.
    """
    with SimCluster(nodes, seed=seed, retention_every_s=0.5, payload_grace_s=float(_HOUR_S)) as cluster:
        cluster.run(_run)


async def _run(cluster: SimCluster) -> None:
    rng, records = random.Random(cluster.rng.random()), _Records()
    async with cluster.connect(NAMESPACE, timeout_s=_TIMEOUT_S) as client:
        await client.retention.set(RetentionPolicy(max_age_s=_HOUR_S))
    ends_s = cluster.now_s + SECONDS
    wrong = rng.sample(cluster.node_ids, (len(cluster.node_ids) - 1) // 2)
    async with asyncio.TaskGroup() as tasks:
        for number, node_id in enumerate(cluster.node_ids):
            tasks.create_task(_write(cluster, records, node_id, number, ends_s))
        tasks.create_task(_disturb(cluster, rng, wrong, ends_s))
    if rng.random() < _ALL_JUMP_SHARE or not wrong:
        offset_s = rng.choice(_JUMPS_S[3:])
        for node_id in cluster.node_ids:
            cluster.jump_clock(node_id, offset_s)
        await asyncio.sleep(3.0)
    async with cluster.connect(NAMESPACE) as client:
        await _compare_reports(client, records)


async def _disturb(cluster: SimCluster, rng: random.Random, wrong: Sequence[str], ends_s: float) -> None:
    """Inject faults into the nodes with wrong clocks, and make them leaders."""
    while wrong and cluster.now_s < ends_s:
        await asyncio.sleep(rng.uniform(0.1, 1.0))
        node_id = rng.choice(wrong)
        match rng.choice(("jump", "jump", "lead", "restart", "suspend")):
            case "jump":
                cluster.jump_clock(node_id, rng.choice(_JUMPS_S))
            case "lead":
                async with cluster.connect(NAMESPACE, timeout_s=_TIMEOUT_S) as client:
                    try:
                        await client.members.transfer_leadership(node_id)
                    except TallystickError:
                        continue
            case "restart":
                cluster.kill(node_id)
                await asyncio.sleep(rng.uniform(0.0, 1.0))
                cluster.nodes[node_id].start()
            case "suspend":
                cluster.pause(node_id)
                await asyncio.sleep(rng.choice((0.3, 2.0, 8.0)) * rng.random())
                cluster.resume(node_id, clock_stood=rng.random() < 0.5)
    for node_id in wrong:
        cluster.resume(node_id)


async def _write(cluster: SimCluster, records: _Records, node_id: str, number: int, ends_s: float) -> None:
    """Write at one node, twice to each of its own agents, and store payloads without references."""
    count = 0
    async with cluster.connect(NAMESPACE, nodes=[node_id], timeout_s=_TIMEOUT_S, observe=False) as client:
        while cluster.now_s < ends_s:
            await asyncio.sleep(_PAUSE_S)
            name, count = f"{node_id}-{count // 2}", count + 1
            asked_s = cluster.now_s
            try:
                done = await client.agent(name).append(ops.set("/n", count))
                records.agents[name] = done.seq
                early_s = UNIX_START_MS / 1000 + asked_s - done.time_unix_ms / 1000
                late_s = done.time_unix_ms / 1000 - UNIX_START_MS / 1000 - cluster.now_s
                if max(early_s, late_s) > ALLOWED_S:
                    records.wrong.append(f"{name} was written at {asked_s:.1f} s, and has a time {late_s:.0f} s later")
                if number == 0:
                    records.payloads.add(await PayloadCalls(client).put([b"%d" % count]))
            except TallystickError:
                continue


async def _compare_reports(client: Client, records: _Records) -> None:
    if records.wrong:
        raise PromiseBroken("times", records.wrong[0])
    for name, seq in records.agents.items():
        kept = [mutation.seq async for mutation in client.agent(name).log()]
        if kept[:seq] != list(range(1, seq + 1)):
            raise PromiseBroken("ages", f"of the fresh history of {name}, up to {seq}, only {kept} is left")
    for payload_id in records.payloads:
        try:
            await PayloadCalls(client).describe(payload_id, Consistency.LINEARIZABLE)
        except NotFound as error:
            raise PromiseBroken("grace", "a payload is gone before its grace period ended") from error
