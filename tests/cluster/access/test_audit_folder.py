"""An audit log in the data folder is no data: a node starts, joins, is verified, restored and replaced beside it."""

from __future__ import annotations

import shutil

import pytest

from tallystick import ops
from tallystick.testing.wait import eventually
from tests.cluster.harness.backup import back_up, restored, tallystick
from tests.cluster.harness.cluster import Cluster
from tests.cluster.harness.members import CHANGE_S, promote
from tests.unit.access.audit.helpers import kinds, names, run


def keep_only_the_audit_log(folder):
    for path in folder.iterdir():
        if not path.name.startswith("audit"):
            shutil.rmtree(path) if path.is_dir() else path.unlink()


@pytest.mark.long
async def test_a_node_starts_is_verified_and_restored(tmp_path):
    run(tmp_path / "a", "before", cluster_id="test")
    async with Cluster(tmp_path, node_ids=["a"], contexts=False) as cluster, cluster.connect() as client:
        await client.agent("x").append(ops.set("/n", 1))
        await back_up(cluster, tmp_path / "backup.tar")
        await cluster.stop("a")
    assert "valid" in (await tallystick("verify", "folder", tmp_path / "a")).stdout
    keep_only_the_audit_log(tmp_path / "a")
    async with await restored(tmp_path, tmp_path / "backup.tar", "a") as new, new.connect() as client:
        assert await client.agent("x").get_state() == {"n": 1}
    run(tmp_path / "a", "after", cluster_id="restored")
    assert (names(tmp_path / "a" / "audit"), kinds(tmp_path / "a" / "audit")) == (["before", "after"], [])


async def test_a_node_that_is_replaced_keeps_its_log(tmp_path):
    folder = tmp_path / "c"
    async with Cluster(tmp_path, contexts=False) as cluster, cluster.connect(timeout_s=CHANGE_S) as client:
        await client.agent("x").append(ops.set("/n", 1))
        await cluster.wait_equal()
        await cluster.stop("c")
        run(folder, "before", node_id="c")
        await client.members.replace("c", timeout_s=CHANGE_S)
        await cluster.start("c")
        await promote(client, "c")
    assert list(folder.glob("replaced-*/state.db")) and not list(folder.glob("replaced-*/audit*"))
    assert names(folder / "audit") == ["before"]


@pytest.mark.long
async def test_a_node_with_only_its_log_joins_by_itself(tmp_path):
    async with Cluster(tmp_path, contexts=False, flags=["--auto-join"]) as cluster:
        async with cluster.connect(timeout_s=CHANGE_S) as client:
            await client.agent("x").append(ops.set("/n", 1))
        await cluster.wait_equal()
        await cluster.stop("c")
        run(tmp_path / "c", "before", node_id="c")
        keep_only_the_audit_log(tmp_path / "c")
        await cluster.start("c")

        async def has_joined():
            return "cluster_joined" in cluster.nodes["c"].log_text()

        await eventually(has_joined, within_s=CHANGE_S, what="c joins")
        await cluster.wait_equal()
    assert names(tmp_path / "c" / "audit") == ["before"]
