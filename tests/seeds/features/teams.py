"""Clients that transfer money between agents, and checks of transactions, team checkpoints and rollbacks.

- After each transaction and in each team checkpoint, the balances add up to `TOTAL`.
- The cause of each payment has its id and number of parts, which reveals missing and duplicate parts.
- A payment without an answer is tried again with its key and its parts in another order; some others, too.
- Branches of all agents that start in the middle of a payment have all of it, or nothing.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from tallystick import (
    JSON,
    Client,
    Consistency,
    DecidedMutation,
    Operation,
    OperationKind,
    Revision,
    TeamCheckpoint,
    TeamState,
    Transacted,
    ops,
)
from tallystick.errors import Corrupt, NotFound, Refused, TallystickError, Unavailable, Undecided
from tallystick_node.sim.cluster import SimCluster

PREFIX: Final = "purse-"
PURSES: Final = tuple(f"{PREFIX}{number}" for number in range(4))
EACH: Final = 100
"""Initial balance of each agent."""
TOTAL: Final = EACH * len(PURSES)
PAYERS: Final = 2
PAUSE_S: Final = 0.3
"""Average time between two operations of a client."""

type Parts = dict[str, list[Operation]]
"""Operations of a payment, by agent."""

_BEGIN_KEY: Final = "begin"
_SENT_AGAIN: Final = 0.2
"""Share of answered payments that are sent again."""


@dataclass
class TeamRecords:
    """Operations and their outcomes.

    Attributes:
        paid: ids of acknowledged payments.
        not_paid: ids of payments that were refused or certainly had no effect.
        cuts: acknowledged team checkpoints whose deletion was not requested.
        deleted: names of team checkpoints whose deletion was acknowledged.
        wrong: wrong answers.
        places: revisions of parts of payments.
    """

    paid: set[str] = field(default_factory=set)
    not_paid: set[str] = field(default_factory=set)
    cuts: list[TeamCheckpoint] = field(default_factory=list)
    deleted: set[str] = field(default_factory=set)
    wrong: list[str] = field(default_factory=list)
    places: list[Revision] = field(default_factory=list)


class TransferClient:
    """Client that transfers money between the same agents as others."""

    def __init__(self, records: TeamRecords, client: Client, name: str, rng: random.Random) -> None:
        self._records = records
        self._client = client
        self._team = client.team(PREFIX)
        self._name = name
        self._rng = rng
        self._count = 0

    async def run(self, cluster: SimCluster, ends_s: float) -> None:
        """Run operations until `ends_s`."""
        has_begun = False
        while cluster.now_s < ends_s:
            await asyncio.sleep(self._rng.expovariate(1 / PAUSE_S))
            actions = (
                self._pay,
                self._pay_what_was_read,
                self._cut,
                self._read_cut,
                self._roll_back,
                self._delete_cut,
                self._fork,
            )
            try:
                if has_begun:
                    await self._rng.choices(actions, (8, 8, 3, 2, 2, 1, 2))[0]()
                else:
                    await self._begin()
                    has_begun = True
            except TallystickError:
                continue

    async def _begin(self) -> None:
        """Set the initial balances. All clients send this with the same key, so it takes effect once."""
        async with self._client.transaction(idempotency_key=_BEGIN_KEY) as team:
            for purse in PURSES:
                team.agent(purse).append(ops.set("/n", EACH), cause=f"pay:{_BEGIN_KEY}/{len(PURSES)}")

    async def _pay(self) -> None:
        """Transfer money between several agents; sometimes one part is invalid."""
        await self._transact({}, is_broken=self._rng.random() < 0.2)

    async def _pay_what_was_read(self) -> None:
        """Transfer money only if none of the agents read, including one that takes no part, has changed."""
        heads = {purse: (await self._client.agent(purse).read()).seq for purse in PURSES[:3]}
        await self._transact(heads, is_broken=False)

    async def _transact(self, heads: dict[str, int], *, is_broken: bool) -> None:
        purses = sorted(heads)[:2] or self._rng.sample(PURSES, self._rng.randint(2, len(PURSES)))
        amounts = [self._rng.randint(-9, 9) for _ in purses[1:]]
        self._count += 1
        payment = f"{self._name}.{self._count}"
        parts = {
            purse: [ops.increment("/n", amount)]
            for purse, amount in zip(purses, [-sum(amounts), *amounts], strict=True)
        }
        if is_broken:
            parts[purses[-1]].append(ops.delete("/missing"))
        try:
            done = await self._send(payment, parts, heads)
        except Refused, Unavailable:
            self._records.not_paid.add(payment)
            raise
        except Undecided:
            done = await self._send_again(payment, parts, heads)
        else:
            if self._rng.random() < _SENT_AGAIN:
                again = await self._send_again(payment, parts, heads)
                if not again.replayed or again.revision != done.revision:
                    self._records.wrong.append(f"payment {payment} was repeated, and is another one")
        if is_broken:
            self._records.wrong.append(f"payment {payment} was acknowledged, and a part of it does not fit")
        self._records.paid.add(payment)
        self._records.places += [part.revision for part in done.parts]

    async def _send(self, payment: str, parts: Parts, heads: dict[str, int]) -> Transacted:
        async with self._client.transaction(idempotency_key=payment) as team:
            for purse, seq in heads.items():
                team.agent(purse, expected_seq=seq)
            for purse, operations in parts.items():
                team.agent(purse).append(*operations, cause=f"pay:{payment}/{len(parts)}")
        return team.result

    async def _send_again(self, payment: str, parts: Parts, heads: dict[str, int]) -> Transacted:
        """Repeat a payment with its parts in another order."""
        order = list(parts)
        self._rng.shuffle(order)
        return await self._send(payment, {purse: parts[purse] for purse in order}, heads)

    async def _fork(self) -> None:
        """Start branches in the middle of a payment, and add up their balances."""
        if not self._records.places:
            return
        revision = self._rng.choice(self._records.places)
        self._count += 1
        forked = await self._client.fork_team(PREFIX, f"{self._name}.{self._count}", revision)
        branches = [self._client.agent(each.agent, branch=each.branch) for each in forked]
        states = [(await branch.read()).state for branch in branches]
        found = sum(amount_of(state) for state in states)
        if found != TOTAL:
            self._records.wrong.append(f"on branches at {revision} there are {found}")

    async def _cut(self) -> None:
        self._count += 1
        self._records.cuts.append(await self._team.checkpoint(f"{self._name}.{self._count}"))

    async def _read_cut(self) -> None:
        """Read a team checkpoint at any node."""
        if self._records.cuts:
            cut = self._rng.choice(self._records.cuts)
            states = await self._team.rehydrate(cut.name, consistency=Consistency.SESSION)
            self._records.wrong += complaints_of_states(cut, states)

    async def _roll_back(self) -> None:
        if self._records.cuts:
            await self._team.roll_back(self._rng.choice(self._records.cuts).name)

    async def _delete_cut(self) -> None:
        """Delete a team checkpoint. It is not recorded as existing from here on, since the call may not be answered."""
        if self._records.cuts:
            cut = self._records.cuts.pop(self._rng.randrange(len(self._records.cuts)))
            await self._team.delete_checkpoint(cut.name)
            self._records.deleted.add(cut.name)


def complaints_of_states(cut: TeamCheckpoint, states: Sequence[TeamState]) -> Iterator[str]:
    """Yield errors in the states of a team checkpoint."""
    if [state.member for state in states] != list(cut.members) or any(state.is_gone for state in states):
        yield f"cut {cut.name} has other agents than it had"
    found = sum(amount_of(state.state) for state in states)
    if found != TOTAL:
        yield f"in cut {cut.name} there are {found}"


async def broken(cluster: SimCluster, client: Client, records: TeamRecords, living: Iterable[str]) -> list[str]:
    """Return violated guarantees. Call it after the cluster is healed and all nodes are identical."""
    there = [info.name async for info in client.agents(prefix=PREFIX)]
    entries = [Entry(purse, each) for purse in there async for each in client.agent(purse).log()]
    ledger = Ledger()
    complaints = [*records.wrong, *ledger.follow(entries), *ledger.compare(records)]
    names = {cut.name async for cut in client.team().checkpoints()}
    complaints += [f"cut {name} was deleted and is there" for name in sorted(records.deleted & names)]
    for cut in records.cuts:
        if cut.name not in names:
            complaints.append(f"cut {cut.name} was acknowledged and is not there")
        complaints += ledger.compare_cut(cut)
    for node in living:
        complaints += [f"{node}: {each}" for each in await _local_states(cluster, client.namespace, node, records)]
    return complaints


async def _local_states(cluster: SimCluster, namespace: str, node: str, records: TeamRecords) -> list[str]:
    """Return errors in the team checkpoints as one node has them."""
    complaints: list[str] = []
    async with cluster.connect(namespace, nodes=[node]) as local:
        for cut in records.cuts:
            try:
                states = await local.team().rehydrate(cut.name, consistency=Consistency.LOCAL)
            except (Corrupt, NotFound) as error:
                complaints.append(f"cut {cut.name}: {error}")
            else:
                complaints += complaints_of_states(cut, states)
    return complaints


class Entry(NamedTuple):
    """Mutation of an agent."""

    purse: str
    mutation: DecidedMutation

    @property
    def position(self) -> int:
        """Position at which it was committed."""
        return self.mutation.revision.position


class Ledger:
    """Balances and payments according to the logs of all agents, in the order of their commits."""

    def __init__(self) -> None:
        self._balances: dict[str, int] = {}
        self._seqs: dict[int, dict[str, int]] = {}
        self._payments: dict[str, int] = {}

    def follow(self, entries: Iterable[Entry]) -> Iterator[str]:
        """Yield errors unless each payment is complete and unique, and the sum is `TOTAL` after each transaction."""
        for together in _transactions(sorted(entries, key=lambda entry: entry.position)):
            first, last = together[0].position, together[-1].position
            cause = together[0].mutation.cause
            if last - first + 1 != len(together):
                yield f"{cause} is not at consecutive positions"
            payment, _, parts = cause.removeprefix("pay:").partition("/")
            if cause.startswith("pay:"):
                self._payments[payment] = self._payments.get(payment, 0) + 1
                if len(together) != int(parts):
                    yield f"payment {payment} has {len(together)} of {parts} parts"
            for entry in together:
                self._apply(entry)
            self._seqs[last] = {entry.purse: entry.mutation.seq for entry in together}
            if sum(self._balances.values()) != TOTAL:
                yield f"after {cause} at {last} there are {sum(self._balances.values())}"
        yield from (f"{payment} was paid {count} times" for payment, count in self._payments.items() if count != 1)

    def compare(self, records: TeamRecords) -> Iterator[str]:
        """Yield errors unless acknowledged payments exist and refused ones do not."""
        yield from (f"{payment} was acknowledged and is not there" for payment in records.paid - self._payments.keys())
        yield from (f"{payment} was refused and is there" for payment in records.not_paid & self._payments.keys())

    def compare_cut(self, cut: TeamCheckpoint) -> Iterator[str]:
        """Yield errors unless a team checkpoint has each log up to the checkpoint's position."""
        seqs: dict[str, int] = {}
        for position, changed in self._seqs.items():
            if position < cut.revision.position:
                seqs |= changed
        if seqs != {member.agent: member.seq for member in cut.members}:
            yield f"cut {cut.name} has not the seqs of its position"

    def _apply(self, entry: Entry) -> None:
        for operation in entry.mutation.operations:
            value = operation.value
            match operation.kind:
                case OperationKind.INCREMENT if isinstance(value, int):
                    self._balances[entry.purse] += value
                case OperationKind.SET if isinstance(value, int):
                    self._balances[entry.purse] = value
                case OperationKind.REPLACE if isinstance(value, dict) and isinstance(value["n"], int):
                    self._balances[entry.purse] = value["n"]
                case _:
                    raise ValueError(f"nobody asked for {operation}")


def _transactions(entries: Sequence[Entry]) -> Iterator[list[Entry]]:
    """Group consecutive entries with the same cause; a transaction has at most one entry of each agent."""
    together: list[Entry] = []
    for entry in entries:
        is_next = together and (
            entry.mutation.cause != together[0].mutation.cause or entry.purse in {each.purse for each in together}
        )
        if is_next:
            yield together
            together = []
        together.append(entry)
    if together:
        yield together


def amount_of(state: JSON) -> int:
    """Return the balance in a state of an agent."""
    amount = state.get("n") if isinstance(state, dict) else None
    return amount if isinstance(amount, int) else 0
