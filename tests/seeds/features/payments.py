"""Clients that pay invoices by steps, on branches and after merges, and checks that each invoice was paid once.

- The bank pays once for each effect key, and counts. A client that dies between payment and result forgets both.
- Each step stores its receipt in the state, in the entry that completes it. Some of these changes are refused, and made
  by a later call. On each branch a receipt is stored once for each completed step.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from tallystick import JSON, Agent, Client, DecidedMutation, Event, Happened, MutationEvent, Operation, Step, ops
from tallystick.errors import NotFound, TallystickError
from tallystick.steps import OnAmbiguous
from tallystick_node.sim.cluster import SimCluster

AGENT: Final = "invoices"
PAYERS: Final = 2
INVOICES: Final = 10
BRANCHES: Final = ("main", "b1", "b2", "b3")
PAUSE_S: Final = 0.3
"""Average time between two operations of a client."""


@dataclass
class PaymentRecords:
    """The bank's books.

    Attributes:
        receipts: by effect key.
        keys: effect keys by invoice.
        told: invoices and receipts that steps returned.
    """

    receipts: dict[str, str] = field(default_factory=dict)
    keys: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    told: list[tuple[str, JSON]] = field(default_factory=list)


class _DiedError(BaseException):
    """The process of the client has ended."""


def is_payment(event: Event) -> bool:
    """Whether this is a mutation of the agent that pays, whose logs are checked here."""
    return isinstance(event, MutationEvent) and event.agent == AGENT


class PayingClient:
    """Runs one process after another, which pay, fork and merge."""

    def __init__(self, records: PaymentRecords, client: Client, rng: random.Random) -> None:
        self._records = records
        self._client = client
        self._rng = rng

    async def run(self, cluster: SimCluster, ends_s: float) -> None:
        """Run operations until `ends_s`, and continue after each death."""
        has_begun = False
        while cluster.now_s < ends_s:
            await asyncio.sleep(self._rng.expovariate(1 / PAUSE_S))
            if not has_begun:
                has_begun = await self._begin()
                continue
            agent = self._client.agent(AGENT, branch=self._rng.choice(BRANCHES))
            act = self._rng.choices((self._pay, self._fork, self._merge), (8, 2, 2))[0]
            with suppress(TallystickError, _DiedError):
                await act(agent)

    async def _begin(self) -> bool:
        """Create the object of receipts before the branches: of two such objects, a merge would keep only one."""
        try:
            await self._client.agent(AGENT).append(ops.set("/receipts", {}), expected_seq=0, idempotency_key="begin")
        except TallystickError:
            return False
        return True

    async def _pay(self, agent: Agent) -> None:
        invoice = f"invoice-{self._rng.randrange(INVOICES)}"
        fate = self._rng.choices(("returns", "dies before", "dies after"), (8, 1, 1))[0]

        def pay(*, effect_key: str) -> str:
            if fate == "dies before":
                raise _DiedError
            self._records.keys[invoice].add(effect_key)
            receipt = self._records.receipts.setdefault(effect_key, f"receipt-{len(self._records.receipts)}")
            if fate == "dies after":
                raise _DiedError
            return receipt

        def store(receipt: JSON) -> list[Operation]:
            return [ops.set(f"/receipts/{invoice}", receipt), ops.increment("/stored")]

        rules: tuple[OnAmbiguous, ...] = ("retry", self._ask_bank)
        expected_seq = self._rng.choice((None, None, self._rng.randrange(20)))
        receipt = await agent.step(
            invoice, pay, on_ambiguous=self._rng.choice(rules), change=store, expected_seq=expected_seq
        )
        self._records.told.append((invoice, receipt))

    def _ask_bank(self, step: Step) -> Happened | None:
        receipt = self._records.receipts.get(step.effect_key)
        return None if receipt is None else Happened(receipt)

    async def _fork(self, agent: Agent) -> None:
        await agent.fork(self._rng.choice(BRANCHES[1:]), at=self._rng.choice((None, self._rng.randrange(1, 20))))

    async def _merge(self, agent: Agent) -> None:
        await agent.history.merge(self._rng.choice(BRANCHES), resolve="ours")


async def broken(client: Client, records: PaymentRecords) -> list[str]:
    """Return violated guarantees, after the cluster is healed."""
    complaints = [f"{invoice} was paid {len(keys)} times" for invoice, keys in records.keys.items() if len(keys) > 1]
    paid = {invoice: records.receipts[key] for invoice, keys in records.keys.items() for key in keys}
    complaints += [f"{invoice} returned {told}" for invoice, told in records.told if told != paid[invoice]]
    agent = client.agent(AGENT)
    try:
        names = [info.name async for info in agent.branches()]
    except NotFound:
        return complaints
    for name in names:
        branch = agent.on_branch(name)
        log = [mutation async for mutation in branch.log()]
        state = (await branch.read()).state
        steps = {step.name: step async for step in branch.steps.list(results=True)}
        complaints += [f"{name}: {complaint}" for complaint in _of_branch(log, state, steps)]
    return complaints


def _of_branch(log: list[DecidedMutation], state: JSON, steps: dict[str, Step]) -> Iterator[str]:
    """Yield errors unless each completed step changed the state once, or its change is known as refused."""
    receipts = state.get("receipts", {}) if isinstance(state, dict) else {}
    stored: Counter[str] = Counter()
    for mutation in log:
        payload = mutation.payload
        if mutation.kind == "step.completed" and mutation.operations and isinstance(payload, dict):
            stored[str(payload["step"])] += 1
    for name, step in steps.items():
        expected = int(step.status == "completed" and step.refused_change is None)
        if stored[name] != expected:
            yield f"the receipt of {name} was stored {stored[name]} times, and the step is {step.status}"
        if expected and (not isinstance(receipts, dict) or receipts.get(name) != step.result):
            yield f"{name} is completed with {step.result}, and the state has {receipts}"
