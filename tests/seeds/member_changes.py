"""Changes of the members, asked for as an operator does: by `client.members`."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Final

from tallystick import Client, TallystickError
from tallystick.errors import Undecided
from tallystick_node.consensus.members import Member, Members
from tallystick_node.sim.cluster import SimCluster

CALL_S: Final = 2.0
Change = tuple[str, str]
"""Kind and node."""


class MemberChanges:
    """Asks for changes one after the other, and compares the answers with the log."""

    KINDS: Final = ("add", "promote", "remove", "replace", "transfer")

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._turn = asyncio.Lock()
        self._tasks: list[asyncio.Task[None]] = []
        self._known = set(cluster.node_ids)
        """Nodes whose addresses all clients have. One of them stays, or a client that only watches finds none."""
        self.done: Counter[Change] = Counter()
        self.undecided: Counter[Change] = Counter()

    def ask(self, kind: str, node_ids: Sequence[str]) -> None:
        """Ask for a change of each of these nodes at once, after all earlier changes were answered."""
        self._tasks.append(asyncio.create_task(self._ask(kind, node_ids)))

    async def finish(self) -> None:
        """Wait until all changes were answered."""
        await asyncio.gather(*self._tasks)

    async def _ask(self, kind: str, node_ids: Sequence[str]) -> None:
        async with self._turn, self._cluster.connect(timeout_s=CALL_S, actor="operator") as client:
            await asyncio.gather(*(self._ask_one(client, kind, node_id) for node_id in node_ids))

    async def _ask_one(self, client: Client, kind: str, node_id: str) -> None:
        cluster = self._cluster
        if kind == "remove":
            if self._known <= {node_id}:
                return
            self._known.discard(node_id)
        if node_id not in cluster.nodes:
            await cluster.add_node(node_id)
        try:
            if kind == "add":
                endpoints = (cluster.endpoint(node_id), cluster.peer_endpoint(node_id))
                await client.members.add(node_id, client_endpoint=endpoints[0], peer_endpoint=endpoints[1])
            elif kind == "transfer":
                await client.members.transfer_leadership(node_id)
            else:
                await getattr(client.members, kind)(node_id)
            self.done[kind, node_id] += 1
        except Undecided:
            self.undecided[kind, node_id] += 1
        except TallystickError:
            return  # it did not happen
        if kind == "add":
            cluster.nodes[node_id].start()  # a removed node has ended

    def wrong(self, history: Sequence[Members]) -> Iterator[str]:
        """Compare the answers with all committed members, in order.

        An acknowledged change was so at some time. One that is in the log was not refused.
        """
        found = Counter(change for before, after in pairwise(history) for change in _changes(before, after))
        for change, count in found.items():
            if count > self.done[change] + self.undecided[change]:
                yield f"{' '.join(change)}: {count} times in the log, more than were acknowledged or undecided"
        for kind, node_id in self.done:
            if not any(_is_so(kind, members.get(node_id)) for members in history):
                yield f"{kind} {node_id}: acknowledged, and not in the log"


def _changes(before: Members, after: Members) -> Iterator[Change]:
    """Return what changed, except for replacements, which need not change anything."""
    for node_id in sorted({*before.node_ids, *after.node_ids}):
        old, new = before.get(node_id), after.get(node_id)
        if old is None:
            yield "add", node_id
        elif new is None:
            yield "remove", node_id
        elif old.is_learner and not new.is_learner:
            yield "promote", node_id


def _is_so(kind: str, member: Member | None) -> bool:
    """Return whether a member is as a change leaves it."""
    if kind == "remove":
        return member is None
    return member is not None and member.is_learner == (kind in ("add", "replace"))
