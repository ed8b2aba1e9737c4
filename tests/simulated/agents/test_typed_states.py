"""States with types. `make lint` checks this file with strict mypy, as users check their programs."""

from __future__ import annotations

from datetime import date
from typing import TypedDict

from pydantic import BaseModel, Field

from tallystick import ops
from tallystick.testing import SimCluster


class Progress(TypedDict):
    done: list[int]


class Order(BaseModel):
    due_on: date = Field(alias="dueOn")


def test_typed_dicts_and_models_are_saved() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent, progress = client.agent("a"), Progress(done=[1])
            await agent.save(progress)
            await agent.update(progress)
            await agent.append(ops.set("/all", [progress]), ops.set("/dueOn", "2026-01-30"))
            await agent.checkpoint("c", metadata=progress)
            order = (await agent.rehydrate_as(Order)).state
            order.due_on = order.due_on.replace(day=31)
            await agent.save(order)
            assert await agent.get_state() == {"done": [1], "all": [{"done": [1]}], "dueOn": "2026-01-31"}

    with SimCluster(nodes=1, seed=1) as cluster:
        cluster.run(scenario)
