"""Members that restart without data that they acknowledged: no commit is lost, and one command replaces them."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from tallystick import Client, Consistency, ops
from tallystick.testing.wait import eventually
from tests.cluster.harness.cluster import Cluster
from tests.cluster.harness.members import CHANGE_S, promote
from tests.unit.cli.test_commands import run


async def write(client: Client, count: int) -> None:
    for number in range(count):
        await client.agent("w").append(ops.set("/n", number))


async def wait_known(cluster: Cluster, node_id: str, *others: str) -> None:
    """Until others have on their disks that a member has a log."""

    def is_known(other: str) -> bool:
        path = cluster.nodes[other].plan.data_folder / "member-logs.json"
        return path.exists() and node_id in json.loads(path.read_text())["logs"]

    async def look() -> bool:
        return all(is_known(other) for other in others)

    await eventually(look, within_s=CHANGE_S, what=f"{others} know {node_id}")


async def wait_alarm(cluster: Cluster, alarm: str, *node_ids: str) -> None:
    async def look() -> bool:
        found = await cluster.statuses(node_ids)
        return len(found) == len(node_ids) and all(alarm in status.alarms for status in found)

    await eventually(look, within_s=CHANGE_S, what=f"{alarm} at {node_ids}")


async def lose_disk_of_c(cluster: Cluster, client: Client, *, is_known: bool) -> None:
    """b is away while a and c acknowledge 20 writes; then the power goes, and c's disk with it. a stays down."""
    await cluster.stop("b")
    await write(client, 20)
    cluster.kill("a", "c")
    shutil.rmtree(cluster.nodes["c"].plan.data_folder)
    if not is_known:
        (cluster.nodes["b"].plan.data_folder / "member-logs.json").write_text("damaged")
    await cluster.start("b", "c")


@pytest.mark.long
async def test_a_member_without_its_disk_cannot_elect_and_is_replaced(tmp_path: Path) -> None:
    async with Cluster(tmp_path, contexts=False) as cluster, cluster.connect(timeout_s=CHANGE_S) as client:
        await write(client, 5)
        await wait_known(cluster, "c", "b")
        await lose_disk_of_c(cluster, client, is_known=True)
        await wait_alarm(cluster, "LOST_DATA:c", "b", "c")
        assert await cluster.leader() is None
        assert all("tallystick member replace c" in cluster.nodes[node_id].log_text() for node_id in "bc")
        await cluster.start("a")
        assert await cluster.wait_for_leader(among=["a", "b"]) == "a"
        assert (await client.agent("w").read()).seq == 25

        endpoints = ",".join(cluster.endpoints)
        replaced = await run("member", "replace", "c", endpoint=endpoints)
        assert replaced.code == 0, replaced.err
        again = await run("member", "replace", "c", endpoint=endpoints)
        assert again.code == 0 and "c is connected and lost nothing" in again.err
        status = await cluster.wait_equal()
        assert not any(member.is_learner for member in status.members)
        assert not [alarm for found in await cluster.statuses() for alarm in found.alarms]
        cluster.kill("a")
        assert (await client.agent("w").read()).seq == 25


async def test_writes_that_the_others_could_not_know_of_are_kept(tmp_path: Path) -> None:
    async with Cluster(tmp_path, contexts=False) as cluster, cluster.connect(timeout_s=CHANGE_S) as client:
        await write(client, 5)
        await lose_disk_of_c(cluster, client, is_known=False)
        await cluster.wait_for_leader()
        await write(client, 1)
        await cluster.start("a")
        await wait_alarm(cluster, "LOST_WRITES:a", "a")
        async with cluster.connect(nodes=["a"], consistency=Consistency.LOCAL) as reader:

            async def has_all() -> bool:
                return (await reader.agent("w").read()).seq == 25

            await eventually(has_all, within_s=CHANGE_S, what="a has what it acknowledged")
        assert "Traceback" not in cluster.nodes["a"].log_text()

        await client.members.replace("a", timeout_s=CHANGE_S)
        await promote(client, "a")
        await cluster.wait_equal()
        folder = cluster.nodes["a"].plan.data_folder
        assert [path.name for path in folder.glob("replaced-*/state.db")] == ["state.db"]
        await cluster.stop("a")
        await cluster.start("a")
        await cluster.wait_equal()
