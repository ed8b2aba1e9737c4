"""A node whose wall clock is 400 days ahead, on real processes: it leads, takes writes, and starts again."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest

from tallystick import Client, RetentionPolicy, ops
from tallystick.testing.wait import eventually
from tests.cluster.harness.cluster import Cluster

FAKETIME: Final = Path("/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1")
NEAR_S: Final = 60.0
WAIT_S: Final = 60.0
MUTATIONS: Final = 20

pytestmark = pytest.mark.skipif(not FAKETIME.exists(), reason="needs libfaketime (Debian: apt-get install faketime)")


def with_clock_file(cluster: Cluster, node_id: str, file: Path) -> None:
    """The node's wall clock, and no other, is off by what the file says."""
    node = cluster.nodes[node_id]
    faked = {
        "LD_PRELOAD": str(FAKETIME),
        "FAKETIME_TIMESTAMP_FILE": str(file),
        "FAKETIME_NO_CACHE": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        "DONT_FAKE_MONOTONIC": "1",
    }
    node.plan = replace(node.plan, environment={**node.plan.environment, **faked})


async def written_at(client: Client, name: str) -> float:
    return (await client.agent(name).append(ops.set("/n", 1))).time_unix_ms / 1000


@pytest.mark.long
async def test_one_wrong_clock_removes_no_history_and_dates_no_entry(tmp_path: Path) -> None:
    clock = tmp_path / "clock.txt"
    clock.write_text("+0\n")
    cluster = Cluster(tmp_path, contexts=False, flags=["--retention-every-s=0.5"])
    with_clock_file(cluster, "b", clock)
    async with cluster, cluster.connect() as client, cluster.connect(nodes=["b"]) as at_b:
        await cluster.wait_for_leader()
        agent = client.agent("w")
        for number in range(MUTATIONS):
            await agent.append(ops.set("/n", number))
        await client.retention.set(RetentionPolicy(max_age_s=30 * 86_400))

        async def let_b_lead() -> None:
            if await cluster.wait_for_leader() != "b":
                await client.members.transfer_leadership("b")

        await let_b_lead()
        clock.write_text("+400d\n")
        seen: list[int] = []

        async def has_run_twice_since() -> bool:
            await let_b_lead()  # only the leader runs retention, and a busy machine can cause an election
            status = await cluster.status("b")
            if status is not None and status.retention is not None and "CLOCK_SKEW" in status.alarms:
                assert "400 days ahead" in status.alarm_reasons["CLOCK_SKEW"]
                seen.append(status.retention.run_unix_ms)
            return len(set(seen)) > 2

        await eventually(has_run_twice_since, within_s=WAIT_S, what="b ran retention with a wrong clock")
        assert len([mutation async for mutation in agent.log()]) == MUTATIONS
        assert abs(await written_at(at_b, "through-b") - time.time()) < NEAR_S
        cluster.kill("b")
        cluster.nodes["b"].start()
        assert abs(await written_at(at_b, "as-soon-as-b-is-up") - time.time()) < NEAR_S
        assert abs(await written_at(client, "w") - time.time()) < NEAR_S
