"""Clients that work through an outbox and run steps beside it, and checks that each entry and payment happened once.

- Each process holds the agent's lease, is cut off at random moments, and ends at one. The next one opens the same file.
- Sometimes the file is restored from a copy, and another client writes to the log between two processes.
- Entries set keys of their own, so a second one would be seen in the logs.
"""

from __future__ import annotations

import asyncio
import random
import shutil
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal

from tallystick import Agent, Client, Event, Happened, MutationEvent, Step, ops
from tallystick._model.log import MAIN
from tallystick.errors import Conflict, Refused, TallystickError, Unavailable, Undecided
from tallystick.outbox import Outbox
from tallystick_node.sim.cluster import SimCluster

AGENT: Final = "roaming"
PAUSE_S: Final = 0.2
"""Average time between two operations."""
LIFE_S: Final = 3.0
"""Average duration of a process."""
_PATIENCE_S: Final = 0.5
_TTL_S: Final = 1.5


@dataclass
class OutboxRecords:
    """Entries and payments.

    Attributes:
        kept: entries whose append returned. Each must be in the log or on a branch, or be refused.
        tried: all entries.
        withdrawn: entries whose append was refused, so that they must be nowhere.
        refused: entries that the outbox kept as refused.
        payments: number of payments by effect key.
    """

    kept: set[str] = field(default_factory=set)
    tried: set[str] = field(default_factory=set)
    withdrawn: set[str] = field(default_factory=set)
    refused: set[str] = field(default_factory=set)
    payments: Counter[str] = field(default_factory=Counter)


def is_of_branch(event: Event) -> bool:
    """Whether this is an event of a branch that the outbox made, which the check of the main logs does not have."""
    return isinstance(event, MutationEvent) and event.agent == AGENT and event.branch != MAIN


class RoamingClient:
    """Runs one process after another on the same outbox file."""

    def __init__(self, cluster: SimCluster, records: OutboxRecords, rng: random.Random, folder: Path) -> None:
        self._cluster = cluster
        self._records = records
        self._rng = rng
        self._path = folder / "roaming.outbox"
        self._copy = folder / "roaming.copy"
        self._kept_at_copy: set[str] = set()
        self._count = 0

    async def run(self, client: Client, ends_s: float) -> None:
        """Run processes until the time is over."""
        while self._cluster.now_s < ends_s:
            self._change_file()
            with suppress(TallystickError, TimeoutError):
                if self._rng.random() < 0.2:
                    await client.agent(AGENT).append(ops.set(f"/others/{self._new_key()}", 1))
                async with asyncio.timeout(self._rng.expovariate(1 / LIFE_S)):
                    await self._live(client)
            await asyncio.sleep(self._rng.expovariate(1 / PAUSE_S))

    async def finish(self, client: Client) -> None:
        """Send everything that is left, after the cluster is healed."""
        agent = client.agent(AGENT)
        async with agent.lease(wait_s=30.0), agent.outbox(self._path) as box:
            await box.reconcile()
            self._record_refused(box)

    def _change_file(self) -> None:
        """Take a copy of the closed file, or restore it. Entries since the copy may then be lost."""
        choice = self._rng.random()
        if choice < 0.2 and self._path.exists():
            shutil.copy(self._path, self._copy)
            self._kept_at_copy = set(self._records.kept)
        elif choice > 0.9 and self._copy.exists():
            shutil.copy(self._copy, self._path)
            self._records.kept &= self._kept_at_copy

    async def _live(self, client: Client) -> None:
        agent = client.agent(AGENT)
        async with agent.lease(ttl_s=_TTL_S, wait_s=3.0), agent.outbox(self._path, patience_s=_PATIENCE_S) as box:
            self._record_refused(box)
            while True:
                await asyncio.sleep(self._rng.expovariate(1 / PAUSE_S))
                act = self._rng.choices(("append", "step", "beside", "offline", "reconcile"), (10, 4, 1, 1, 3))[0]
                with suppress(Unavailable, Undecided, Refused):
                    await self._act(act, agent, box)

    async def _act(self, act: str, agent: Agent, box: Outbox) -> None:
        match act:
            case "append":
                await self._append(box)
            case "step":
                change = ops.set(f"/beside/{self._new_key()}", 1)
                name = f"pay-{self._rng.randrange(12)}"
                await agent.step(name, self._pay, on_ambiguous=self._ask_bank, change=change)
            case "beside":
                await agent.append(ops.set(f"/beside/{self._new_key()}", 1))
            case "offline":
                await box.go_offline()
            case _:
                how: Literal["branch", "rebase"] = self._rng.choice(("branch", "rebase"))
                await box.reconcile(on_interference=how)
                self._record_refused(box)

    async def _append(self, box: Outbox) -> None:
        key = self._new_key()
        self._records.tried.add(key)
        try:
            await box.append(ops.set(f"/done/{key}", 1))
        except Conflict:
            self._records.withdrawn.add(key)
            raise
        self._records.kept.add(key)

    def _record_refused(self, box: Outbox) -> None:
        entries = (mutation for entry in box.refused for mutation in entry.mutations)
        self._records.refused |= {
            operation.path.rpartition("/")[2] for each in entries for operation in each.operations
        }

    async def _pay(self, *, effect_key: str) -> str:
        await asyncio.sleep(self._rng.expovariate(1 / PAUSE_S))
        self._records.payments[effect_key] += 1
        return effect_key

    def _ask_bank(self, step: Step) -> Happened | None:
        return Happened(step.effect_key) if self._records.payments[step.effect_key] else None

    def _new_key(self) -> str:
        self._count += 1
        return f"e{self._count}"


async def broken(client: Client, records: OutboxRecords) -> list[str]:
    """Return violated guarantees, after `RoamingClient.finish`."""
    agent = client.agent(AGENT)
    found: Counter[str] = Counter()
    if not records.tried:
        return []
    logs = {info.name: info.fork_seq async for info in agent.branches()}
    for branch, fork_seq in logs.items():
        async for mutation in agent.on_branch(branch).log(after_seq=fork_seq):
            paths = {operation.path for operation in mutation.operations if operation.path.startswith("/done/")}
            found.update(path.removeprefix("/done/") for path in paths)
            found.update(key for each in mutation.operations if each.path == "/done" for key in _keys(each.value))
    return list(_complaints(records, found))


def _keys(value: object) -> list[str]:
    return list(value) if isinstance(value, dict) else []


def _complaints(records: OutboxRecords, found: Counter[str]) -> Iterator[str]:
    for key, count in found.items():
        if count > 1:
            yield f"entry {key} was committed {count} times"
        if key in records.withdrawn or key not in records.tried:
            yield f"entry {key} was committed, though its append was refused"
    for key in sorted(records.kept - found.keys() - records.refused):
        yield f"entry {key} was kept, and is neither in the log, nor on a branch, nor refused"
    for key, count in records.payments.items():
        if count > 1:
            yield f"{count} payments for {key}"
