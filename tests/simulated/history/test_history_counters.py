"""Numbers that are counted on several branches, on real nodes under virtual time."""

from __future__ import annotations

import pytest

from tallystick import JSON, Agent, ops
from tallystick.history import MergeConflict, combine
from tallystick.testing import SimCluster


async def state_of(agent: Agent) -> JSON:
    return (await agent.read()).state


@pytest.mark.slow
def test_each_increment_counts_once_whichever_way_it_comes() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("a")
            await agent.append(ops.set("/tokens", 1000), ops.set("/tools", [{"calls": 1}, {"calls": 1}]))
            branches = [await agent.fork(name) for name in ("one", "two", "three")]
            for each in (agent, *branches):
                await each.append(ops.increment("/tokens", 500), ops.increment("/tools/1/calls"))
                await each.append(ops.increment("/usage/new", 0.5))
            for count, each in enumerate(branches, 2):
                merged = await agent.history.merge(each.branch)
                assert merged.appended is not None and not merged.conflicts
                assert await state_of(agent) == {
                    "tokens": 1000 + 500 * count,
                    "tools": [{"calls": 1}, {"calls": 1 + count}],
                    "usage": {"new": 0.5 * count},
                }
            await agent.history.undo()
            assert (await state_of(agent))["tokens"] == 2500
            await agent.history.redo()
            assert (await state_of(agent))["tokens"] == 3000

    with SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(scenario)


def test_a_revert_takes_back_one_increment_of_several() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("a")
            await agent.append(ops.set("/n", 10))
            wrong = await agent.append(ops.increment("/n", 5))
            await agent.append(ops.increment("/n", -5))
            await agent.history.revert(wrong.seq)
            assert await state_of(agent) == {"n": 5}

    with SimCluster(nodes=3, seed=2) as cluster:
        cluster.run(scenario)


def test_an_increment_goes_to_the_item_that_moved() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("a")
            await agent.append(ops.set("/tools", [{"name": "copy", "calls": 1}, {"name": "move", "calls": 1}]))
            trial = await agent.fork("trial")
            await agent.append(ops.insert("/tools/0", {"name": "new", "calls": 1}))
            await trial.append(ops.increment("/tools/1/calls"))
            await agent.history.merge("trial")
            state = await state_of(agent)
            assert isinstance(state, dict) and [tool["calls"] for tool in state["tools"]] == [1, 1, 2]

    with SimCluster(nodes=3, seed=4) as cluster:
        cluster.run(scenario)


def test_numbers_that_were_also_set_are_merged_as_other_values(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("a")
            await agent.append(ops.replace({"set": 1, "asked": 1, "gone": 1}))
            trial = await agent.fork("trial")
            await agent.append(ops.set("/set", 3), ops.increment("/asked"), ops.delete("/gone"))
            await trial.append(ops.increment("/set"), ops.increment("/asked", 2), ops.increment("/gone"))
            merged = await agent.history.merge("trial")
            assert {conflict.path for conflict in merged.conflicts} == {"/set", "/gone"}
            asked: list[MergeConflict] = []

            def settle(conflict: MergeConflict) -> JSON:
                asked.append(conflict)
                return 0

            await agent.history.merge("trial", resolve=settle)
            assert {conflict.path for conflict in asked} == {"/set", "/asked", "/gone"}
            assert await state_of(agent) == {"set": 0, "asked": 0, "gone": 0}
            other = await agent.fork("other")
            await other.append(ops.increment("/set"))
            await agent.append(ops.increment("/set", 2))
            monkeypatch.setattr(combine, "COUNTED_MUTATIONS", 0)
            assert (await agent.history.merge("other")).conflicts

    with SimCluster(nodes=3, seed=3) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_undoing_the_increment_that_created_a_number_keeps_later_ones() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("counts")
            await agent.append(ops.increment("/n", 2))
            await agent.append(ops.increment("/n", 3))
            assert not (await agent.history.revert(1)).conflicts
            assert (await agent.read()).state == {"n": 3}
            await agent.history.revert(2)
            assert (await agent.read()).state in ({}, {"n": 0})

    with SimCluster(nodes=1, seed=5) as cluster:
        cluster.run(scenario)
