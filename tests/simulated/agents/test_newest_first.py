"""`Client.agents` lists the agents that were written last first."""

import pytest

from tallystick import Invalid, ops
from tallystick._cluster import listings
from tallystick.testing import SimCluster
from tallystick_node.storage.state import queries


def test_the_order_holds_across_pages_and_parts_of_the_search(monkeypatch):
    monkeypatch.setattr(queries, "AGENTS_SORTED_AT_ONCE", 3)
    monkeypatch.setattr(listings, "_FIRST_PAGE", 2)
    monkeypatch.setattr(listings, "_PAGE", 4)
    written = [f"t/{number * 7 % 11}" for number in range(15)]

    async def scenario(cluster):
        async with cluster.connect() as client:
            for name in (*written, "other"):
                await client.agent(name).append(ops.increment("/n"))
            await client.agent(written[5]).fork("branch")
            listed = [agent async for agent in client.agents(prefix="t/", newest_first=True)]
            rest = [agent async for agent in client.agents(prefix="t/", newest_first=True, before=listed[4].revision)]

            assert [agent.name for agent in listed] == list(dict.fromkeys(reversed(written)))
            assert rest == listed[5:]
            with pytest.raises(Invalid, match="use before"):
                client.agents(newest_first=True, after="t/1")

    with SimCluster(nodes=1) as cluster:
        cluster.run(scenario)
