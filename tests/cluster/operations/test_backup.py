"""Backups of real clusters under load, restored on other addresses."""

from __future__ import annotations

import asyncio
import json
import shlex
import shutil
import subprocess
import sys
import tarfile
import time
from pathlib import Path

import pytest

from tallystick import Client, ops
from tallystick.retention import RetentionPolicy
from tests.cluster.harness.backup import back_up, restore_words, restored, tallystick
from tests.cluster.harness.cluster import Cluster
from tests.cluster.harness.load import Writer, progress, writing
from tests.cluster.harness.members import CHANGE_S, add, caught_up, promote
from tests.wait import until

RELEASED = Path(__file__).parents[2] / "released"
SCHEMA = {"type": "object", "properties": {"total": {"type": "integer"}}}
PAYLOAD = bytes(range(256)) * 1000


async def fill(client: Client) -> None:
    """Something of each kind."""
    await client.schemas.register("state of order", SCHEMA)
    await client.agent("order-1").append(ops.set("/total", 3))
    ref = await client.payloads.put(PAYLOAD)
    await client.agent("order-1").append(ops.set("/scan", ref))
    await client.retention.set(RetentionPolicy(max_mutations=1000))
    owned = client.agent("owned")
    async with owned.lease():
        await owned.append(ops.set("/mine", value=True))
    async with client.context("plan") as context:
        context.map("tasks")["first"] = "open"
        await context.flush()


async def check_filled(client: Client) -> None:
    """All of it is there, and can be used further."""
    state = (await client.agent("order-1").read()).state
    assert isinstance(state, dict)
    assert state["total"] == 3
    assert await client.payloads.get(state["scan"]) == PAYLOAD
    assert (await client.retention.get()).policy.max_mutations == 1000
    assert [schema.version async for schema in client.schemas.list()] == [1]
    assert (await client.agent("owned").describe_lease()).epoch == 1
    async with client.context("plan") as context:
        assert context.to_json()["tasks"]["first"] == "open"
        context.map("tasks")["second"] = "open"
        await context.flush()


async def check_written(client: Client, writers: list[Writer], acknowledged: list[dict[int, int]]) -> None:
    """What was acknowledged before the backup began is there, under its seq."""
    for writer, before in zip(writers, acknowledged, strict=True):
        log = {mutation.seq: mutation.cause async for mutation in client.agent(writer.agent).log()}
        assert before
        assert {seq: log.get(seq) for seq in before} == {seq: f"write:{number}" for seq, number in before.items()}
        assert list(log) == list(range(1, len(log) + 1))


@pytest.mark.long
async def test_a_changed_cluster_is_backed_up_under_load_and_restored_on_other_addresses(tmp_path: Path) -> None:
    backup = tmp_path / "backup.tar"
    async with Cluster(tmp_path / "old") as cluster, cluster.connect(timeout_s=CHANGE_S) as client:
        await add(cluster, client, "d")
        await caught_up(client, "d")
        await promote(client, "d")
        await client.members.remove("a", timeout_s=CHANGE_S)
        cluster.kill("a")
        await fill(client)
        async with writing([client, client]) as writers, client.context("busy") as context:
            await progress(writers)
            context.map("m")["before"] = 1
            await context.flush()
            acknowledged = [dict(writer.acknowledged) for writer in writers]
            said = await back_up(cluster, backup, "d")
            await progress(writers)
        assert (said["node_id"], said["members"]) == ("d", ["b", "c", "d"])

    async with await restored(tmp_path / "three", backup) as three, three.connect() as client:
        await three.wait_equal()
        assert [member.node_id for member in await client.members.list()] == ["a", "b", "c"]
        await check_filled(client)
        await check_written(client, writers, acknowledged)
        async with client.context("busy") as context:
            assert context.to_json()["m"] == {"before": 1}
        verified = await tallystick("verify", "cluster", "-n", three.namespace, "-e", ",".join(three.endpoints))
        assert "0 logs damaged" in verified.stdout
        again = tmp_path / "again.tar"
        await back_up(three, again)

    async with await restored(tmp_path / "one", again, "x", cluster_id="alone") as one, one.connect() as client:
        await check_written(client, writers, acknowledged)
        await client.agent("order-1").append(ops.increment("/total"))
        async with client.context("plan") as context:
            assert context.to_json()["tasks"] == {"first": "open", "second": "open"}


