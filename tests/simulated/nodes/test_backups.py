"""Backups of simulated clusters whose links, disks and readers fail."""

from __future__ import annotations

from contextlib import aclosing
from pathlib import Path

import pytest

from tallystick import Client, Reason, Revision, ops
from tallystick._cluster.backup import stream_backup
from tallystick.errors import Overloaded, TallystickError, Unavailable
from tallystick.testing import SimCluster
from tallystick_node.backups.file import BackupInfo, read_info
from tallystick_node.backups.limits import BACKUP_STALL_S
from tallystick_node.consensus.limits import READ_LEASE_S
from tests.seeds.restored_backups import Saved, restore_all
from tests.simulated.contexts.test_contexts import at

LARGE = "x" * 1_000_000
COPIES = ("state.db.export-", "contexts.db.export-")


async def saved(client: Client) -> Saved:
    async with aclosing(stream_backup(client._calls, timeout_s=30.0)) as parts:
        return Saved(b"".join([part async for part in parts]), (), {}, Revision(1, 0))


async def fill(client: Client) -> None:
    """More than a connection holds back."""
    for number in range(4):
        await client.agent(f"large-{number}").append(ops.set("/text", LARGE))


def copies(cluster: SimCluster, node_id: str) -> list[str]:
    """Files that a backup has in a node's data folder while it is made."""
    return [
        path.name for path in Path(cluster.nodes[node_id].config.data_folder).iterdir() if path.name.startswith(COPIES)
    ]


@pytest.mark.slow
def test_edits_that_only_other_nodes_have_are_in_a_backup() -> None:
    async def take(cluster: SimCluster) -> Saved:
        editor, other = cluster.others(await cluster.wait_for_leader())
        async with at(cluster, editor) as context, cluster.connect(nodes=[other]) as client:
            context.map("m")["first"] = 1
            await context.flush()
            await cluster.sleep(3.0)
            cluster.network.cut(editor, other)
            cluster.network.cut(other, editor)
            context.map("m")["second"] = 2
            await context.flush()
            return await saved(client)

    async def look(cluster: SimCluster) -> None:
        async with at(cluster, "b") as context:
            assert context.to_json() == {"m": {"first": 1, "second": 2}}

    with SimCluster(nodes=3, seed=1, contexts=True) as cluster:
        backup = cluster.run(take)
    with SimCluster(nodes=3, seed=1, contexts=True) as cluster:
        restore_all(cluster, backup)
        cluster.run(look)


@pytest.mark.slow
def test_a_node_makes_one_backup_at_a_time_and_keeps_nothing_of_it() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(nodes=["a"], timeout_s=2.0) as client:
            await fill(client)
            async with aclosing(stream_backup(client._calls)) as parts:
                await anext(parts)
                assert len(copies(cluster, "a")) == 2
                with pytest.raises(Overloaded, match="already"):
                    await saved_within(client, 2.0)
            await cluster.sleep(1.0)
            assert copies(cluster, "a") == []
            assert len((await saved(client)).data) > 4 * len(LARGE)
            assert copies(cluster, "a") == []

    with SimCluster(nodes=1, seed=1, contexts=True) as cluster:
        cluster.run(scenario)


async def saved_within(client: Client, timeout_s: float) -> None:
    async with aclosing(stream_backup(client._calls, timeout_s=timeout_s)) as parts:
        await anext(parts)


@pytest.mark.slow
def test_a_reader_that_stands_loses_its_backup() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(nodes=["a"]) as client, cluster.connect(nodes=["a"]) as other:
            await fill(client)
            async with aclosing(stream_backup(client._calls)) as parts:
                await anext(parts)
                await cluster.sleep(BACKUP_STALL_S + 1.0)
                await saved(other)
                with pytest.raises(Unavailable, match="read no data"):
                    [part async for part in parts]

    with SimCluster(nodes=1, seed=1, contexts=True) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_a_node_without_room_or_majority_makes_no_backup() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(nodes=["a"]) as client:
            await fill(client)
            cluster.fill_disk("a", 2 * cluster.nodes["a"].config.disk_reserve_bytes)
            await saved(client)
            cluster.fill_disk("a", cluster.nodes["a"].config.disk_reserve_bytes + len(LARGE))
            await refused(cluster, Reason.DISK_FULL)
            cluster.heal_disk("a")
            cluster.partition(["a"], ["b", "c"])
            await cluster.sleep(READ_LEASE_S)
            await refused(cluster, Reason.NO_LEADER)
            assert copies(cluster, "a") == []

    with SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(scenario)


async def refused(cluster: SimCluster, reason: Reason) -> None:
    """By node a; the client knows no other."""
    async with cluster.connect(nodes=["a"]) as client:
        with pytest.raises(TallystickError) as raised:
            await saved_within(client, 8.0)
    assert raised.value.reason is reason


def test_a_backup_supersedes_one_from_before_a_restart_but_not_from_before_a_loss_of_contexts(tmp_path: Path) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async def backup() -> BackupInfo:
            async with cluster.connect() as client, aclosing(stream_backup(client._calls, timeout_s=30.0)) as parts:
                (tmp_path / "backup").write_bytes(b"".join([part async for part in parts]))
            return read_info(tmp_path / "backup")

        async with cluster.connect() as client, client.context("plan") as plan:
            plan.list("findings").append("one")
        good = await backup()
        await cluster.stop("a")
        await cluster.start("a")
        assert (await backup()).supersedes(good)
        await cluster.stop("a")
        assert cluster.lose_documents("a")
        (cluster.nodes["a"].config.data_folder / "contexts.created").unlink()
        await cluster.start("a")
        assert not (await backup()).supersedes(good)

    with SimCluster(nodes=1, seed=1, contexts=True) as cluster:
        cluster.run(scenario)
