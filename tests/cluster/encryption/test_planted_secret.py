"""Secrets go into a cluster by every way, and are searched for in all that it writes. A plain one is the control."""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import os
from contextlib import closing

import pytest

from tallystick import RetentionPolicy, TallystickError, emit, ops, workflow
from tallystick._common.encryption.keys import parse_key
from tallystick.runs.serialization.large_results import INLINE_BYTES
from tallystick.testing.ports import FreeAddresses
from tallystick.testing.wait import eventually
from tallystick_node.storage.encryption.folder import find_keyring
from tests.cluster.harness.backup import tallystick
from tests.cluster.harness.encryption import metrics, serve_metrics
from tests.cluster.harness.members import CHANGE_S
from tests.cluster.harness.planted import contains, contents, files_with, new_secret
from tests.cluster.harness.snapshots import SMALL_JOURNAL, grow, says_again

OF_RUNS = ("arguments", "large-arguments", "result", "output", "message", "schedule")
STORED = ("state", "event", "checkpoint", "step", "payload", "context", *OF_RUNS)
SECRETS = {way: new_secret(way) for way in (*STORED, "presence", "refused")}


@workflow
async def reply(agent, text):
    await emit(SECRETS["output"])
    return SECRETS["result"]


async def plant_in_runs(client):
    agent = client.agent("with-runs")
    await agent.send(SECRETS["message"])
    await agent.schedule("yearly", reply, SECRETS["schedule"], cron="@yearly")
    for text in (SECRETS["arguments"], SECRETS["large-arguments"] + " " * INLINE_BYTES):
        assert await agent.run(reply, text) == SECRETS["result"]


async def plant(cluster, client, connection):
    """Write the secrets, and return a token that was used."""
    agent = client.agent("readable-name")
    await agent.append(ops.set("/secret", SECRETS["state"]))
    await agent.record("note", {"text": SECRETS["event"]})
    await agent.checkpoint("first", metadata={"text": SECRETS["checkpoint"]})
    await agent.append(ops.set("/file", await client.payloads.put(SECRETS["payload"].encode())))

    async def effect():
        return SECRETS["step"]

    await agent.step("fetch", effect)
    await plant_in_runs(client)
    async with client.context("plan") as plan, client.context("plan") as watcher:
        plan.presence.set({"doing": SECRETS["presence"]})
        plan.map("m")["secret"] = SECRETS["context"]
        await plan.flush()

        async def is_seen():
            return SECRETS["presence"] in repr([*await watcher.presence.others(), *await plan.presence.others()])

        await eventually(is_seen, within_s=CHANGE_S, what="the presence")
    token = (await tallystick("access", "token", "planner", *connection)).stdout.strip()
    await tallystick("access", "grant", "planner", "read", cluster.namespace, *connection)
    async with cluster.connect_with(token) as holder:
        assert (await holder.agent(agent.name).read()).state["secret"] == SECRETS["state"]
    return token


async def errors(cluster, client, token):
    """Return the errors of refused calls that contain secrets, or concern values with one."""
    agent, secret, texts = client.agent("readable-name"), SECRETS["refused"], []
    async with cluster.connect_with(token[:-4] + "AAAA") as stranger:
        for call in (
            lambda: agent.append(ops.set("/other", secret), expected_seq=1),
            lambda: agent.append(ops.increment("/secret")),
            lambda: agent.append(ops.set("/secret/below", secret)),
            lambda: agent.append(ops.append("/secret", secret)),
            lambda: agent.checkpoint("first", metadata={"text": secret}),
            lambda: agent.start(reply, secret, at=3600, id="\n"),
            lambda: agent.schedule("never", reply, secret, cron="never"),
            lambda: stranger.agent("x").send(secret),
            lambda: stranger.agent("x").append(ops.set("/other", secret)),
        ):
            with pytest.raises(TallystickError) as refused:
                await call()
            texts.append(f"{refused.value} {refused.value!r} {refused.value.metadata}")
    return texts


async def back_up_and_archive(client, connection, folder):
    said = (await tallystick("backup", folder / "backup", *connection)).stdout
    await client.agent("readable-name").append(ops.set("/last", 1))
    await client.retention.set(RetentionPolicy(max_mutations=1, archive="cold"))
    assert any([done.archived_to async for done in client.retention.run(prefix="readable-name")])
    return said


