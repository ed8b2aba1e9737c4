"""Access rules in restored clusters and stores, on real nodes."""

from __future__ import annotations

import json
from contextlib import closing

import pytest
import pytest_asyncio

import tallystick as client_package
from tallystick import Denied, ops
from tallystick_node.cli.dev import plan
from tallystick_node.cli.store_folder import restore_nodes
from tallystick_node.storage.state.database import Database
from tests.cluster.harness.access import ADMIN, AccessCluster, grant
from tests.cluster.harness.backup import restore_words, tallystick
from tests.cluster.harness.cluster import Cluster

pytestmark = pytest.mark.asyncio(loop_scope="module")

TOKENS = {"0000000a": {"name": "ann", "sha256": "a" * 64}}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def source(tmp_path_factory):
    """The data folder of a stopped node with enforced rules."""
    folder = tmp_path_factory.mktemp("source")
    async with AccessCluster(folder, node_ids=("a",), contexts=False) as cluster, cluster.connect() as client:
        await client.agent("a").append(ops.set("/n", 1))
        await cluster.set_rules(grant(ADMIN, "admin"), blocked=["eve", "group:gone"], tokens=TOKENS)
        await cluster.stop("a")
    return folder / "a"


@pytest.mark.long
@pytest.mark.parametrize("flags", [[], ["--keep-tokens"]])
async def test_tokens_are_restored_only_on_request_and_on_all_nodes_or_none(source, tmp_path, flags):
    cluster = AccessCluster(tmp_path, node_ids=("a", "b"), cluster_id="restored", admins=(), contexts=False)
    words = [word for word in restore_words(source, cluster, "a") if word != "--json"]
    said = (await tallystick(*words, *flags)).stdout
    assert "Blocked: eve, group:gone." in said
    assert ("Kept: 1 token" if flags else "Left out: 1 token") in said
    (next_one,) = [line.split() for line in said.splitlines() if "--restore-id" in line]
    assert ("--keep-tokens" in next_one) == bool(flags)
    second = restore_words(source, cluster, "b", next_one[next_one.index("--restore-id") + 1])
    other = await tallystick(*second, *([] if flags else ["--keep-tokens"]), check=False)
    assert (other.returncode != 0, "--keep-tokens on all or none" in other.stderr) == (True, True)
    assert json.loads((await tallystick(*second, *flags)).stdout)["access"] == {
        "mode": "enforce",
        "blocked": ["eve", "group:gone"],
        "tokens_kept": len(flags),
        "tokens_left_out": 1 - len(flags),
    }
    async with cluster, cluster.connect() as admin, cluster.connect_as("ann") as ann:
        assert (await admin.access.get()).document["tokens"] == (TOKENS if flags else {})
        with pytest.raises(Denied):
            await ann.agent("a").read()
        await cluster.wait_equal()


async def test_a_store_in_a_folder_gets_no_rules_and_a_cluster_made_of_it_enforces_new_ones(source, tmp_path):
    store = tmp_path / "store"
    assert (await tallystick("restore", source, "--store", store, "--keep-tokens", check=False)).returncode == 2
    assert "rules of the backup were left out" in (await tallystick("restore", source, "--store", store)).stdout
    async with client_package.connect(str(store), namespace="demo") as client:
        assert (await client.agent("a").append(ops.increment("/n"))).seq == 2
        with pytest.raises(Denied):
            await client.access.set({"format": 1, "mode": "off"}, expected=client_package.Revision(1, 0))
    cluster = AccessCluster(tmp_path / "new", node_ids=("a",), cluster_id="new", contexts=False)
    without_admin = [word for word in restore_words(store, cluster, "a") if "--access-admin" not in str(word)]
    refused = await tallystick(*without_admin, check=False)
    assert (refused.returncode, "access_admins" in refused.stdout + refused.stderr) == (2, True)
    assert json.loads((await tallystick(*restore_words(store, cluster, "a"))).stdout)["access"] is None
    async with cluster, cluster.connect() as admin, cluster.connect_as("ann") as ann:
        assert (await admin.agent("a").read()).seq == 2
        with pytest.raises(Denied):
            await ann.agent("a").read()


async def test_dev_gets_no_rules(source, tmp_path, capsys):
    nodes = plan(2, tmp_path, 20000)  # nothing listens there
    restore_nodes(source, nodes, "dev")
    assert capsys.readouterr().out.count("rules of the backup were left out") == 1
    for node in nodes:
        with closing(Database.open(node.folder / "state.db")) as database:
            assert database.reads.access.current().document == b""


async def test_a_node_without_tls_says_why_it_serves_nobody(source, tmp_path):
    cluster = Cluster(tmp_path, node_ids=("a",), cluster_id="plain", contexts=False)
    assert "start the node with TLS" in (await tallystick(*restore_words(source, cluster, "a"))).stderr
    node = cluster.nodes["a"]
    node.start()
    try:
        async with cluster.connect() as client:
            with pytest.raises(Denied, match="without TLS"):
                await client.agent("a").read()
        assert '"access_without_tls"' in node.log_text()
    finally:
        node.kill()