@pytest.mark.long
async def test_backups_on_a_schedule_replace_old_ones_and_the_newest_is_restored(tmp_path: Path) -> None:
    backups = tmp_path / "backups"
    words = ["backup", backups, "--remove-older-than", "1d", "--json"]
    async with Cluster(tmp_path / "old", node_ids=["a"], cluster_id="prod") as cluster, cluster.connect() as client:
        refused = await tallystick(*words, "-e", cluster.endpoint("a"), check=False)
        assert (refused.returncode, backups.exists()) == (1, False)
        backups.mkdir()
        for left in ("other-20200131T120000Z.tar", "backup.partial", "notes.txt"):
            (backups / left).write_text("left from before")
        await tallystick("backup", backups / "prod-20200131T120000Z.tar", "-e", cluster.endpoint("a"))
        await client.agent("x").append(ops.set("/n", 1))
        first = json.loads((await tallystick(*words, "-e", cluster.endpoint("a"))).stdout)
        assert first["removed"] == [str(backups / "prod-20200131T120000Z.tar")]
        await asyncio.to_thread(time.sleep, 1.1)  # names have seconds
        await client.agent("x").append(ops.set("/n", 2))
        second = json.loads((await tallystick(*words, "-e", cluster.endpoint("a"))).stdout)
        assert second["removed"] == []
    (backups / "other-20200131T120000Z.tar").unlink()
    names = {path.name for path in backups.iterdir()}
    assert names == {"notes.txt", Path(first["file"]).name, Path(second["file"]).name}
    async with await restored(tmp_path / "new", backups, "a") as new, new.connect() as client:
        assert (await client.agent("x").read()).state == {"n": 2}


@pytest.mark.parametrize("new_id", ["prod", "recreated"])
async def test_a_node_that_came_back_empty_replaces_no_backup_even_after_more_writes(
    tmp_path: Path, new_id: str
) -> None:
    good = tmp_path / "backups" / f"{new_id}-20200131T120000Z.tar"
    good.parent.mkdir()
    for folder, cluster_id, writes in (("lost", "prod", 1), ("empty", new_id, 5)):
        async with (
            Cluster(tmp_path / folder, node_ids=["a"], cluster_id=cluster_id, contexts=False) as cluster,
            cluster.connect() as client,
        ):
            for number in range(writes):
                await client.agent(folder).append(ops.set("/n", number))
            at = ("-e", cluster.endpoint("a"))
            if folder == "lost":
                await tallystick("backup", good, *at)
                content = good.read_bytes()
                continue
            for words in ((good.parent, "--remove-older-than=1d"), (good, "--overwrite")):
                refused = await tallystick("backup", *words, *at, check=False)
                assert (refused.returncode, good.read_bytes()) == (1, content)
    assert len(list(good.parent.iterdir())) == 2


@pytest.mark.long
async def test_the_commands_that_restore_prints_name_the_file_of_settings(tmp_path: Path) -> None:
    async with Cluster(tmp_path, node_ids=["a"], contexts=False) as cluster, cluster.connect() as client:
        await client.agent("x").append(ops.set("/n", 1))
    file = tmp_path / "node.toml"

    def configure(node_id: str, port: int) -> None:
        file.write_text(f"""
            node_id = "{node_id}"
            cluster_id = "new"
            data_folder = "{tmp_path}/new-{node_id}"
            peer_address = "127.0.0.1:{port + 1}"
            client_address = "127.0.0.1:{port}"
            members = ["a=127.0.0.1:7421,127.0.0.1:7420", "b=127.0.0.1:7431,127.0.0.1:7430"]
        """)

    configure("a", 7420)
    said = (await tallystick("restore", tmp_path / "a", "--config", file)).stdout
    restore, serve = (shlex.split(line)[1:] for line in said.splitlines() if line.startswith("  tallystick "))
    assert serve == ["serve", "--config", str(file)]
    configure("b", 7430)
    assert "Restored node b of cluster new" in (await tallystick(*restore)).stdout