async def keep_copies(cluster, folder):
    """Link the copies of the state that nodes send and receive, since they are removed at once."""
    while True:
        for path in cluster.folder.glob("?/*.db.[ein][xne]*"):
            with contextlib.suppress(OSError):
                os.link(path, folder / f"{path.parent.name}-{path.stat().st_ino}-{path.name}")
        await asyncio.sleep(0.002)


async def send_snapshot(cluster, client, folder):
    """Let c fall so far behind that it gets a copy."""
    await cluster.stop("c")
    last_index = (await cluster.status("a")).last_index
    await grow(client, 4)
    for n in range(1120):
        await client.agent("filler").append(ops.set("/n", n))

    async def is_dropped():
        return all(status.first_index > last_index + 1 for status in await cluster.statuses(("a", "b")))

    await eventually(is_dropped, within_s=CHANGE_S, what="the journals have dropped what c lacks")
    keeping = asyncio.create_task(keep_copies(cluster, folder))
    try:
        await cluster.start("c")
        await says_again(cluster.nodes["c"], "snapshot_installed")
    finally:
        keeping.cancel()
    assert contents(folder)


def unpacked(*places):
    """The bytes of all files, decompressed if they are."""
    return [gzip.decompress(data) if data[:2] == b"\x1f\x8b" else data for data in contents(*places).values()]


def found_in(texts):
    return {way for way, secret in SECRETS.items() if any(contains(text, secret) for text in texts)}


@pytest.mark.parametrize("kind", ["plain", "encrypted", pytest.param("encrypted-three", marks=pytest.mark.long)])
async def test_a_planted_secret_is_found_only_in_the_data_of_a_plain_cluster(tmp_path, keys, kind):
    node_ids, archive, copies = "abc" if kind == "encrypted-three" else "a", tmp_path / "archive", tmp_path / "copies"
    archive.mkdir()
    copies.mkdir()
    cluster = keys.cluster(
        tmp_path / "cluster",
        node_ids=tuple(node_ids),
        plain=node_ids if kind == "plain" else (),
        flags=("--audit", "--log-level=debug", f"--archive=cold={archive}", *SMALL_JOURNAL),
        token_ports=True,
    )
    connection = ("-e", ",".join(cluster.endpoints), "--timeout=60", *keys.tls_flags)
    with closing(FreeAddresses()) as addresses:
        ports = serve_metrics(cluster, addresses)
        async with cluster, cluster.connect(timeout_s=CHANGE_S) as client:
            token = await plant(cluster, client, connection)
            texts = await errors(cluster, client, token)
            await cluster.wait_equal(within_s=CHANGE_S)
            while_running = unpacked(cluster.folder)
            if len(node_ids) > 1:
                await send_snapshot(cluster, client, copies)
            texts.append(await back_up_and_archive(client, connection, tmp_path))
            texts += [repr(await cluster.statuses()), *[await metrics(keys, port) for port in ports.values()]]
            await cluster.stop("a")  # the others are killed, and leave their WALs

    audit = unpacked(*cluster.folder.glob("?/audit"))
    texts += [*audit, *unpacked(*cluster.folder.glob("*.log"))]
    assert found_in(texts) == set()
    assert any(b"readable-name" in lines for lines in audit)
    everything = [*texts, *while_running, *unpacked(tmp_path)]
    assert not any(contains(data, token[-24:-4]) for data in everything)
    if kind == "plain":
        assert found_in(while_running) >= set(STORED) <= found_in(unpacked(tmp_path / "backup"))
        assert found_in(unpacked(archive)) >= {"state", "event", "payload"}
        assert "presence" not in found_in(everything)
        return
    assert found_in(everything) == set()
    assert files_with("readable-name", tmp_path / "backup", copies, *cluster.folder.glob("?/[sj]*")) == []
    master = parse_key((keys.folder / "master.key").read_text())
    opened = [find_keyring(cluster.folder / node_id).open([keys.master]) for node_id in node_ids]
    for key in (master, *(keyring.data_keys.newest.key for keyring in opened)):
        assert not any(contains(data, key) for data in everything)
