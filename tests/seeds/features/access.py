"""An administrator who changes the access rules while guests write and read, and checks that the rules held.

Each change and the writes of the guests begin at about the same time, at any nodes. The checks compare the position of
each write with those of the changes. All other clients are administrators, and must not notice the changes.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from tallystick import JSON, Client, Revision, ops
from tallystick.errors import Denied, NotFound, Unavailable, Undecided
from tallystick_node.sim.cluster import SimCluster

ADMIN: Final = "client"
"""Identity of all clients but the guests."""
NAMESPACE: Final = "guarded"
GUESTS: Final = ("guest-0", "guest-1")
PAUSE_S: Final = 0.5
"""Average time between two changes."""
CALL_S: Final = 2.0
_APART_S: Final = 0.01
"""Maximum time between the starts of a change and a write: about that of a commit."""


@dataclass
class AccessRecords:
    """Recorded outcomes.

    Attributes:
        changes: revision of each acknowledged change, and the guests who have rights from then on.
        pending: the guests of a change that is not acknowledged yet.
        written, denied: causes of the writes that were acknowledged, and of those that were refused.
        wrong: wrong answers.
    """

    changes: list[tuple[Revision, frozenset[str]]] = field(default_factory=list)
    pending: frozenset[str] | None = None
    written: set[str] = field(default_factory=set)
    denied: set[str] = field(default_factory=set)
    wrong: list[str] = field(default_factory=list)


class Administrator:
    """Changes the rules, and lets the guests write meanwhile."""

    def __init__(self, cluster: SimCluster, records: AccessRecords, rng: random.Random) -> None:
        self._cluster = cluster
        self._records = records
        self._rng = rng
        self._writes = 0

    async def run(self, ends_s: float) -> None:
        """Change the rules until the time is over."""
        records = self._records
        while self._cluster.now_s < ends_s:
            await asyncio.sleep(self._rng.expovariate(1 / PAUSE_S))
            if records.pending is None:
                records.pending = frozenset(guest for guest in GUESTS if self._rng.random() < 0.5)
            await asyncio.gather(self._change(), *map(self._write, GUESTS))
            if records.pending is None:
                await asyncio.gather(*(self._read(guest) for guest in GUESTS if guest not in records.changes[-1][1]))

    def _connect(self, identity: str) -> Client:
        """Return a client whose first call goes to any node, also one that is behind."""
        nodes = [self._rng.choice(self._cluster.node_ids)]
        return self._cluster.connect(NAMESPACE, nodes=nodes, timeout_s=CALL_S, identity=identity)

    async def _change(self) -> None:
        await asyncio.sleep(self._rng.uniform(0, _APART_S))
        with contextlib.suppress(Unavailable, Undecided):
            async with self._connect(ADMIN) as client:
                await _finish_change(client, self._records)

    async def _write(self, guest: str) -> None:
        await asyncio.sleep(self._rng.uniform(0, _APART_S))
        self._writes += 1
        cause = f"write-{self._writes}"
        try:
            async with self._connect(guest) as client:
                await client.agent(guest).append(ops.increment("/n"), cause=cause)
        except Denied:
            self._records.denied.add(cause)
        except Unavailable, Undecided:
            return
        else:
            self._records.written.add(cause)

    async def _read(self, guest: str) -> None:
        with contextlib.suppress(Denied, Unavailable):
            async with self._connect(guest) as client:
                with contextlib.suppress(NotFound):
                    await client.agent(guest).read()
            self._records.wrong.append(f"{guest} has read after the rules {self._records.changes[-1][0]} refused it")


async def _finish_change(client: Client, records: AccessRecords) -> None:
    """Send the pending change. It has the same key each time, so the answer has the position of its only commit."""
    if records.pending is None:
        return
    grants: list[JSON] = [{"to": [ADMIN], "may": ["admin"]}]
    grants += [{"to": [guest], "may": ["read", "write"], "namespace": NAMESPACE} for guest in sorted(records.pending)]
    revision = await client.access.set(
        {"format": 1, "mode": "enforce", "grants": grants},
        expected=records.changes[-1][0] if records.changes else Revision(1, 0),
        idempotency_key=f"change-{len(records.changes)}",
    )
    records.changes.append((revision, records.pending))
    records.pending = None


async def broken(cluster: SimCluster, records: AccessRecords, living: Sequence[str]) -> list[str]:
    """Return violated guarantees. Call it after the cluster is healed."""
    if not records.changes and records.pending is None:
        return []
    complaints, found = list(records.wrong), []
    async with cluster.connect(NAMESPACE, actor="judge") as client:
        await _finish_change(client, records)
        for guest in GUESTS:
            with contextlib.suppress(NotFound):
                found += [(guest, entry.cause, entry.revision.position) async for entry in client.agent(guest).log()]
    for guest, cause, position in found:
        before = [(revision, guests) for revision, guests in records.changes if revision.position < position]
        if before and guest not in before[-1][1]:
            complaints.append(f"{guest} wrote at position {position}, after the rules {before[-1][0]} refused it")
        if cause in records.denied:
            complaints.append(f"the {cause} of {guest} was refused, and is at position {position}")
    causes = [cause for _, cause, _ in found]
    lost = [cause for cause in sorted(records.written) if causes.count(cause) != 1]
    complaints += [f"the {cause} was acknowledged, and is there {causes.count(cause)} times" for cause in lost]
    await cluster.wait_equal(among=living)
    newest = records.changes[-1][0].position
    for name in living:
        node = cluster.nodes[name]._node
        if node is not None and node._parts.access.position != newest:
            complaints.append(f"node {name} follows the rules at {node._parts.access.position}, not those at {newest}")
    return complaints
