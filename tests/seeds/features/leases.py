"""Clients that hold leases and keep writing after they lost them, and checks of the fencing.

- A holder writes with its epoch (the fencing token) until a node refuses that, whatever its own clock says. Sometimes
  it stops renewing without a release, as a frozen process would.
- Another client writes to the same agents without leases.
- Each write appends its own epoch, so the log shows which lease it used.
"""

from __future__ import annotations

import asyncio
import random
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from tallystick import Client, Lease, LeaseChange, LeaseEvent, Mutation, ops
from tallystick._model.convert import mutation_message
from tallystick.errors import NotFound, Refused, StaleOwner, TallystickError
from tallystick.v1 import common_pb2, state_pb2
from tallystick_node.sim.cluster import SimCluster

AGENTS: Final = 2
HOLDERS: Final = 3
NO_LEASE: Final = 0
PAUSE_S: Final = 0.3
"""Average time between two writes of a holder."""
_TTLS_S: Final = (1.0, 1.5, 3.0)
_ROUNDS: Final = 12
"""Maximum number of writes under one lease."""
_FROZEN: Final = 0.3
"""Share of leases whose holder stops renewing."""


@dataclass
class LeaseRecords:
    """Operations and their outcomes.

    Attributes:
        acquired: agent, epoch and holder of each acknowledged acquisition.
        written: agent and element of each acknowledged write.
        watched: events of leases.
        wrong: wrong answers.
    """

    acquired: list[tuple[str, int, str]] = field(default_factory=list)
    written: list[tuple[str, str]] = field(default_factory=list)
    watched: list[LeaseEvent] = field(default_factory=list)
    wrong: list[str] = field(default_factory=list)


class LeaseClient:
    """Client that competes for leases, or writes without any."""

    def __init__(self, cluster: SimCluster, records: LeaseRecords, name: str, rng: random.Random) -> None:
        self._cluster = cluster
        self._records = records
        self._name = name
        self._rng = rng
        self._count = 0

    async def run(self, client: Client, ends_s: float) -> None:
        """Acquire leases and write until the time is over."""
        while self._cluster.now_s < ends_s:
            await asyncio.sleep(self._rng.expovariate(1 / PAUSE_S))
            ttl_s = self._rng.choice(_TTLS_S)
            with suppress(TallystickError):
                async with client.agent(f"only-{self._name}").lease(ttl_s=ttl_s):  # renewed with the next one
                    await self._compete(client, ttl_s, ends_s)

    async def _compete(self, client: Client, ttl_s: float, ends_s: float) -> None:
        """Acquire a lease for which others compete, and write under it."""
        agent = client.agent(_agent(self._rng))
        lease = agent.lease(ttl_s=ttl_s, wait_s=self._rng.choice((0.0, 2.0, 5.0)))
        await lease.__aenter__()
        self._records.acquired.append((agent.name, lease.epoch, lease.holder))
        is_frozen = self._rng.random() < _FROZEN
        if is_frozen and lease._keeping is not None:
            lease._keeping.cancel()
        await self._block_peer(client, agent.name, lease, ends_s)
        if not is_frozen:
            await lease.__aexit__(None, None, None)

    async def run_without(self, client: Client, ends_s: float) -> None:
        """Write without a lease until the time is over."""
        while self._cluster.now_s < ends_s:
            await asyncio.sleep(self._rng.expovariate(1 / (2 * PAUSE_S)))
            await self._write(client, _agent(self._rng), NO_LEASE)

    async def _block_peer(self, client: Client, agent: str, lease: Lease, ends_s: float) -> None:
        for _ in range(_ROUNDS):
            if not await self._write(client, agent, lease.epoch):
                if lease._confirmed_s + lease.ttl_s > self._cluster.now_s:
                    self._records.wrong.append(f"{lease} of {agent} was given up before its time")
                return
            if self._cluster.now_s > ends_s:
                return
            await asyncio.sleep(self._rng.expovariate(1 / PAUSE_S))

    async def _write(self, client: Client, agent: str, epoch: int) -> bool:
        """Append an element; return False if the epoch is no longer valid."""
        self._count += 1
        element = f"{epoch}:{self._name}.{self._count}"
        calls = client._calls
        request = state_pb2.AppendRequest(
            agent=common_pb2.AgentRef(namespace=client.namespace, agent=agent),
            mutations=[mutation_message(Mutation.of(ops.append("/log", element)))],
            idempotency_key=calls.runtime.new_key(),
            epoch=epoch,
            actor=self._name,
        )
        try:
            await calls.write(lambda node: node.state.Append, request, key=request.idempotency_key, timeout_s=None)
        except StaleOwner:
            return False
        except TallystickError:
            return True
        self._records.written.append((agent, element))
        return True


def _agent(rng: random.Random) -> str:
    return f"leased-{rng.randrange(AGENTS)}"


async def broken(client: Client, records: LeaseRecords, within_s: float) -> list[str]:
    """Return violated guarantees. Call it after the cluster is healed and the watch has delivered everything."""
    complaints = [*records.wrong, *_of_events(records)]
    for number in range(AGENTS):
        agent = f"leased-{number}"
        complaints += await _of_log(client, agent, records)
        try:
            async with client.agent(agent).lease(wait_s=within_s):
                pass
        except Refused as error:
            complaints.append(f"the lease of {agent} does not end: {error}")
    return complaints


def _of_events(records: LeaseRecords) -> Iterator[str]:
    """Check that epochs increase by one, and that leases are acquired only when free and end only when held."""
    held: dict[str, LeaseEvent] = {}
    epochs: dict[str, int] = {}
    for event in records.watched:
        before = held.pop(event.agent, None)
        if event.change is LeaseChange.ACQUIRED:
            if before is not None:
                yield f"{event.holder} acquired {event.agent} while {before.holder} held it"
            if event.epoch != epochs.get(event.agent, 0) + 1:
                yield f"epoch {event.epoch} of {event.agent} came after {epochs.get(event.agent, 0)}"
            epochs[event.agent], held[event.agent] = event.epoch, event
        elif before is None or (before.epoch, before.holder) != (event.epoch, event.holder):
            yield f"epoch {event.epoch} of {event.agent} ended and was not held"
    known = {
        (event.agent, event.epoch, event.holder) for event in records.watched if event.change is LeaseChange.ACQUIRED
    }
    for acquired in records.acquired:
        if acquired not in known:
            yield f"{acquired} was acknowledged and not watched"


async def _of_log(client: Client, agent: str, records: LeaseRecords) -> list[str]:
    """Check that each write was committed while its epoch was valid, and that acknowledged ones appear exactly once."""
    events = [event for event in records.watched if event.agent == agent]
    positions = [event.revision.position for event in events]
    written: Counter[str] = Counter()
    complaints = []
    try:
        entries = [entry async for entry in client.agent(agent).log()]
    except NotFound:
        entries = []
    for entry in entries:
        element = str(entry.operations[0].value)
        written[element] += 1
        last = bisect_right(positions, entry.revision.position) - 1
        is_held = last >= 0 and events[last].change is LeaseChange.ACQUIRED
        allowed = events[last].epoch if is_held else NO_LEASE
        if int(element.partition(":")[0]) != allowed:
            complaints.append(f"{element} stands in {agent} where epoch {allowed} could write")
    for name, element in records.written:
        if name == agent and written[element] != 1:
            complaints.append(f"{element} was acknowledged and is {written[element]} times in {agent}")
    return complaints