@pytest.mark.long
async def test_one_of_three_nodes_is_left_and_makes_a_new_cluster(tmp_path: Path) -> None:
    async with Cluster(tmp_path / "old") as cluster, cluster.connect() as client:
        async with client.context("plan") as context:
            context.map("tasks")["first"] = "open"
            await context.flush()

        async def all_have_the_edit() -> bool:  # `flush` waits for a majority, and any one node may be left
            return (await client.verify_contexts()).equal

        await until(all_have_the_edit)
        async with writing([client]) as writers:
            await progress(writers)
            leader = await cluster.wait_for_leader()
            cluster.kill(leader, cluster.others(leader)[0])  # the last one has applied less than its journal has
        left = cluster.others(leader)[1]
        refused = await tallystick("backup", tmp_path / "no.tar", "-e", cluster.endpoint(left), check=False)
        assert refused.returncode == 3
        assert "tallystick restore" in refused.stderr
        assert await asyncio.to_thread(lambda: list(tmp_path.glob("no.tar*"))) == []
        running = Cluster(tmp_path / "new", cluster_id="restored")
        refused = await tallystick(*restore_words(tmp_path / "old" / left, running, "a"), check=False)
        assert refused.returncode == 3
        assert "stop it" in refused.stderr
    source = tmp_path / "old" / left
    before = {path: path.read_bytes() for path in source.rglob("*") if path.is_file()}
    async with await restored(tmp_path / "new", source) as new, new.connect() as client:
        acknowledged = dict(writers[0].acknowledged)
        await check_written(client, writers, [acknowledged])
        async with client.context("plan") as context:
            assert context.to_json()["tasks"] == {"first": "open"}
    assert before == {path: path.read_bytes() for path in source.rglob("*") if path.is_file()}


async def test_folders_of_the_released_version_are_restored(tmp_path: Path) -> None:
    with tarfile.open(RELEASED / "data.tar.gz") as archive:
        archive.extractall(tmp_path)  # noqa: S202 - the filter is set above
    expected = json.loads((RELEASED / "expected.json").read_text())
    for folder, namespace in (("backup", "early.1:a_b@c-d"), ("c", "work")):  # c was killed, its journal is ahead
        heads = {
            info["branch"]["agent"]: info["branch"]["hash"]
            for name, info in expected["backup" if folder == "backup" else namespace].items()
            if name.startswith("agent ") and name.endswith("branch main")
        }
        assert heads
        node = await restored(tmp_path / f"from-{folder}", tmp_path / folder, "a", cluster_id=f"from-{folder}")
        async with node as cluster, cluster.connect(namespace) as client:
            assert {info.name: info.hash.hex() async for info in client.agents()} == heads
            await client.agent("x").append(ops.set("/restored", value=True))


def kill_once_there(words: list[str], path: Path) -> None:
    """Runs a command, and kills it as soon as it has made a file."""
    with subprocess.Popen([sys.executable, "-m", "tallystick_node.cli", *words], stdout=subprocess.DEVNULL) as process:
        while not path.exists() and process.poll() is None:
            time.sleep(0.0005)
        process.kill()


@pytest.mark.long
async def test_a_killed_restore_is_run_again(tmp_path: Path) -> None:
    async with Cluster(tmp_path / "old", node_ids=["a"]) as cluster, cluster.connect() as client:
        await fill(client)
        await back_up(cluster, tmp_path / "backup.tar")
    new = Cluster(tmp_path / "new", node_ids=["a"], cluster_id="restored")
    words = [str(word) for word in restore_words(tmp_path / "backup.tar", new, "a")]
    making = tmp_path / "new" / "a" / "restoring"
    await asyncio.to_thread(kill_once_there, words, making)
    if not (tmp_path / "new" / "a" / "identity.json").exists():
        refused = await asyncio.to_thread(subprocess.run, new.nodes["a"].plan.command(), capture_output=True, text=True)
        assert refused.returncode == 1
        await tallystick(*words)
    async with new, new.connect() as client:
        await check_filled(client)
    refused = await tallystick(*words, check=False)
    assert refused.returncode == 1
    assert "is not empty" in refused.stderr
    shutil.rmtree(tmp_path / "new")
