"""An agent that is deleted and created again, by the same objects, begins with nothing of the old one."""

from __future__ import annotations

import pytest

from tallystick import ops
from tallystick.testing import SimCluster


@pytest.mark.slow
def test_nothing_of_a_deleted_agent_comes_back() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("customer")
            effects: list[str] = []

            def effect(result: str) -> str:
                effects.append(result)
                return result

            first = (await agent.append(ops.set("/name", "Ann"))).revision
            assert await agent.step("welcome", effect, "first") == "first"
            await agent.steps.load()
            await agent.checkpoint("hello")
            await agent.fork("other")
            await agent.delete()

            assert (await agent.append(ops.set("/name", "Bob"), expected_seq=0)).seq == 1
            assert (await agent.read()).state == {"name": "Bob"}
            assert await agent.step("welcome", effect, "second") == "second"
            assert effects == ["first", "second"]
            await agent.checkpoint("hello")  # the names are free again
            await agent.fork("other")
            async with agent.lease():
                await agent.append(ops.set("/leased", 1))
            await agent.delete()
            await agent.append(ops.set("/again", 1))
            await agent.delete()

            seen: list[str] = []
            async for event in client.watch(agent="customer", after=first):
                seen.append(type(event).__name__)
                if seen.count("DeletedEvent") == 3:
                    break
            assert seen[-1] == "DeletedEvent"

    with SimCluster(nodes=3, seed=13) as cluster:
        cluster.run(scenario)
