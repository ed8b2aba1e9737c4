"""Encryption on running nodes: switching it on under load, exit codes, and when the master key is read."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from tallystick import ops
from tallystick._common.encryption.keys import new_key_text
from tallystick.testing import LocalCluster
from tallystick.testing.ports import FreeAddresses
from tallystick.testing.wait import eventually
from tests.cluster.harness.backup import tallystick
from tests.cluster.harness.encryption import metrics, serve_metrics, set_keys
from tests.cluster.harness.load import progress, writing
from tests.cluster.harness.members import CHANGE_S
from tests.cluster.harness.planted import contents, files_with, new_secret
from tests.cluster.harness.snapshots import says, says_again


@pytest.mark.long
async def test_a_cluster_is_encrypted_node_by_node_while_clients_write(tmp_path, keys):
    secret, cluster = new_secret(), keys.cluster(tmp_path, plain="abc", contexts=False)
    with closing(FreeAddresses()) as addresses:
        ports = serve_metrics(cluster, addresses)
        async with cluster, cluster.connect(timeout_s=CHANGE_S) as client:
            await client.agent("x").append(ops.set("/secret", secret))
            await cluster.wait_equal(within_s=CHANGE_S)
            async with writing([client, client]) as writers:
                for node_id in "abc":
                    assert files_with(secret, tmp_path / node_id)
                    set_keys(cluster, node_id, keys.flags)
                    assert await cluster.stop(node_id) == 0
                    await cluster.start(node_id)
                    await progress(writers, within_s=CHANGE_S)
                    if node_id == "b":
                        said = await tallystick("status", "-e", ",".join(cluster.endpoints), *keys.tls_flags)
                        assert "a, b: encrypted\nc: not encrypted" in said.stdout
                        assert 'tallystick_encryption{state="on"} 1' in await metrics(keys, ports["b"])
                        assert 'tallystick_encryption{state="off"} 1' in await metrics(keys, ports["c"])
            assert not any(writer.undecided or writer.unavailable for writer in writers)
            await cluster.wait_equal(within_s=CHANGE_S)
            for writer in writers:
                await writer.check(client)
            assert [status.encryption for status in await cluster.statuses()] == ["on"] * 3
            assert files_with(secret, tmp_path) == files_with(b"write:1", tmp_path) == []


async def test_a_node_with_a_mistake_in_its_keys_exits_and_changes_nothing(tmp_path, keys):
    other, secret = new_key_text(), new_secret()
    (tmp_path / "other.key").write_text(other)
    os.mkfifo(tmp_path / "silent")
    recovery = keys.flags[1]
    async with keys.cluster(tmp_path, node_ids=["a"], contexts=False) as cluster, cluster.connect() as client:
        await client.agent("x").append(ops.set("/secret", secret))
        cluster.kill("a")
        node, before = cluster.nodes["a"], contents(tmp_path / "a")
        for flags, code, message in (
            ((), 2, "is encrypted, but no key is given"),
            ((f"--encryption-key=file:{tmp_path}/other.key", recovery), 1, "is encrypted with another key"),
            ((f"--encryption-key=file:{tmp_path}/missing.key", recovery), 3, "cannot read the key"),
            ((f"--encryption-key=raw:{other}", recovery), 2, "encryption_key: must say where"),
            ((f"--encryption-key=env:{other}", recovery), 3, "is not set"),
            ((keys.flags[0], f"--recovery-key={keys.private}"), 2, "keep it offline"),
        ):
            set_keys(cluster, "a", flags)
            node.start()
            assert await node.wait_exit(CHANGE_S) == code
            assert message in node.log_text().splitlines()[-1]

        set_keys(cluster, "a", (f"--encryption-key=file:{tmp_path}/silent", recovery))
        node.start()
        async with asyncio.timeout(CHANGE_S):
            silent = await eventually(lambda: _open_if_read(tmp_path / "silent"), within_s=CHANGE_S, what="a reader")
        with silent:  # the node waits for its key
            assert await node.stop() == 0
        assert contents(tmp_path / "a") == before
        assert files_with(other.rstrip("="), node.plan.log_file) == []
        assert "Traceback" not in node.log_text()


async def _open_if_read(pipe):
    try:
        return os.fdopen(os.open(pipe, os.O_WRONLY | os.O_NONBLOCK), "wb")
    except OSError:
        return None


@pytest.mark.long
async def test_a_node_opens_its_folder_again_without_the_master_key(tmp_path, keys):
    secret, key_file = new_secret(), Path(shutil.copy(keys.folder / "master.key", tmp_path))
    cluster = keys.cluster(tmp_path, contexts=False)
    for node_id in "abc":
        set_keys(cluster, node_id, (f"--encryption-key=file:{key_file}", keys.flags[1]))
    async with cluster, cluster.connect(timeout_s=CHANGE_S) as client:
        await client.agent("x").append(ops.set("/secret", secret))
        await cluster.wait_equal(within_s=CHANGE_S)
        await asyncio.to_thread(key_file.unlink)
        connection = ("-e", ",".join(cluster.endpoints), "--timeout=60", *keys.tls_flags)
        compacted = await tallystick("compact-files", "--json", *connection)
        assert all(json.loads(line)["after_bytes"] for line in compacted.stdout.splitlines())

        node = cluster.nodes[cluster.others(await cluster.wait_for_leader())[0]]
        await client.members.replace(node.node_id, timeout_s=CHANGE_S)
        kept = Path((await says_again(node, "data_folder_kept"))["path"])
        await cluster.wait_equal(within_s=CHANGE_S)
        assert [status.encryption for status in await cluster.statuses()] == ["on"] * 3
        assert (kept / "keyring.json").read_text() != (kept.parent / "keyring.json").read_text()
        assert files_with(secret, tmp_path) == says(node, "plain_data_left") == []


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
async def test_a_key_from_the_environment_does_not_reach_the_document_worker():
    async with LocalCluster(nodes=1, encrypted=True) as cluster, cluster.connect() as client:
        node, key = cluster.nodes["a"], (cluster.folder / "keys" / "master.key").read_text().strip()
        set_keys(
            cluster, "a", ["--encryption-key=env:TALLYSTICK_K", f"--recovery-key={cluster.folder}/keys/recovery.pub"]
        )
        node.plan = replace(node.plan, environment={**node.plan.environment, "TALLYSTICK_K": key, "SEEN": "1"})
        await cluster.restart("a")
        async with client.context("plan") as plan:
            plan.map("m")["n"] = 1
            await plan.flush()
        assert (await cluster.status("a")).encryption == "on"
        (environment,) = _environments_of_children(node.pid)
        assert "SEEN=1" in environment
        assert key not in environment
        assert says(node, "unknown_variables") == []


def _environments_of_children(pid):
    children = [child for file in Path(f"/proc/{pid}/task").glob("*/children") for child in file.read_text().split()]
    return [Path(f"/proc/{child}/environ").read_text() for child in children]
