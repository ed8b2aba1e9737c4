"""Transient disk and system errors lose no data: a node waits, or stops and reports the cause."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from tallystick import Consistency, Reason, TallystickError, ops
from tallystick.testing.wait import eventually
from tallystick_node.cli.errors import ExitCode
from tests.cluster.harness.cluster import Cluster
from tests.cluster.harness.snapshots import CATCH_UP_S, says
from tests.support.failing_disk import FailingDisk


@pytest.fixture(scope="module")
def disk(tmp_path_factory: pytest.TempPathFactory) -> FailingDisk:
    return FailingDisk(tmp_path_factory.mktemp("disk"))


@pytest.mark.long
async def test_a_full_quota_is_waited_out(tmp_path: Path, disk: FailingDisk) -> None:
    async with (
        Cluster(tmp_path, node_ids=["a"], environment=disk.environment) as cluster,
        cluster.connect() as client,
        client.context("plan") as plan,
    ):
        await client.agent("x").append(ops.set("/n", 1))
        plan.map("tasks")["one"] = 1
        await plan.flush()
        disk.fail(("write", errno.EDQUOT, "/a/"))
        plan.map("tasks")["two"] = 2

        async def refused() -> bool:
            with pytest.raises(TallystickError) as error:
                await client.agent("x").append(ops.set("/n", 2), timeout_s=1.0)
            (status,) = await cluster.statuses()
            return error.value.reason is Reason.DISK_FULL and Reason.DISK_FULL in status.alarms

        await eventually(refused, within_s=CATCH_UP_S, what="the node says that its disk is full")
        assert (await client.agent("x").read(consistency=Consistency.LOCAL)).state == {"n": 1}
        disk.mend()
        await client.agent("x").append(ops.set("/n", 3), timeout_s=CATCH_UP_S)
        await plan.flush(timeout_s=CATCH_UP_S)
        assert plan.to_json() == {"tasks": {"one": 1, "two": 2}}
        node = cluster.nodes["a"]
        assert not says(node, "state_put_aside") and not says(node, "contexts_put_aside")
        assert "Traceback" not in node.log_text() and "is damaged" not in node.log_text()


@pytest.mark.long
async def test_a_sync_that_fails_ends_the_worker_and_blames_no_edit(tmp_path: Path, disk: FailingDisk) -> None:
    async with (
        Cluster(tmp_path, node_ids=["a"], environment=disk.environment) as cluster,
        cluster.connect() as client,
        client.context("plan") as plan,
    ):
        plan.map("tasks")["one"] = 1
        await plan.flush()
        disk.fail(("sync", errno.EIO, "/contexts.db"))
        plan.map("tasks")["two"] = 2
        node = cluster.nodes["a"]

        async def died_often() -> bool:
            return len(says(node, "worker_died")) >= 3

        await eventually(died_often, within_s=CATCH_UP_S, what="the worker has met it again and again")
        disk.mend()
        await plan.flush(timeout_s=CATCH_UP_S)
        assert all(line["how"] == "exit code 74" for line in says(node, "worker_died"))
        assert not says(node, "update_set_aside") and not says(node, "contexts_put_aside")


@pytest.mark.long
async def test_a_read_only_file_system_stops_the_node_and_keeps_its_state(tmp_path: Path, disk: FailingDisk) -> None:
    async with Cluster(tmp_path, contexts=False, environment=disk.environment) as cluster, cluster.connect() as client:
        await client.agent("x").append(ops.set("/n", 1))
        await cluster.wait_equal()
        disk.fail(("write", errno.EROFS, "/b/state.db"), ("write", errno.EROFS, "/b/#"))
        node = cluster.nodes["b"]
        await client.agent("x").append(ops.set("/n", 2))
        assert await node.wait_exit(CATCH_UP_S) == ExitCode.UNAVAILABLE, node.log_tail()
        assert "state.db cannot be used" in node.log_text() and "Read-only file system" in node.log_text()
        assert "Traceback" not in node.log_text()
        disk.mend()
        await cluster.start("b")
        await cluster.wait_equal()
        assert not says(node, "state_put_aside") and not says(node, "snapshot_fetching")
