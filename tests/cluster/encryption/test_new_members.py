"""A node that joins an encrypted cluster with access rules: it leaks no data to its disk, or to clients."""

from __future__ import annotations

import asyncio
from copy import replace

import pytest

import tallystick
from tallystick import Consistency, Denied, Reason, Unavailable, ops
from tallystick_node.services.read_gate import CATCHING_UP_NAME
from tests.cluster.harness.access import make_certs
from tests.cluster.harness.cluster import client_tls
from tests.cluster.harness.encryption import run, set_keys
from tests.cluster.harness.planted import files_with, new_secret
from tests.wait import until


async def add_plain(cluster, keys):
    stem = keys.certs / "node-d"
    tls = [f"--tls-ca={keys.certs / 'ca.pem'}", f"--tls-cert={stem}.pem", f"--tls-key={stem}-key.pem"]
    await cluster.add_node("d", flags=tls)


async def member_add(cluster, keys):
    addresses = ("--client", cluster.endpoint("d"), "--peer", cluster.peer_endpoint("d"))
    words = ("member", "add", "d", *addresses, "--wait", "--learner", "-e", cluster.endpoint("a"), *keys.tls_flags)
    return await asyncio.to_thread(run, *words)


@pytest.mark.long
async def test_with_require_encryption_a_plain_node_gets_nothing_until_it_has_a_key(keys, tmp_path):
    secret, cluster = new_secret(), keys.cluster(tmp_path, node_ids=["a"], contexts=False)
    node = cluster.nodes["a"]
    node.plan = replace(node.plan, flags=(*node.plan.flags, "--require-encryption"))
    async with cluster, cluster.connect(nodes=["a"]) as client:
        await client.agent("x").append(ops.set("/secret", secret))
        await add_plain(cluster, keys)
        refused = await member_add(cluster, keys)
        assert (refused.returncode, "require_encryption" in refused.stderr) == (1, True)
        assert len(await client.members.list()) == 1

        await client.members.add("d", client_endpoint=cluster.endpoint("d"), peer_endpoint=cluster.peer_endpoint("d"))

        async def alarms():
            return (await cluster.status("a")).alarms

        assert await until(alarms) == ("UNENCRYPTED:d",)
        assert (await cluster.status("d")).agents == 0
        await cluster.stop("d")
        set_keys(cluster, "d", keys.flags)
        await cluster.start("d")
        await cluster.wait_equal()

        async def has_no_alarm():
            return not await alarms()

        await until(has_no_alarm)  # The node looks at its members only from time to time.
    assert not files_with(secret, tmp_path / "d")


@pytest.mark.long
async def test_a_plain_node_is_added_with_a_warning_and_serves_only_once_it_has_the_rules(keys, tmp_path):
    async def read_at_d(name):
        tls = client_tls(keys.certs, name)
        async with tallystick.connect(cluster.endpoint("d"), namespace="demo", tls=tls, pinned=True) as reader:
            return (await reader.agent("x").rehydrate(consistency=Consistency.LOCAL, timeout_s=3)).state

    async def check_is_behind():
        with pytest.raises(Unavailable, match="does not know the access rules") as refused:
            await read_at_d("bob")
        assert refused.value.reason is Reason.BEHIND

    make_certs(keys.certs, "bob")
    mark = tmp_path / "d" / CATCHING_UP_NAME
    async with keys.cluster(tmp_path, node_ids=["a"], contexts=False) as cluster:
        async with cluster.connect() as client:
            await client.agent("x").append(ops.set("/n", 1))
            rules = {"format": 1, "mode": "enforce", "grants": [{"to": ["client"], "may": ["admin"]}]}
            await client.access.set(rules, expected=(await client.access.get()).revision)
        await add_plain(cluster, keys)  # which waits for its status
        await check_is_behind()
        assert mark.exists()
        added = await member_add(cluster, keys)
        assert (added.returncode, "encrypted, but d is not" in added.stderr) == (0, True)
        await until(lambda: not mark.exists())

        cluster.kill("a", "d")
        await cluster.start("d")
        assert await read_at_d("client") == {"n": 1}
        with pytest.raises(Denied):
            await read_at_d("bob")
        cluster.kill("d")
        mark.touch()  # as after a restart in the middle of its first catch-up
        await cluster.start("d")
        await check_is_behind()
