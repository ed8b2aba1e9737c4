"""The access document on real nodes with TLS: `client.access`."""

from __future__ import annotations

import pytest

from tallystick import Conflict, Denied, Reason, ops
from tests.cluster.harness_access import ADMIN, access_cluster, cluster, grant  # noqa: F401 - fixtures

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
