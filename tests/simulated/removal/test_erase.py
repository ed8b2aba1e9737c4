"""Erasing an agent in simulated clusters, whose SQLite doesn't overwrite deleted rows."""

from __future__ import annotations

import asyncio
import os
from contextlib import aclosing

import pytest

from tallystick import Reason, RetentionPolicy, ops
from tallystick._cluster.backup import stream_backup
from tallystick.testing import SimCluster
from tallystick.v1.payload_pb2 import PutChunksRequest
from tallystick_node.config.values import ArchiveSetting
from tallystick_node.core import limits
from tallystick_node.sim.disk import SimDisk
from tallystick_node.storage.state import sql_schema
from tallystick_node.storage.state.database import Database
from tests.cluster.harness.erase import plant
from tests.cluster.harness.planted import contains, files_with
from tests.seeds.restored_backups import restore_all
from tests.simulated.harness.removal import database_path, events, kinds, refused, seqs, verify_all
from tests.simulated.nodes.test_backups import fill, saved

SECRET = "planted-5be1c07a9d3f"


@pytest.fixture(autouse=True)
def without_secure_delete(monkeypatch):
    """Some builds of SQLite have it by default."""
    monkeypatch.setattr(sql_schema, "_PRAGMAS", (*sql_schema._PRAGMAS, "PRAGMA secure_delete = OFF"))


def play(scenario, *, nodes=3, seed=1, **settings):
    async def whole(cluster):
        async with cluster.connect(timeout_s=30.0) as client:
            await scenario(cluster, client)
        await verify_all(cluster)

    with SimCluster(nodes=nodes, seed=seed, retention_every_s=1e6, **settings) as cluster:
        cluster.run(whole)


def nodes_with(cluster, secret=SECRET):
    found = []
    for node_id, node in cluster.nodes.items():
        folder, disk = node.config.data_folder, SimDisk(node.machine.files)
        segments = [disk.read(folder / "journal" / name) for name in disk.list_names(folder / "journal")]
        if files_with(secret, folder) or any(contains(data, secret) for data in segments):
            found.append(node_id)
    return found


async def payload_ids(client):
    return {info.id async for info in client.payloads.list()}


@pytest.mark.slow
def test_a_deleted_agent_is_erased_by_two_callers_at_once():
    async def scenario(cluster, client):
        await plant(client, "a", SECRET)
        await client.agent("a").delete(idempotency_key=f"{SECRET}:deletion")
        await cluster.sleep(10)
        assert nodes_with(cluster) == ["a", "b", "c"] and "Mutation" in kinds(await events(client))
        async with cluster.connect() as other:
            both = await asyncio.gather(client.agent("a").erase(), other.agent("a").erase())
        assert [done.is_complete for done in both] == [True, True]
        assert (nodes_with(cluster), await payload_ids(client)) == ([], set())
        async with cluster.connect() as watcher:
            watched = await events(watcher)
        assert "Deleted" in kinds(watched) and not {"Mutation", "Checkpoint"} & set(kinds(watched))

    play(scenario)


@pytest.mark.slow
def test_a_node_that_was_down_finishes_with_a_snapshot():
    async def scenario(cluster, client):
        await plant(client, "a", SECRET)
        await cluster.wait_equal()
        await cluster.kill("c")
        done = await client.agent("a").erase(wait_s=15)
        assert (done.is_complete, done.finished, list(done.unfinished)) == (False, ("a", "b"), ["c"])
        assert nodes_with(cluster) == ["c"]
        await cluster.start("c")
        await cluster.sleep(15)
        assert nodes_with(cluster) == []

    play(scenario)


@pytest.mark.slow
def test_a_copy_from_a_node_that_has_not_finished_is_rewritten(monkeypatch):
    async def scenario(cluster, client):
        await plant(client, "a", SECRET)
        rewrite = Database.rewrite

        def only_on_c(database, target):
            if database.path != database_path(cluster, "c"):
                raise OSError("the disk refuses it")
            rewrite(database, target)

        monkeypatch.setattr(Database, "rewrite", only_on_c)
        done = await client.agent("a").erase(wait_s=7)
        assert done.unfinished == dict.fromkeys("ab", "the disk refuses it")
        await cluster.stop("c")
        database_path(cluster, "c").write_bytes(b"no database" * 1000)
        cluster.nodes["c"].machine.is_state_rotten = True
        await cluster.start("c")
        await cluster.wait_equal()
        await cluster.sleep(3)
        assert nodes_with(cluster) == ["a", "b"]
        monkeypatch.setattr(Database, "rewrite", rewrite)
        await cluster.sleep(8)
        assert nodes_with(cluster) == []

    play(scenario)


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize(("seed", "after_s"), list(enumerate((0.001, 0.006, 0.012, 0.02, 0.1))))
def test_power_cuts_during_an_erasure_lose_no_write(seed, after_s):
    async def scenario(cluster, client):
        await client.agent("a").record("note", SECRET)
        written = []

        async def write():
            while not erasing.done():
                written.append((await client.agent("other").append(ops.increment("/n"))).seq)
                await cluster.sleep(0.001 if len(written) < 40 else 0.3)

        leader = await cluster.wait_for_leader()
        erasing = asyncio.ensure_future(client.agent("a").erase())
        writing = asyncio.ensure_future(write())
        await cluster.sleep(after_s)
        cut = cluster.node_ids if seed % 2 else [leader]
        await cluster.power_cut(*cut)
        await cluster.sleep(2)
        await cluster.start(*cut)
        assert (await erasing).is_complete and nodes_with(cluster) == []
        await writing
        assert await seqs(client.agent("other")) == written

    play(scenario, seed=seed)


