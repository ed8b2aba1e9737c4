"""Copies of the state between a plain node and two nodes with different master keys."""

from __future__ import annotations

import pytest

from tallystick import Consistency, ops
from tallystick_node.storage.encryption.folder import key_ids_of_files
from tests.cluster.harness.cluster import Cluster
from tests.cluster.harness.encryption import make_keys
from tests.cluster.harness.planted import files_with, new_secret
from tests.cluster.harness.snapshots import CATCH_UP_S, SMALL_JOURNAL, at_once, copied, lose_state, same_as_all, says

PATIENT = ("--election-timeout-min-s=1.5", "--election-timeout-max-s=3")
"""A node asks the leader, or the first peer by name if it knows none. So that peer must stay the leader."""


async def needs_copy(cluster, receiver, sender):
    await cluster.wait_equal(within_s=CATCH_UP_S)
    async with cluster.connect(timeout_s=CATCH_UP_S) as client:
        await client.members.transfer_leadership(sender)
    assert await cluster.stop(receiver) == 0
    lose_state(cluster.folder / receiver)


async def has_copy(cluster, receiver, secret):
    await same_as_all(cluster, receiver)
    async with cluster.connect(nodes=[receiver]) as there:
        assert (await there.agent("vault").read(consistency=Consistency.LOCAL)).state == {"secret": secret}
    assert list((cluster.folder / receiver).glob("state.db.[in]*")) == []
    assert files_with(secret, cluster.folder / "a", cluster.folder / "c") == []


def senders(cluster, receiver):
    return [line.get("peer_id") for line in says(cluster.nodes[receiver], "snapshot_installed")]


@pytest.mark.long
async def test_each_node_stores_a_copy_with_its_own_key_also_after_a_kill(tmp_path, compacted, keys):
    copied(compacted, tmp_path)
    flags, secret = {"a": keys.flags, "c": make_keys(tmp_path / "other").flags}, new_secret()
    async with Cluster(
        tmp_path, contexts=False, flags=(*SMALL_JOURNAL, *PATIENT), certs=keys.certs, node_flags=flags
    ) as cluster:
        async with cluster.connect(timeout_s=CATCH_UP_S) as client:
            await client.agent("vault").append(ops.set("/secret", secret))

        for sender, receiver in ("ba", "ab"):
            await needs_copy(cluster, receiver, sender)
            await cluster.start(receiver)
            await has_copy(cluster, receiver, secret)
            assert senders(cluster, receiver)[-1] == sender
        assert tmp_path / "b" / "state.db" in files_with(secret, tmp_path / "b")

        await needs_copy(cluster, "c", "a")
        before = len(senders(cluster, "c"))

        def is_converting():
            return any((tmp_path / "c").glob("*.converting")) or len(senders(cluster, "c")) > before

        cluster.nodes["c"].start()
        assert await at_once(is_converting, lambda: cluster.kill("c"), within_s=CATCH_UP_S)
        assert files_with(secret, tmp_path / "c") == []
        await cluster.start("c")
        await has_copy(cluster, "c", secret)
        assert senders(cluster, "c")[before:] in (["a"], [None])  # None: it was staged before the kill

    a, c = (set(key_ids_of_files(tmp_path / name).values()) for name in "ac")
    assert (len(a), len(c), len(a | c | {None})) == (1, 1, 3)
