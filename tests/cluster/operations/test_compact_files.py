"""`tallystick compact-files` on running clusters, stopped nodes and stores in folders."""

from __future__ import annotations

import json
import os
import sqlite3
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from tallystick import Client, connect, ops
from tallystick.testing.wait import eventually
from tests.cluster.harness.backup import tallystick
from tests.cluster.harness.cluster import Cluster
from tests.cluster.harness.load import progress, writing
from tests.cluster.harness.members import CHANGE_S, wait_version

REMOVED_BYTES = 4_000_000


async def leave_free_pages(client: Client) -> None:
    await client.agent("kept").append(ops.set("/n", 1))
    for _ in range(20):
        await client.agent("gone").record("large", os.urandom(REMOVED_BYTES // 40).hex())
    await client.agent("gone").delete()


@pytest.mark.long
async def test_all_nodes_shrink_while_clients_write(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, cluster.connect(timeout_s=CHANGE_S) as client:
        await leave_free_pages(client)
        await wait_version(cluster, 2)
        async with client.context("plan") as plan:
            plan.map("m")["before"] = 1
            await plan.flush()
        documents = tmp_path / "a" / "contexts" / "contexts.db"
        await cluster.wait_equal()
        words = ["compact-files", "--json", "--timeout=60", "-e", cluster.endpoint("a")]
        said = [json.loads(line) for line in (await tallystick(*words)).stdout.splitlines()]
        assert sorted(each["node_id"] for each in said) == ["a", "b", "c"]
        for each in said:
            assert each["before_bytes"] > REMOVED_BYTES > 4 * each["after_bytes"]
            assert (tmp_path / each["node_id"] / "state.db").stat().st_size < REMOVED_BYTES / 4

        inode = documents.stat().st_ino
        async with writing([client]) as (writer,):
            await progress([writer])
            await tallystick(*words)
            await progress([writer])
        assert documents.stat().st_ino != inode
        await cluster.wait_equal()
        log = {mutation.seq: mutation.cause async for mutation in client.agent(writer.agent).log()}
        assert all(log[seq] == f"write:{number}" for seq, number in writer.acknowledged.items())
        async with client.context("plan") as plan:
            assert plan.to_json()["m"] == {"before": 1}


@pytest.mark.long
async def test_no_node_stops_while_a_voter_is_down(tmp_path: Path) -> None:
    async with Cluster(tmp_path, contexts=False) as cluster, cluster.connect() as client:
        await wait_version(cluster, 2)
        cluster.kill("c")

        async def is_missed() -> bool:
            members = (await client.status(cluster.endpoint("a"), timeout_s=CHANGE_S)).members
            return [member.node_id for member in members if not member.connected] == ["c"]

        await eventually(is_missed, within_s=CHANGE_S, what="a misses c")

        async def is_refused(code: int, text: str, *nodes: str) -> bool:
            done = await tallystick("compact-files", *nodes, "--timeout=2", "-e", cluster.endpoint("a"), check=False)
            assert done.returncode != 0
            return done.returncode == code and text in done.stderr  # on a busy machine it may time out instead

        for case in ((3, "no answer from c"), (3, "not connected to c", "a"), (1, "no member x", "x")):
            await eventually(partial(is_refused, *case), within_s=CHANGE_S, what=case[1])

        running = await tallystick("compact-files", "--data-folder", tmp_path / "a", check=False)
        assert (running.returncode, "is in use" in running.stderr) == (3, True)
        await tallystick("compact-files", "--data-folder", tmp_path / "c")
        await cluster.start("c")
        await cluster.wait_equal()


@pytest.mark.long
async def test_a_node_that_cannot_compact_says_why_and_serves_again(tmp_path: Path) -> None:
    async with Cluster(tmp_path, node_ids=["a"], contexts=False) as cluster, cluster.connect() as client:
        await client.agent("kept").append(ops.set("/n", 1))
        await wait_version(cluster, 2)
        with closing(sqlite3.connect(tmp_path / "a" / "state.db")) as shell:
            shell.execute("SELECT count(*) FROM sqlite_schema").fetchall()
            refused = await tallystick("compact-files", "-e", cluster.endpoint("a"), check=False)
        assert (refused.returncode, "another program has" in refused.stderr) == (1, True), refused.stderr
        assert (tmp_path / "a" / "state.db-wal").exists(), "the node's lock did not protect its WAL from the shell"
        await client.agent("kept").append(ops.increment("/n"))
        assert (await tallystick("compact-files", "-e", cluster.endpoint("a"))).stdout.startswith("a: ")
        assert (await client.agent("kept").read()).state == {"n": 2}


@pytest.mark.long
async def test_a_store_in_a_folder_shrinks_once_no_program_uses_it(tmp_path: Path) -> None:
    store = tmp_path / "agents"
    async with connect(store, timeout_s=CHANGE_S) as client:
        await leave_free_pages(client)
        refused = await tallystick("compact-files", "-e", store, check=False)
        assert (refused.returncode, "programs use" in refused.stderr) == (3, True)

    async def is_compacted() -> bool:
        return (await tallystick("compact-files", "-e", store, check=False)).returncode == 0

    await eventually(is_compacted, within_s=CHANGE_S, what="compaction after the node has ended")
    assert (store / "data" / "state.db").stat().st_size < REMOVED_BYTES / 4
    async with connect(store, timeout_s=CHANGE_S) as client:
        assert (await client.agent("kept").read()).state == {"n": 1}
