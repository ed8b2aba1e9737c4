"""Random merges of several branches against a model that knows for each branch which changes it has.

Each change is made once: an item is added or deleted, or a number incremented. So a merge never has conflicts, and a
branch must have exactly the items that were added and not deleted by a change that it has, and the sum of its
increments. A wrong base loses a change, counts it twice, or brings back a deleted item.

Merges are undone only with two branches: with more, what was undone stays so if it returns with a third one.
"""

from __future__ import annotations

import copy
import random
from collections.abc import Sequence
from dataclasses import dataclass, field

import pytest

from tallystick import Agent, Client, MergeResult, ops
from tallystick.testing import SimCluster

STEPS = 60


@dataclass
class Model:
    """The changes that each branch has."""

    added: dict[str, set[int]] = field(default_factory=dict)
    deleted: dict[str, set[int]] = field(default_factory=dict)
    counted: dict[str, dict[int, int]] = field(default_factory=dict)

    def copy(self, branch: str, of: str) -> None:
        self.added[branch], self.deleted[branch] = {*self.added[of]}, {*self.deleted[of]}
        self.counted[branch] = dict(self.counted[of])

    def merge(self, into: str, branch: str) -> None:
        self.added[into] |= self.added[branch]
        self.deleted[into] |= self.deleted[branch]
        self.counted[into] |= self.counted[branch]

    def take_back(self, branch: str, before: Model, after: Model) -> None:
        """Remove what a merge brought."""
        self.added[branch] -= after.added[branch] - before.added[branch]
        self.deleted[branch] -= after.deleted[branch] - before.deleted[branch]
        for change in after.counted[branch].keys() - before.counted[branch].keys():
            del self.counted[branch][change]

    def state(self, branch: str) -> dict[str, object]:
        items = {f"i{number}": number for number in self.added[branch] - self.deleted[branch]}
        return {"items": items, "n": sum(self.counted[branch].values())}


class Walk:
    """Takes random steps and checks each state."""

    def __init__(self, client: Client, rng: random.Random, branches: Sequence[str], *, undoes: bool = False) -> None:
        self._client = client
        self._rng = rng
        self._branches = branches
        self._undoes = undoes
        self._model = Model({"main": set()}, {"main": set()}, {"main": {}})
        self._count = 0
        self.trace: list[str] = []

    def agent(self, branch: str) -> Agent:
        return self._client.agent("a", branch=branch)

    async def run(self) -> None:
        await self.agent("main").append(ops.replace({"items": {}, "n": 0}))
        for branch in self._branches[1:]:
            await self.agent("main").fork(branch)
            self._model.copy(branch, "main")
        for _ in range(STEPS):
            await self.step()
        for _ in range(2):
            for branch in self._branches[1:]:
                await self.merge("main", branch)
                await self.merge(branch, "main")

    async def step(self) -> None:
        actions = [self.add, self.add, self.delete, self.count, self.merge_other, self.cross]
        await self._rng.choice(actions + [self.undo_merge] * self._undoes)(self._rng.choice(self._branches))

    async def add(self, branch: str) -> None:
        self._count += 1
        self.trace.append(f"{branch} adds {self._count}")
        await self.agent(branch).append(ops.set(f"/items/i{self._count}", self._count))
        self._model.added[branch].add(self._count)

    async def delete(self, branch: str) -> None:
        there = sorted(self._model.added[branch] - self._model.deleted[branch])
        if there:
            item = self._rng.choice(there)
            self.trace.append(f"{branch} deletes {item}")
            await self.agent(branch).append(ops.delete(f"/items/i{item}"))
            self._model.deleted[branch].add(item)

    async def count(self, branch: str) -> None:
        self._count += 1
        self.trace.append(f"{branch} counts {self._count}")
        by = self._rng.choice([1, 1, 2, -1])
        await self.agent(branch).append(ops.increment("/n", by))
        self._model.counted[branch][self._count] = by

    async def merge_other(self, branch: str) -> None:
        await self.merge(branch, self._rng.choice([other for other in self._branches if other != branch]))

    async def cross(self, branch: str) -> None:
        """Merge two branches into each other as they were before."""
        other = self._rng.choice([name for name in self._branches if name != branch])
        copy = f"copy-{len(self.trace)}"
        await self.agent(branch).fork(copy)
        self._model.copy(copy, branch)
        await self.merge(branch, other)
        await self.merge(other, copy)

    async def undo_merge(self, branch: str) -> None:
        """Merge, do something else, and revert the merge; sometimes redo it."""
        before = copy.deepcopy(self._model)
        (other,) = {*self._branches} - {branch}
        result = await self.merge(branch, other)
        after = copy.deepcopy(self._model)
        if result.appended is None:
            return
        for _ in range(self._rng.randrange(4)):
            await self._rng.choice([self.add, self.count])(branch)
            if self._rng.random() < 0.3:
                await self.merge(other, branch)
        self.trace.append(f"{branch} reverts its merge")
        history = self.agent(branch).history
        reverted = await history.revert(result.appended.first_seq, last=result.appended.seq)
        assert not reverted.conflicts, self.trace
        self._model.take_back(branch, before, after)
        await self.check(branch)

    async def merge(self, into: str, branch: str) -> MergeResult:
        self.trace.append(f"{into} merges {branch}")
        result = await self.agent(into).history.merge(branch)
        assert not result.conflicts, self.trace
        self._model.merge(into, branch)
        await self.check(into)
        return result

    async def check(self, branch: str) -> None:
        assert (await self.agent(branch).read()).state == self._model.state(branch), self.trace


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("undoes", [False, True])
def test_each_branch_has_the_changes_that_it_merged(seed: int, undoes: bool) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            branches = ("main", "b") if undoes else ("main", "b", "c")
            await Walk(client, random.Random(seed), branches, undoes=undoes).run()

    with SimCluster(nodes=1, seed=seed) as cluster:
        cluster.run(scenario)


