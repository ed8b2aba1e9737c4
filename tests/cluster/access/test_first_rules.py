"""A new cluster with TLS begins with enforced rules, and one that has stored anything keeps its setting."""

from __future__ import annotations

import shutil

import pytest

from tallystick import Denied, Revision
from tests.cluster.harness.access import ADMIN, AccessCluster, grant
from tests.cluster.harness.cluster import Cluster
from tests.wait import until


async def test_no_certificate_but_the_administrators_has_a_right_on_any_node(tmp_path):
    async with AccessCluster(tmp_path, contexts=False) as cluster, cluster.connect() as admin:
        for node_id in cluster.node_ids:
            async with cluster.connect_as("bob", nodes=[node_id]) as bob:
                with pytest.raises(Denied):
                    await bob.agent("a").record("stored")
                with pytest.raises(Denied):
                    await bob.access.set({"format": 1, "mode": "off"}, expected=Revision(1, 1))
        first = await admin.access.get()
        assert (first.document["mode"], first.document["grants"]) == ("enforce", [grant(ADMIN, "admin")])
        assert first.revision == Revision(1, 1) == (await admin.status()).revision


@pytest.mark.parametrize("node_ids", [("a",), ("a", "b")])
async def test_a_cluster_without_an_administrator_is_refused_and_forms_once_it_has_one(tmp_path, node_ids):
    options = {"node_ids": node_ids, "contexts": False}
    nodes = AccessCluster(tmp_path, admins=(), **options).nodes.values()
    try:
        for node in nodes:
            node.start()

        async def refusals():
            return [node for node in nodes if node.exit_code is not None]

        refused, *_ = await until(refusals, within_s=60)
        assert refused.exit_code == 2 and "access_admins" in refused.log_text()
    finally:
        for node in nodes:
            node.kill()
    async with AccessCluster(tmp_path, **options) as cluster, cluster.connect_as("bob") as bob:
        assert (await bob.access.whoami()).mode == "enforce"


async def test_a_cluster_without_rules_gets_none_from_an_empty_node(tmp_path):
    options = {"contexts": False, "flags": ["--auto-join"]}
    async with Cluster(tmp_path, **options) as plain, plain.connect() as client:
        await client.agent("a").record("stored")
        await plain.wait_equal()
    shutil.rmtree(tmp_path / "c")
    async with AccessCluster(tmp_path, admins=(), **options) as cluster, cluster.connect_as("bob", nodes=["c"]) as bob:
        assert (await bob.agent("a").read()).seq == 1
        assert (await bob.access.get()).document is None
