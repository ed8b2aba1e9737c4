"""A node that cannot read the access rules serves nobody without `access_admins`, and raises an alarm."""

from __future__ import annotations

import pytest

from tallystick import Denied
from tallystick.testing import SimCluster


def test_rules_of_a_newer_format_close_the_node() -> None:
    async def scenario(cluster: SimCluster) -> None:
        await cluster.wait_equal()
        parts = cluster.nodes["b"]._node._parts
        assert not parts.status.report().alarms
        parts.access.update(99, b'{"format": 2, "mode": "off"}')
        assert parts.status.report().alarms == ["ACCESS_UNREADABLE"]
        async with cluster.connect(nodes=["b"]) as client:
            with pytest.raises(Denied, match="runs without TLS"):
                await client.agent("x").read()

    with SimCluster(nodes=3, seed=3) as cluster:
        cluster.run(scenario)