@pytest.mark.slow
def test_payloads_of_others_stay(monkeypatch):
    monkeypatch.setattr(limits, "COLLECTED_AT_ONCE", 2)

    async def scenario(cluster, client):
        put, start = client.payloads.put, os.urandom(600_000)
        shared, again, own = await put(b"shared"), await put(b"stored again"), await put(start + SECRET.encode())
        longer, fresh, old = await put(start + b"other"), await put(b"fresh"), await put(f"{SECRET} old".encode())
        many = [await put(f"{SECRET} {number}".encode()) for number in range(5)]
        await client.agent("a").record("file", old)
        await client.agent("a").compact()
        await client.agent("a").append(ops.set("/files", [shared, again, own, *many]))
        await client.agent("b").append(ops.set("/files", [shared, longer]))
        await client.team().checkpoint("both", agents=["a", "b"])
        await cluster.sleep(1)
        await put(b"stored again")
        await cluster.sleep(1)
        for _ in range(2):
            done = await client.agent("a").erase()
            assert (done.is_complete, done.unreferenced_payloads, done.team_checkpoints) == (True, 2, ("both",))
            assert await payload_ids(client) == {each.id for each in (shared, again, longer, fresh)}
        assert (nodes_with(cluster), await client.payloads.get(longer)) == ([], start + b"other")

    play(scenario, nodes=1)


def test_a_chunk_of_an_upload_stays_but_not_a_payload_of_a_deleted_copy():
    async def scenario(cluster, client):
        refs = [await client.payloads.put(content) for content in (SECRET.encode(), b"in an upload")]
        await client.agent("a").append(ops.set("/files", refs))
        await cluster.sleep(1)
        await (await client.agent("a").copy_to("copy")).delete()
        request = PutChunksRequest(namespace=client.namespace, chunks=[b"in an upload"])
        await client._calls.write(lambda node: node.payloads.PutChunks, request, key="", timeout_s=None)
        await cluster.sleep(1)
        assert (await client.agent("a").erase()).is_complete
        assert (await payload_ids(client), nodes_with(cluster)) == (set(), [])
        assert nodes_with(cluster, "in an upload") == ["a"]

    play(scenario, nodes=1)


@pytest.mark.slow
def test_a_node_has_not_finished_while_it_sends_an_older_backup():
    async def scenario(cluster, client):
        await fill(client)
        await client.agent("a").record("note", SECRET)
        async with aclosing(stream_backup(client._calls)) as parts:
            await anext(parts)
            done = await client.agent("a").erase(wait_s=10)
            assert "backup" in done.unfinished["a"]
            assert [part async for part in parts]
        await cluster.sleep(1)
        assert nodes_with(cluster) == []

    play(scenario, nodes=1, contexts=True)


@pytest.mark.slow
def test_a_restored_cluster_erases_again():
    async def take(cluster):
        async with cluster.connect() as client:
            for name in ("first", "second"):
                await client.agent(name).record("note", f"{SECRET}:{name}")
            await client.agent("first").erase()
            return await saved(client)

    async def erase_again(cluster):
        async with cluster.connect(timeout_s=30.0) as client:
            assert (nodes_with(cluster, f"{SECRET}:first"), nodes_with(cluster)) == ([], ["a", "b", "c"])
            assert (await client.agent("second").erase()).is_complete and nodes_with(cluster) == []

    with SimCluster(nodes=1, seed=1, contexts=True) as cluster:
        backup = cluster.run(take)
    with SimCluster(nodes=3, seed=2, contexts=True) as cluster:
        restore_all(cluster, backup)
        cluster.run(erase_again)


@pytest.mark.slow
def test_archives_of_the_agent_are_listed(tmp_path):
    async def scenario(_, client):
        await client.retention.set(RetentionPolicy(archive="cold"))
        for name in ("a", "ab"):
            await client.agent(name).record("note", SECRET)
            await client.agent(name).compact()
        done = await client.agent("a").erase()
        assert not done.is_complete and not done.unfinished
        assert [(each.kind, each.location) for each in done.leftovers] == [
            ("archive", f"{tmp_path}/{client.namespace}/a/"),
            ("unchecked_archive", f"{tmp_path}/unmounted/{client.namespace}/a/"),
        ]

    play(scenario, nodes=1, archives=(ArchiveSetting("cold", tmp_path), ArchiveSetting("far", tmp_path / "unmounted")))


def test_refusals_change_nothing():
    async def scenario(cluster, client):
        agent = client.agent("a")
        await agent.record("note", SECRET)
        with refused(Reason.AGENT_NOT_FOUND):
            await client.agent("typo").erase()
        with refused(Reason.INVALID_REQUEST, field="branch"):
            await (await agent.fork("side")).erase()
        with refused(Reason.INVALID_REQUEST, field="wait_s"):
            await agent.erase(wait_s=float("nan"))
        async with cluster.connect() as other, other.agent("a").lease():
            with refused(Reason.STALE_OWNER):
                await agent.erase()
        assert await seqs(agent) == [1]

    play(scenario, nodes=1)
