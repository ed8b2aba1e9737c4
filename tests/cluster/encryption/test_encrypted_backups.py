"""Backups, archives and exports of a real node, before and after it was encrypted."""

from __future__ import annotations

import asyncio
import gzip
import json
import shutil

import boto3
import grpc
import pytest
from click.testing import CliRunner
from moto.server import ThreadedMotoServer

from tallystick import RetentionPolicy, ops
from tallystick.v1 import backup_pb2
from tallystick_node.cli import main
from tallystick_node.storage.encryption.encrypted_file import MAGIC
from tests.cluster.agents.test_retention import CREDENTIALS
from tests.cluster.harness.backup import restore_words
from tests.cluster.harness.encryption import set_keys
from tests.cluster.harness.planted import contains, files_with, new_secret

BUCKET = "encrypted-backups"


async def cli(*words, code=0):
    result = await asyncio.to_thread(CliRunner().invoke, main, list(map(str, words)), catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result


@pytest.fixture
def s3(monkeypatch):
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    server.start()
    client = boto3.client(
        "s3", endpoint_url=f"http://127.0.0.1:{server.get_host_and_port()[1]}", region_name="us-east-1"
    )
    client.create_bucket(Bucket=BUCKET)
    yield client
    client.close()
    server.stop()


def url(s3, prefix):
    return f"s3://{BUCKET}/{prefix}?endpoint={s3.meta.endpoint_url}&region=us-east-1"


def fetch(s3, folder):
    for each in s3.list_objects_v2(Bucket=BUCKET)["Contents"]:
        (folder / each["Key"]).parent.mkdir(parents=True, exist_ok=True)
        (folder / each["Key"]).write_bytes(s3.get_object(Bucket=BUCKET, Key=each["Key"])["Body"].read())


async def write_and_archive(cluster, archive, secret, *payloads):
    async with cluster.connect() as client:
        refs = [await client.payloads.put(payload) for payload in payloads]
        await client.agent("planner").append(ops.set("/note", secret), ops.set("/files", refs))
        await client.agent("planner").append(ops.increment("/n"))
        await client.retention.set(RetentionPolicy(max_mutations=1, archive=archive))
        assert not [done async for done in client.retention.run() if done.failure]
        async with client.context("plan") as context:
            context.map("tasks")["first"] = secret
            await context.flush()


@pytest.mark.long
async def test_nothing_that_leaves_an_encrypted_node_is_plain(tmp_path, keys, s3):
    before, secret, out, cold = new_secret(), new_secret(), tmp_path / "out", tmp_path / "cold"
    for folder in (out, cold):
        folder.mkdir()
    shared = MAGIC + before.encode()  # a plain payload that begins like an encrypted file
    flags = ("--archive", f"cold={cold}", "--archive", f"far={url(s3, 'far')}")
    options = {"node_ids": ("a",), "plain": ["a"], "flags": flags, "environment": CREDENTIALS}
    master, recovery = f"--encryption-key={keys.setting}", f"--recovery-key={keys.private}"
    async with keys.cluster(tmp_path / "old", **options) as cluster:
        at = ("-e", cluster.endpoint("a"), "--namespace=demo", *keys.tls_flags)
        await write_and_archive(cluster, "cold", before, shared)
        await cli("verify", "export", *cold.rglob("*.gz"), "--payloads", cold)
        await cli("backup", tmp_path / "plain.tar", *at)
        assert files_with(before, tmp_path / "plain.tar") and files_with(before, cold)
        assert "Name an" in (await cli("backup", out, "--require-encryption", "--timeout=1", *at, code=3)).output
        assert not (await cli("agent", "export", "planner", tmp_path / "before", *at)).stderr

        cluster.kill("a")
        set_keys(cluster, "a", keys.flags)
        await cluster.start("a")
        await cluster.wait_for_leader()
        for archive in ("cold", "far"):
            await write_and_archive(cluster, archive, secret, shared, secret.encode())
        expired = out / "test-20000101T000000Z.tar"
        shutil.copy(tmp_path / "plain.tar", expired)
        said = json.loads((await cli("backup", out, "--remove-older-than=1d", "--json", *at)).stdout)
        assert said["encrypted"] and said["removed"] == [str(expired)]
        await cli("backup", url(s3, "backups"), "--require-encryption", *at)
        assert not (await cli("agent", "export", "planner", out / "log", f"--recovery-key={keys.public}", *at)).stderr
        await cli("agent", "export", "planner", tmp_path / "log", *at, code=1)
        assert not (tmp_path / "log").exists()
        await cli("agent", "export", "planner", tmp_path / "log", "--plain", *at)
        assert files_with(secret, tmp_path / "log")
        await check_older_callers_are_refused(cluster)
        cluster.kill("a")

    fetch(s3, out / "s3")
    assert files_with(secret, out, cold, tmp_path / "old") == []
    assert {path.suffix for path in (out / "s3/far").rglob("*.*")} == {".enc"}
    assert len(list(cold.rglob("*.manifest.enc"))) == 2  # the shared payload has an encrypted copy too
    for archive in (cold, out / "s3/far"):
        for key, code in (((master,), 0), ((recovery,), 0), ((), 2)):
            await cli("verify", "export", *archive.rglob("*.gz*"), "--payloads", archive, *key, code=code)
    opened = await cli("keys", "open", next(cold.rglob("*.gz.enc")), master)
    assert contains(gzip.decompress(opened.stdout_bytes), secret)
    assert (await cli("keys", "open", out / "log", recovery)).stdout_bytes == (tmp_path / "log").read_bytes()
    await cli("verify", "export", out / "log", recovery)
    next(cold.rglob("*.00000.enc")).write_bytes(MAGIC)
    await cli("verify", "export", *cold.rglob("*.gz*"), "--payloads", cold, master, code=5)

    await cli("verify", "folder", tmp_path / "old/a", recovery)
    for name, source in (("from-bucket", url(s3, "backups")), ("from-folder", tmp_path / "old/a")):
        restored = keys.cluster(tmp_path / name, node_ids=("a",), cluster_id=name)
        await cli(*restore_words(source, restored, "a"))
        async with restored, restored.connect() as client, client.context("plan") as context:
            assert (await client.agent("planner").read()).state["note"] == secret
            assert context.to_json()["tasks"]["first"] == secret
            assert (await client.status()).encryption == "on"
        assert files_with(secret, tmp_path / name) == []


async def check_older_callers_are_refused(cluster):
    async with cluster.connect() as client:
        await client.status()
        call = client._calls.endpoints.for_any(0).backups.Backup(backup_pb2.BackupRequest())
        with pytest.raises(grpc.aio.AioRpcError, match="upgrade `tallystick`"):
            await call.read()
