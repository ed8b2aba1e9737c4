"""The access document on real nodes with TLS: `client.access`."""

from __future__ import annotations

import pytest

from tallystick import Conflict, Denied, Invalid, Reason, ops
from tests.cluster.harness.access import ADMIN, AccessCluster, access_cluster, cluster, grant  # noqa: F401 - fixtures
from tests.cluster.harness.tokens import entries, new_token

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_a_change_needs_the_current_revision(cluster):  # noqa: F811
    await cluster.set_rules(grant("ann", "read", "crm"))
    async with cluster.connect() as admin, cluster.connect_as("ann") as ann:
        before = await admin.access.get()
        after = await admin.access.set({**before.document, "blocked": ["bob"]}, expected=before.revision)
        with pytest.raises(Conflict) as refused:
            await admin.access.set(before.document, expected=before.revision)
        assert refused.value.reason is Reason.ACCESS_CONFLICT
        now = await admin.access.get()
        assert (now.document["blocked"], now.revision, now.actor) == (["bob"], after, ADMIN)
        await admin.agent("a").append(ops.set("/n", 1))
        with pytest.raises(Denied):
            await ann.access.get()
        me = await ann.access.whoami()
        assert (me.name, me.by, me.mode, me.is_admin) == ("ann", "certificate", "enforce", False)
        assert me.grants == ({"may": ["read"], "namespace": "crm"},)


async def test_an_administrator_can_revoke_its_other_token_but_not_the_one_in_use(tmp_path):
    old, new = new_token("root"), new_token("root")
    async with AccessCluster(tmp_path, node_ids=("a",), token_ports=True, contexts=False) as own:
        await own.set_rules(grant("root", "admin"), tokens=entries(old, new))
        async with own.connect_with(new.text) as root:
            found = await root.access.get()
            with pytest.raises(Invalid, match=f"lock you out.*{new.token_id}"):
                await root.access.set({**found.document, "tokens": entries(old)}, expected=found.revision)
            await root.access.set({**found.document, "tokens": entries(new)}, expected=found.revision)
            assert (await root.access.get()).actor == "root"
            assert (await root.access.whoami()).by == f"token:{new.token_id}"
