"""Clients that merge branches in both directions, undo merges and make them again, and checks of the results.

- Each change is made once: an item is added or deleted, or a number is incremented. So no merge may have conflicts.
- `Branch` computes from the logs alone which changes a branch must have. A wrong base of a merge loses a change, counts
  it twice, or brings back what was deleted.
- Merges are undone only where there are two branches. With more, an undone merge stays undone if it returns with a
  third branch.
- Clients take turns with merges into one of these two, so a merge that is undone is the newest. Undoing an older one is
  an ordinary change, which the model does not have: `tests/simulated/history/test_merge_model.py` checks that.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Final

from tallystick import Agent, Client, Consistency, DecidedMutation, Mutation, ops
from tallystick.errors import NotFound, TallystickError
from tallystick_node.sim.cluster import SimCluster

NAMESPACE: Final = "merged"
"""A namespace of their own, since the judge reads the whole logs."""
BRANCHES: Final = {"pair": ("main", "b"), "three": ("main", "b", "c")}
"""The agents, with their branches."""
MERGERS: Final = 2
PAUSE_S: Final = 0.3
"""Average time between two operations of a client."""


@dataclass
class MergeRecords:
    """Wrong answers, and a lock for each branch whose merges are undone."""

    wrong: list[str] = field(default_factory=list)
    turns: dict[str, asyncio.Lock] = field(default_factory=lambda: {name: asyncio.Lock() for name in BRANCHES["pair"]})


class MergeClient:
    """Client that changes branches and merges them."""

    def __init__(self, records: MergeRecords, client: Client, name: str, rng: random.Random) -> None:
        self._records = records
        self._client = client
        self._name = name
        self._rng = rng
        self._count = 0

    async def run(self, cluster: SimCluster, ends_s: float) -> None:
        """Run operations until `ends_s`."""
        actions = (self._add, self._delete, self._increment, self._merge, self._undo_merge)
        while cluster.now_s < ends_s:
            await asyncio.sleep(self._rng.expovariate(1 / PAUSE_S))
            name = self._rng.choice(sorted(BRANCHES))
            branch = self._rng.choice(BRANCHES[name])
            agent = self._client.agent(name, branch=branch)
            try:
                await self._rng.choices(actions, (4, 2, 3, 6, 2))[0](agent)
            except NotFound:
                await self._begin(name)
            except TallystickError:
                continue

    async def _begin(self, name: str) -> None:
        """Create the agent with all branches; all clients use the same keys, so each takes effect once."""
        main = self._client.agent(name)
        try:
            await main.append(ops.set("/items", {}), expected_seq=0, idempotency_key="begin")
            for branch in BRANCHES[name][1:]:
                await main.fork(branch, at=1, idempotency_key=branch)
        except TallystickError:
            return

    def _change(self) -> str:
        self._count += 1
        return f"{self._name}-{self._count}"

    async def _add(self, agent: Agent) -> None:
        item = self._change()
        await self._append(agent, Mutation.of(ops.set(f"/items/{item}", 1), cause=f"add:{item}"))

    async def _delete(self, agent: Agent) -> None:
        state = (await agent.read()).state
        items = sorted(state["items"]) if isinstance(state, dict) and isinstance(state.get("items"), dict) else []
        if items:
            item = self._rng.choice(items)
            await self._append(agent, Mutation.of(ops.delete(f"/items/{item}"), cause=f"delete:{item}"))

    async def _increment(self, agent: Agent) -> None:
        await self._append(agent, Mutation.of(ops.increment("/n"), cause=f"count:{self._change()}"))

    async def _append(self, agent: Agent, mutation: Mutation) -> None:
        """Append to a log that has begun."""
        seq = (await agent.read()).seq
        await agent.append_many((mutation,), expected_seq=seq)

    async def _merge(self, agent: Agent) -> None:
        other = self._rng.choice([branch for branch in BRANCHES[agent.name] if branch != agent.branch])
        async with self._records.turns[agent.branch] if agent.name == "pair" else nullcontext():
            result = await agent.history.merge(other)
        if result.conflicts:
            self._records.wrong.append(f"{agent.name}: {agent.branch} merges {other}: {result.conflicts}")

    async def _undo_merge(self, agent: Agent) -> None:
        """Merge, and revert the merge a little later, when others may have written."""
        if len(BRANCHES[agent.name]) != 2:
            return
        (other,) = [branch for branch in BRANCHES[agent.name] if branch != agent.branch]
        async with self._records.turns[agent.branch]:
            done = (await agent.history.merge(other)).appended
            if done is None:
                return
            await asyncio.sleep(self._rng.expovariate(1 / PAUSE_S))
            result = await agent.history.revert(done.first_seq, last=done.seq)
        if result.conflicts:
            self._records.wrong.append(f"{agent.name}: {agent.branch} reverts {done.first_seq}: {result.conflicts}")


@dataclass
class Branch:
    """The changes that a branch has after each of its mutations, as the causes of the original ones."""

    name: str
    known: list[frozenset[str]] = field(default_factory=lambda: [frozenset()])

    @property
    def state(self) -> dict[str, object]:
        """The state that these changes lead to."""
        changes = [change.partition(":")[::2] for change in self.known[-1]]
        deleted = {item for kind, item in changes if kind == "delete"}
        late = [item.partition(" after ") for kind, item in changes if kind == "undone delete"]
        deleted |= {item for item, _, merge in late if merge in self.known[-1]}
        count = sum(kind == "count" for kind, _ in changes)
        items = {item: 1 for kind, item in changes if kind == "add" and item not in deleted}
        return {"items": items, **({"n": count} if count else {})}

    def follow(self, mutation: DecidedMutation, branches: dict[str, Branch]) -> None:
        """Add the changes of the next mutation."""
        known, inner = self.known[-1], mutation.mutation
        if inner.takes_back is not None:
            known = self._without(inner.takes_back.first, inner.takes_back.last)
        elif inner.merged is not None:
            known |= branches[inner.merged.branch].known[inner.merged.seq]
            known |= {self._merge_name(len(self.known))}
        elif mutation.cause.startswith(("add:", "delete:", "count:")):
            known |= {mutation.cause}
        self.known.append(known)

    def _without(self, first: int, last: int) -> frozenset[str]:
        """Return the changes without those that some mutations brought, and without deletions of items among them.

        Those deletions count again if the merge itself returns, which it does once the other branch has merged it back.
        """
        brought = self.known[last] - self.known[first - 1]
        gone = {change.replace("add:", "delete:") for change in brought if change.startswith("add:")}
        undone = {f"undone {change} after {self._merge_name(last)}" for change in gone & self.known[-1] - brought}
        return (self.known[-1] - brought - gone) | undone

    def _merge_name(self, seq: int) -> str:
        return f"merge:{self.name}-{seq}"


async def broken(cluster: SimCluster, records: MergeRecords, living: Sequence[str]) -> list[str]:
    """Return violated guarantees of a healed cluster, once all nodes are equal."""
    complaints = [*records.wrong]
    async with cluster.connect(NAMESPACE, actor="judge") as client:
        for name, names in BRANCHES.items():
            try:
                logs = {branch: [each async for each in client.agent(name, branch=branch).log()] for branch in names}
            except NotFound:
                continue  # the faults left no time to create it
            for branch, expected in _expected(logs).items():
                for node in living:
                    complaints += await _compare(cluster, node, name, branch, expected)
    return complaints


def _expected(logs: dict[str, list[DecidedMutation]]) -> dict[str, dict[str, object]]:
    branches = {branch: Branch(branch) for branch in logs}
    for branch, mutation in sorted(_in_order(logs), key=lambda each: (each[1].revision.position, each[0])):
        branches[branch].follow(mutation, branches)
    return {branch: each.state for branch, each in branches.items()}


def _in_order(logs: dict[str, list[DecidedMutation]]) -> Iterator[tuple[str, DecidedMutation]]:
    for branch, log in logs.items():
        for mutation in log:
            yield branch, mutation


async def _compare(cluster: SimCluster, node: str, name: str, branch: str, expected: dict[str, object]) -> list[str]:
    async with cluster.connect(NAMESPACE, nodes=[node], consistency=Consistency.LOCAL) as client:
        state = (await client.agent(name, branch=branch).read()).state
    return [] if state == expected else [f"{node}: {branch} of {name} is {state}, and must be {expected}"]
