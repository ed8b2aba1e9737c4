"""`jump_clock`, `fill_disk` and `power_cut` of `LocalCluster`, on real processes."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import time

import pytest

from tallystick import Consistency, Overloaded, Reason, Unavailable, Undecided, ops
from tallystick.testing.local_cluster import LocalCluster
from tallystick.testing.wait import eventually

WAIT_S = 60.0
DAY_S = 86_400
NEAR_S = 600
NO_DOCUMENTS = "--no-contexts"


async def until(cluster, node_id, holds):
    async def look():
        status = await cluster.status(node_id)
        return status if status is not None and holds(status) else None

    return await eventually(look, within_s=WAIT_S, what=f"a status of {node_id}")


def is_full(status):
    return Reason.DISK_FULL in status.alarms


def is_off_by(offset_s):
    return lambda status: abs(status.clock_offset_ms / 1000 - offset_s) < NEAR_S


async def test_a_wrong_clock_and_a_full_disk_of_one_node_outlast_a_restart_and_end():
    async with LocalCluster(nodes=3, flags=[NO_DOCUMENTS]) as cluster, cluster.connect() as client:
        agent = client.agent("x")
        node_id = await cluster.wait_for_leader()
        await agent.append(ops.set("/n", 0))
        await cluster.jump_clock(node_id, 400 * DAY_S)
        assert "CLOCK_SKEW" in (await until(cluster, node_id, is_off_by(400 * DAY_S))).alarms
        assert abs((await agent.append(ops.set("/n", 1))).time_unix_ms / 1000 - time.time()) < NEAR_S

        await cluster.jump_clock(node_id, -DAY_S)  # replaces the offset
        await cluster.fill_disk(node_id)
        assert (await until(cluster, node_id, is_full)).disk_free_bytes == 0
        await cluster.restart(node_id)
        await until(cluster, node_id, is_full)
        await cluster.wait_for_leader(among=cluster.others(node_id))
        async with cluster.connect(nodes=cluster.others(node_id)) as elsewhere:
            await elsewhere.agent("x").append(ops.set("/n", 2))
        await until(cluster, node_id, lambda _: "disk_full" in cluster.nodes[node_id].log_text())
        assert not any(status.alarms for status in await cluster.statuses(cluster.others(node_id)))

        await cluster.heal_disk(node_id)
        await cluster.wait_equal()
        await until(cluster, node_id, is_off_by(-DAY_S))
        await cluster.jump_clock(node_id, 0)
        await until(cluster, node_id, lambda status: not status.alarms)
        log = cluster.nodes[node_id].log_text()
        assert "a test can change the clock and the disk" in log
        assert "unknown_variables" not in log
        assert f"fill_disk {node_id}" in cluster.timeline.report()


async def test_a_full_disk_refuses_writes_and_a_later_cluster_in_the_folder_has_no_faults(tmp_path):
    async with LocalCluster(nodes=1, folder=tmp_path, flags=[NO_DOCUMENTS]) as cluster, cluster.connect() as client:
        agent = client.agent("x")
        for number in range(2):
            await agent.append(ops.set("/n", number))
            await cluster.fill_disk("a", 1000)
            assert (await until(cluster, "a", is_full)).disk_free_bytes == 1000
            with pytest.raises(Overloaded) as refused:
                await agent.append(ops.set("/n", -1), timeout_s=0.5)
            assert refused.value.reason is Reason.DISK_FULL
            assert (await agent.read(consistency=Consistency.LOCAL)).state == {"n": number}
            await cluster.heal_disk("a")

        for wrong in (
            cluster.jump_clock("z", 1),
            cluster.jump_clock("a", math.nan),
            cluster.jump_clock("a", -time.time() - DAY_S),
            cluster.jump_clock("a", 1e17),
            cluster.fill_disk("a", -1),
            cluster.heal_disk("z"),
            cluster.power_cut("a", "z"),
        ):
            with pytest.raises(ValueError, match=r"'z'|must be"):
                await wrong
        assert cluster.nodes["a"].is_running
        await cluster.fill_disk("a")
        await cluster.jump_clock("a", DAY_S)
    async with LocalCluster(nodes=1, folder=tmp_path, flags=[NO_DOCUMENTS]) as cluster, cluster.connect() as client:
        written = await client.agent("x").append(ops.set("/n", 2))
        assert abs(written.time_unix_ms / 1000 - time.time()) < NEAR_S


async def test_acknowledged_writes_survive_power_cuts_of_all_nodes():
    numbers, acknowledged = itertools.count(), []

    async def write(agent):
        for number in numbers:
            with contextlib.suppress(Unavailable, Undecided):
                await agent.append(ops.set(f"/{number}", 1), ops.set("/filler", "x" * 4000))
                acknowledged.append(str(number))

    async def cut_while_writing(cluster, count):
        async def has_written():
            return len(acknowledged) >= count

        async with cluster.connect() as client, asyncio.TaskGroup() as group:
            writers = [group.create_task(write(client.agent("x"))) for _ in range(8)]
            await eventually(has_written, within_s=WAIT_S, what="acknowledged writes")
            await cluster.power_cut(*cluster.node_ids)
            for writer in writers:
                writer.cancel()

    async with LocalCluster(nodes=3, flags=[NO_DOCUMENTS, "--journal-segment-bytes=1048576"]) as cluster:
        for _ in range(2):
            await cut_while_writing(cluster, len(acknowledged) + 300)
            for node in cluster.nodes.values():
                assert node.exit_code == -9
                assert not (node.plan.data_folder / "state.db-applied").exists()
            await cluster.power_cut("a")  # it is down already
            await cluster.start(*cluster.node_ids)
            async with cluster.connect() as client:
                assert set(acknowledged) <= set((await client.agent("x").read()).state)
            await cluster.wait_equal()
        assert not any("damaged" in node.log_text() for node in cluster.nodes.values())


async def test_connections_are_silent_after_a_power_cut_until_the_node_starts():
    async with LocalCluster(nodes=1, flags=[NO_DOCUMENTS]) as cluster:
        host, _, port = cluster.endpoint("a").rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        with contextlib.closing(writer):
            assert await reader.read(1)  # the settings of HTTP/2

            async def read_to_end():
                with contextlib.suppress(ConnectionError):
                    await reader.read()

            await cluster.power_cut("a")
            await cluster.heal()
            ended = asyncio.create_task(read_to_end())
            await asyncio.wait([ended], timeout=0.3)
            assert not ended.done()
            await cluster.start("a")
            await asyncio.wait_for(ended, WAIT_S)
