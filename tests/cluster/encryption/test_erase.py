"""`tallystick agent erase` on real clusters and stores in folders."""

from __future__ import annotations

import asyncio
import json

import pytest

from tallystick import NotFound, connect, emit, ops, workflow
from tallystick.secrets import FolderKeys
from tests.cluster.harness.cluster import Cluster
from tests.cluster.harness.encryption import run
from tests.cluster.harness.erase import KINDS, plant
from tests.cluster.harness.load import progress, writing
from tests.cluster.harness.members import CHANGE_S, wait_version
from tests.cluster.harness.planted import files_with, new_secret


async def erase(*words):
    return await asyncio.to_thread(run, "agent", "erase", *words)


async def check_writes(cluster, writer):
    await cluster.wait_equal()
    async with cluster.connect(timeout_s=CHANGE_S) as client:
        log = {mutation.seq: mutation.cause async for mutation in client.agent(writer.agent).log()}
    assert writer.acknowledged and all(log[seq] == f"write:{number}" for seq, number in writer.acknowledged.items())


@pytest.mark.long
async def test_no_file_has_an_agent_that_was_erased_under_load(tmp_path):
    secret = new_secret()
    async with Cluster(tmp_path) as cluster, cluster.connect(timeout_s=CHANGE_S) as client:
        words = ["person", "-e", cluster.endpoint("a"), "--namespace=demo", "--timeout=60"]
        async with writing([client]) as (writer,):
            await plant(client, "person", secret)
            await wait_version(cluster, 4)
            assert [kind for kind in KINDS if not files_with(f"{secret}:{kind}", tmp_path)] == []
            unconfirmed = await erase(*words)
            assert (unconfirmed.returncode, "--yes" in unconfirmed.stderr) == (2, True)
            done = await erase(*words, "--yes", "--json")
            assert done.returncode == 0, done.stderr
            assert files_with(secret, tmp_path) == []
            await progress([writer])
        said = json.loads(done.stdout)
        assert (said["is_complete"], said["finished"], said["unreferenced_payloads"]) == (True, ["a", "b", "c"], 0)
        await check_writes(cluster, writer)

        cluster.kill("c")
        partly = await erase(*words, "--yes", "--wait=1s")
        assert (partly.returncode, "not finished on c: it does not answer" in partly.stdout) == (3, True)


@pytest.mark.long
async def test_an_encrypted_cluster_rewrites_its_files_under_load(tmp_path, keys):
    def files():
        """The salts of the databases, from which their keys come, and the segments."""
        salts = {(tmp_path / node_id / "state.db").read_bytes()[:16] for node_id in "abc"}
        return salts | set(tmp_path.glob("*/journal/journal-*"))

    async with keys.cluster(tmp_path) as cluster, cluster.connect(timeout_s=CHANGE_S) as client:
        async with writing([client]) as (writer,):
            await plant(client, "person", new_secret())
            await wait_version(cluster, 4)
            before = files()
            assert (await client.agent("person").erase()).is_complete
            assert len(before) == 6 and not before & files()
            await progress([writer])
        assert not any(each.startswith(b"SQLite") for each in files() if isinstance(each, bytes))
        cluster.kill("a", "b", "c")
        await cluster.start("a", "b", "c")
        await check_writes(cluster, writer)


@pytest.mark.long
async def test_a_store_in_a_folder_and_its_leftovers(tmp_path):
    secret, store = new_secret(), tmp_path / "store"
    async with connect(store, namespace="demo") as client:
        await plant(client, "person", secret)
        await client.agent("other").append(ops.set("/n", 1))
        assert (await client.agent("person").erase()).is_complete
        assert files_with(secret, store) == []
        with pytest.raises(NotFound):
            await client.agent("person").read()

        damaged = next(store.rglob("state.db")).with_name("state.db.damaged")
        damaged.write_text("older data")
        again = await erase("person", "-e", store, "--namespace=demo", "--yes")
        assert (again.returncode, f"damaged database {damaged}" in again.stdout) == (1, True), again
        assert (await client.agent("other").read()).state == {"n": 1}


@workflow
async def shouting(agent, sealed):
    async def shout():
        secrets = agent.client.secrets
        loud = await secrets.seal((await secrets.unseal(sealed)).upper(), subject="ann")
        await emit(loud)
        return loud

    return [await agent.step("shout", shout), await agent.receive()]


async def test_the_erasure_of_a_subject_makes_its_values_in_runs_unreadable(tmp_path):
    secret, store = new_secret(), tmp_path / "store"
    async with connect(store, secrets=[FolderKeys(tmp_path / "keys")]) as client, client.worker(shouting):
        agent, sealed = client.agent("a"), await client.secrets.seal(secret, subject="ann")
        await agent.send(sealed)
        run = await agent.start(shouting, sealed)
        stored = [*await run.result(), *[event.value async for event in run.output() if event.kind == "value"]]
        assert await client.secrets.unseal(stored) == [secret.upper(), secret, secret.upper()]
        await client.secrets.erase_subject("ann")
        assert await client.secrets.unseal(await run.result(), mark_erased=True) == [{"$erased": True}] * 2
        assert files_with(secret, store) == files_with(secret.upper(), store) == []