@pytest.mark.long(keep=1)
@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("earlier", ["undone", "set"])
@pytest.mark.parametrize("by", [1, 5])
def test_increments_count_once_after_branches_were_merged_into_each_other(earlier: str, by: int) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            main = client.agent("a")
            await main.append(ops.set("/goal", "count"))
            other = await main.fork("b")
            await main.append(ops.set("/n", 3) if earlier == "set" else ops.increment("/n", 3))
            await other.history.merge("main")
            if earlier == "undone":
                await other.history.undo()
                await other.history.merge("main")
            await main.append(ops.increment("/n"))
            await other.append(ops.increment("/n", by))
            await main.fork("before")
            await main.history.merge("b")
            await other.history.merge("before")
            await main.append(ops.increment("/n", 10))
            assert not (await other.history.merge("main")).conflicts
            assert (await other.read()).state["n"] == 14 + by

    with SimCluster(nodes=1) as cluster:
        cluster.run(scenario)


def test_reverting_an_older_merge_alone_is_an_ordinary_change() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            main = client.agent("a")
            await main.append(ops.set("/n", 0))
            other = await main.fork("b")
            await other.append(ops.set("/older", 1), ops.increment("/n", 1))
            older = await main.history.merge("b")
            await other.append(ops.set("/newer", 1), ops.increment("/n", 10))
            await main.history.merge("b")
            await main.history.revert(older.appended.seq)
            await main.history.merge("b")
            await other.history.merge("main")
            assert (await main.read()).state == (await other.read()).state == {"n": 10, "newer": 1}

    with SimCluster(nodes=1) as cluster:
        cluster.run(scenario)


def test_increments_add_up_when_the_merge_that_created_their_number_is_made_again() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            main = client.agent("a")
            await main.append(ops.set("/goal", "count"))
            other = await main.fork("b")
            await other.append(ops.increment("/n"))
            await main.history.merge("b")
            await other.append(ops.increment("/n"))
            await other.history.merge("main")
            await main.history.undo()
            await main.append(ops.increment("/n"))
            await main.history.merge("b")
            assert (await main.read()).state["n"] == 3

    with SimCluster(nodes=1) as cluster:
        cluster.run(scenario)
