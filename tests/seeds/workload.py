"""Workload of a seed: clients that use all features at once, while faults are injected.

Every operation and its outcome are recorded in a `History`, which `checks.py` examines. Each worker has its own client
and waits for each answer, so it is one session. Operations of a stream run concurrently, so each is recorded as a
process of its own.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final, Literal

from tallystick import Client, Consistency, Revision, ops
from tallystick._model.events import CheckpointEvent, ContextEvent, LeaseEvent, MutationEvent
from tallystick._model.log import Appended
from tallystick.agents.agent import Agent
from tallystick.errors import Conflict, TallystickError, Unavailable, Undecided
from tallystick.testing.history import Call, History
from tallystick.testing.watches import Event
from tallystick_node.sim.cluster import SimCluster
from tests.seeds.features import (
    branches,
    causality,
    contexts,
    document_editing,
    leases,
    merges,
    outboxes,
    payloads,
    payments,
    retention,
    schemas,
    teams,
)
from tests.seeds.features.access import AccessRecords, Administrator
from tests.seeds.features.branches import BranchClient, BranchRecords
from tests.seeds.features.causality import CausalityClient, CausalityRecords
from tests.seeds.features.context_admin import ContextAdmin
from tests.seeds.features.contexts import ContextRecords
from tests.seeds.features.document_editing import Editor, EditRecords, Edits
from tests.seeds.features.erasures import Eraser, ErasureRecords
from tests.seeds.features.leases import LeaseClient, LeaseRecords
from tests.seeds.features.merges import MergeClient, MergeRecords
from tests.seeds.features.offline_editing import PLACES, OfflineEditor
from tests.seeds.features.outboxes import OutboxRecords, RoamingClient
from tests.seeds.features.payloads import PayloadClient, PayloadRecords
from tests.seeds.features.payments import PayingClient, PaymentRecords
from tests.seeds.features.retention import RetentionClient, RetentionRecords
from tests.seeds.features.schemas import SchemaClient, SchemaRecords
from tests.seeds.features.steps import STEPPERS, StepClient, StepRecords
from tests.seeds.features.teams import TeamRecords, TransferClient

NAMESPACE: Final = "demo"
WORKERS: Final = 4
KEYS: Final = 2
"""Number of agents of each kind."""
PAUSE_S: Final = 0.15
"""Average time between two operations of a worker."""
CALL_S: Final = 4.0
"""Timeout of a worker's calls."""
APPENDED_WITH: Final = "with-"
"""Start of the names of checkpoints that were appended with a mutation."""
_BATCH: Final = 4

_CONSISTENCIES: Final = (
    Consistency.LINEARIZABLE,
    Consistency.LINEARIZABLE,
    Consistency.SESSION,
    Consistency.LOCAL,
)
_WORDS: Final[dict[Consistency, Literal["linearizable", "session", "local"]]] = {
    Consistency.LINEARIZABLE: "linearizable",
    Consistency.SESSION: "session",
    Consistency.LOCAL: "local",
}


@dataclass
class Records:
    """Operations and their outcomes.

    Attributes:
        history: operations; the keys `list-*`, `count-*` and `cell-*` are agents.
        acknowledged: agent and element of each acknowledged append.
        checkpoints: agent and name of each acknowledged checkpoint.
        watched: events of agents, in the order of the watch.
        contexts: creation and deletion of contexts.
        leases: agents with leases.
        steps: agents with steps and turns.
        teams: agents that transfer money by transactions.
        payloads: agents that refer to payloads.
        schemas: agents whose states and events have schemas.
        retention: agents whose history is removed.
        causality: agents that read each other.
        edits: edits of shared documents, by guid.
        branches: agents with branches.
        merges: agents whose branches are merged.
        outboxes: an agent that works offline.
        payments: an agent that pays on several branches.
        access: changes of the access rules.
        erasures: agents that were erased.
    """

    history: History = field(default_factory=History)
    acknowledged: list[tuple[str, str]] = field(default_factory=list)
    checkpoints: list[tuple[str, str]] = field(default_factory=list)
    watched: list[Event] = field(default_factory=list)
    contexts: ContextRecords = field(default_factory=ContextRecords)
    leases: LeaseRecords = field(default_factory=LeaseRecords)
    steps: StepRecords = field(default_factory=StepRecords)
    teams: TeamRecords = field(default_factory=TeamRecords)
    payloads: PayloadRecords = field(default_factory=PayloadRecords)
    schemas: SchemaRecords = field(default_factory=SchemaRecords)
    retention: RetentionRecords = field(default_factory=RetentionRecords)
    causality: CausalityRecords = field(default_factory=CausalityRecords)
    edits: Edits = field(default_factory=lambda: defaultdict(EditRecords))
    branches: BranchRecords = field(default_factory=BranchRecords)
    merges: MergeRecords = field(default_factory=MergeRecords)
    outboxes: OutboxRecords = field(default_factory=OutboxRecords)
    payments: PaymentRecords = field(default_factory=PaymentRecords)
    access: AccessRecords = field(default_factory=AccessRecords)
    erasures: ErasureRecords = field(default_factory=ErasureRecords)


class Workload:
    """Workload of one cluster; `run` fills `records`.

    Args:
        basic: only read and write agents.
        changes_rules: also change the access rules; the cluster's clients must have the identity `access.ADMIN`.
        erases: also erase agents.
    """

    def __init__(
        self,
        cluster: SimCluster,
        seconds: float,
        *,
        basic: bool = False,
        changes_rules: bool = False,
        erases: bool = False,
    ) -> None:
        self._cluster = cluster
        self._ends_s = cluster.now_s + seconds
        self._basic = basic
        self._changes_rules = changes_rules
        self._erases = erases
        self.records = Records()
        self._roamers: list[OfflineEditor] = []
        if cluster.has_contexts and cluster.folder is not None:
            for place in PLACES:
                rng = random.Random(cluster.rng.random())
                self._roamers.append(OfflineEditor(cluster, self.records.edits, rng, cluster.folder, place))
        self._roaming: RoamingClient | None = None
        if not basic and cluster.folder is not None:
            rng = random.Random(cluster.rng.random())
            self._roaming = RoamingClient(cluster, self.records.outboxes, rng, cluster.folder)

    async def reconnect(self) -> None:
        """Reconnect the offline editors after everything is healed, and after the document was shrunk once more.

        A compaction needs all voters, so few succeed while there are faults.
        """
        if self._roamers:
            async with self._cluster.connect(NAMESPACE, timeout_s=CALL_S, actor="keeper") as client:
                admin = ContextAdmin(self._cluster, self.records.contexts, random.Random(self._cluster.rng.random()))
                with contextlib.suppress(TallystickError):
                    await admin.shrink(client)
        for roamer in self._roamers:
            await roamer.reconnect()

    async def send_outbox(self, client: Client) -> None:
        """Send what an outbox still has, after everything is healed."""
        if self._roaming is not None:
            await self._roaming.finish(client)

    async def run(self) -> None:
        """Run all clients until the time is over."""
        async with asyncio.TaskGroup() as workers:
            for number in range(WORKERS):
                rng = random.Random(self._cluster.rng.random())
                workers.create_task(self._work(f"worker-{number}", rng))
            if self._changes_rules:
                rng = random.Random(self._cluster.rng.random())
                workers.create_task(Administrator(self._cluster, self.records.access, rng).run(self._ends_s))
            if self._erases:
                workers.create_task(Eraser(self._cluster, self.records.erasures).run(self._ends_s))
            if self._cluster.has_contexts:
                self._start_editors(workers)
            if self._basic:
                return
            for number in range(leases.HOLDERS + 1):
                rng = random.Random(self._cluster.rng.random())
                workers.create_task(self._own(f"holder-{number}", rng, knows_leases=number < leases.HOLDERS))
            for number in range(STEPPERS):
                rng = random.Random(self._cluster.rng.random())
                workers.create_task(self._do_once(f"stepper-{number}", rng))
            for number in range(branches.FORKERS):
                rng = random.Random(self._cluster.rng.random())
                workers.create_task(self._fork(f"forker-{number}", rng))
            for number in range(merges.MERGERS):
                rng = random.Random(self._cluster.rng.random())
                workers.create_task(self._merge(f"merger-{number}", rng))
            for number in range(teams.PAYERS):
                rng = random.Random(self._cluster.rng.random())
                workers.create_task(self._pay(f"payer-{number}", rng))
            for number in range(payloads.PUTTERS):
                rng = random.Random(self._cluster.rng.random())
                workers.create_task(self._store(f"putter-{number}", rng))
            for number in range(schemas.WRITERS):
                rng = random.Random(self._cluster.rng.random())
                workers.create_task(self._limit(f"limited-{number}", rng))
            for number in range(retention.SHEDDERS):
                rng = random.Random(self._cluster.rng.random())
                workers.create_task(self._shed(f"shedder-{number}", rng))
            for number in range(causality.KNOWERS):
                rng = random.Random(self._cluster.rng.random())
                knower = CausalityClient(self._cluster, self.records.causality, f"{causality.PREFIX}{number}", rng)
                workers.create_task(knower.run(self._ends_s))
            if self._roaming is not None:
                workers.create_task(self._roam(self._roaming))
            for number in range(payments.PAYERS):
                rng = random.Random(self._cluster.rng.random())
                workers.create_task(self._pay_invoices(f"invoice-payer-{number}", rng))

    def _start_editors(self, workers: asyncio.TaskGroup) -> None:
        guid = self._cluster.rng.randbytes(16)
        self.records.contexts.asked[guid] = document_editing.NAME
        for number in range(document_editing.EDITORS):
            rng = random.Random(self._cluster.rng.random())
            workers.create_task(self._share(f"editor-{number}", guid, rng))
        for roamer in self._roamers:
            workers.create_task(roamer.run(self._ends_s))
        workers.create_task(self._keep(random.Random(self._cluster.rng.random())))

    async def watch(self) -> None:
        """Watch all events from the beginning until cancelled."""
        async with self._cluster.connect(NAMESPACE, timeout_s=CALL_S, actor="watcher") as client:
            async for event in client.watch(after=Revision(1, 0)):
                if branches.is_forked(event):
                    self.records.branches.watched.append(event)
                elif payloads.is_let_go(event) or outboxes.is_of_branch(event) or payments.is_payment(event):
                    continue
                elif isinstance(event, MutationEvent):
                    self.records.watched.append(watched_mutation(event.agent, event.mutation.revision.position))
                elif isinstance(event, CheckpointEvent):
                    self.records.watched.append(watched_checkpoint(event.agent, event.checkpoint.revision.position))
                elif isinstance(event, LeaseEvent):
                    self.records.leases.watched.append(event)
                elif isinstance(event, ContextEvent):
                    self.records.contexts.watched.append(event)

    async def _own(self, name: str, rng: random.Random, *, knows_leases: bool) -> None:
        async with self._cluster.connect(NAMESPACE, timeout_s=CALL_S, actor=name) as client:
            holder = LeaseClient(self._cluster, self.records.leases, name, rng)
            await (holder.run if knows_leases else holder.run_without)(client, self._ends_s)

    async def _do_once(self, name: str, rng: random.Random) -> None:
        async with self._cluster.connect(NAMESPACE, timeout_s=CALL_S, actor=name) as client:
            await StepClient(self.records.steps, client, name, rng).run(self._cluster, self._ends_s)

    async def _roam(self, roaming: RoamingClient) -> None:
        async with self._cluster.connect(NAMESPACE, timeout_s=CALL_S, actor="roaming") as client:
            await roaming.run(client, self._ends_s)

    async def _pay_invoices(self, name: str, rng: random.Random) -> None:
        async with self._cluster.connect(NAMESPACE, timeout_s=CALL_S, actor=name) as client:
            await PayingClient(self.records.payments, client, rng).run(self._cluster, self._ends_s)

    async def _fork(self, name: str, rng: random.Random) -> None:
        async with self._cluster.connect(NAMESPACE, timeout_s=CALL_S, actor=name) as client:
            await BranchClient(self._cluster, self.records.branches, name, rng).run(client, self._ends_s)

    async def _merge(self, name: str, rng: random.Random) -> None:
        async with self._cluster.connect(merges.NAMESPACE, timeout_s=CALL_S, actor=name) as client:
            await MergeClient(self.records.merges, client, name, rng).run(self._cluster, self._ends_s)

    async def _pay(self, name: str, rng: random.Random) -> None:
        async with self._cluster.connect(NAMESPACE, timeout_s=CALL_S, actor=name) as client:
            await TransferClient(self.records.teams, client, name, rng).run(self._cluster, self._ends_s)

    async def _store(self, name: str, rng: random.Random) -> None:
        async with self._cluster.connect(NAMESPACE, timeout_s=CALL_S, actor=name) as client:
            await PayloadClient(self._cluster, self.records.payloads, client, name, rng).run(self._ends_s)

    async def _limit(self, name: str, rng: random.Random) -> None:
        async with self._cluster.connect(NAMESPACE, timeout_s=CALL_S, actor=name) as client:
            await SchemaClient(self._cluster, self.records.schemas, client, rng).run(self._ends_s)

    async def _shed(self, name: str, rng: random.Random) -> None:
        async with self._cluster.connect(retention.NAMESPACE, timeout_s=CALL_S, actor=name) as client:
            await RetentionClient(self._cluster, self.records.retention, client, name, rng).run(self._ends_s)

    async def _share(self, name: str, guid: bytes, rng: random.Random) -> None:
        async with self._cluster.connect(NAMESPACE, timeout_s=CALL_S, actor=name) as client:
            while not await contexts.create_as(client, self.records.contexts, guid, document_editing.NAME):
                await asyncio.sleep(rng.expovariate(1 / PAUSE_S))
                if self._cluster.now_s > self._ends_s:
                    return
            await Editor(self._cluster, self.records.edits, name, rng).run(client, self._ends_s)

    async def _keep(self, rng: random.Random) -> None:
        async with self._cluster.connect(NAMESPACE, timeout_s=CALL_S, actor="keeper") as client:
            await ContextAdmin(self._cluster, self.records.contexts, rng).run(client, self._ends_s)

    async def _work(self, name: str, rng: random.Random) -> None:
        async with self._cluster.connect(NAMESPACE, timeout_s=CALL_S, actor=name) as client:
            worker = _Worker(self._cluster, self.records, client, name, rng)
            while self._cluster.now_s < self._ends_s:
                await asyncio.sleep(rng.expovariate(1 / PAUSE_S))
                await worker.act()


def watched_mutation(agent: str, revision: int) -> Event:
    """Return a mutation as an event for the check of watches."""
    return Event(revision, agent, "mutation")


def watched_checkpoint(agent: str, revision: int) -> Event:
    """Return a checkpoint as an event for the check of watches."""
    return Event(revision, agent, "checkpoint")


class _Worker:
    """Client that appends, increments, compares and sets, reads, takes checkpoints and streams."""

    def __init__(self, cluster: SimCluster, records: Records, client: Client, name: str, rng: random.Random) -> None:
        self._cluster = cluster
        self._records = records
        self._client = client
        self._name = name
        self._rng = rng
        self._count = 0

    async def act(self) -> None:
        """Run one operation, or one stream with several."""
        action: Callable[[], Awaitable[None]] = self._rng.choices(
            (
                self._append,
                self._increment,
                self._compare_and_set,
                self._read,
                self._checkpoint,
                self._stream,
                self._context,
            ),
            (4, 3, 3, 6, 1, 1, 3),
        )[0]
        await action()

    async def _append(self) -> None:
        """Append an element, sometimes with a checkpoint, whose name is then the cause of the mutation."""
        agent, element = self._agent("list"), self._element()
        name = f"{APPENDED_WITH}{element}" if self._count % 3 == 0 and self._reads_checkpoints() else None
        call = self._records.history.begin(self._name, agent.name, "append", element, at_s=self._cluster.now_s)
        asked = agent.append(ops.append("/log", element), cause=name or "", checkpoint=name)
        appended = await self._reported_members(call, asked)
        if appended is not None:
            call.ok(at_s=self._cluster.now_s, result=appended.seq, revision=appended.revision.position)
            self._records.acknowledged.append((agent.name, element))
            if name is not None:
                self._records.checkpoints.append((agent.name, name))

    def _reads_checkpoints(self) -> bool:
        """Whether all nodes know that every member reads appends with checkpoints. Before, they are two commands."""
        nodes = [node._node for node in self._cluster.nodes.values()]
        return all(node is not None and node._parts.replica.version >= 2 for node in nodes)

    async def _increment(self) -> None:
        agent = self._agent("count")
        call = self._records.history.begin(self._name, agent.name, "increment", 1, at_s=self._cluster.now_s)
        appended = await self._reported_members(call, agent.append(ops.increment("/n", 1)))
        if appended is not None:
            call.ok(at_s=self._cluster.now_s, result=appended.seq, revision=appended.revision.position)

    async def _compare_and_set(self) -> None:
        agent, element = self._agent("cell"), self._element()
        try:
            seen = await agent.rehydrate(tail=0)
        except TallystickError:
            return
        known = seen.state.get("v") if isinstance(seen.state, dict) else None
        begun_s = self._cluster.now_s
        call = self._records.history.begin(self._name, agent.name, "cas", [known, element], at_s=begun_s)
        try:
            appended = await self._reported_members(call, agent.append(ops.set("/v", element), expected_seq=seen.seq))
        except Conflict:
            call.ok(at_s=self._cluster.now_s, result=False)
            return
        if appended is not None:
            call.ok(at_s=self._cluster.now_s, result=True, revision=appended.revision.position)

    async def _read(self) -> None:
        kind = self._rng.choice(("list", "count", "cell"))
        await read(self._cluster, self._records, self._agent(kind), self._name, self._rng.choice(_CONSISTENCIES))

    async def _checkpoint(self) -> None:
        agent, name = self._agent("list"), f"checkpoint-{self._element()}"
        try:
            await agent.checkpoint(name)
        except TallystickError:
            return
        self._records.checkpoints.append((agent.name, name))

    async def _context(self) -> None:
        await contexts.act(self._client, self._records.contexts, self._name, self._rng)

    async def _stream(self) -> None:
        agent = self._agent("list")
        elements = [self._element() for _ in range(_BATCH)]
        calls = [
            self._records.history.begin(
                f"{self._name}-{element}", agent.name, "append", element, at_s=self._cluster.now_s
            )
            for element in elements
        ]
        try:
            async with agent.stream(timeout_s=CALL_S) as stream:
                pending = [await stream.append(ops.append("/log", element)) for element in elements]
                for element, call, each in zip(elements, calls, pending, strict=True):
                    appended = await self._reported_members(call, each.result())
                    if appended is not None:
                        call.ok(at_s=self._cluster.now_s, result=appended.seq, revision=appended.revision.position)
                        self._records.acknowledged.append((agent.name, element))
        except TallystickError:
            return  # operations without an answer stay undecided

    async def _reported_members(self, call: Call, asked: Awaitable[Appended]) -> Appended | None:
        try:
            return await asked
        except Undecided:
            call.undecided(at_s=self._cluster.now_s)
        except Unavailable:
            call.failed(at_s=self._cluster.now_s)
        return None

    def _agent(self, kind: str) -> Agent:
        return self._client.agent(f"{kind}-{self._rng.randrange(KEYS)}")

    def _element(self) -> str:
        self._count += 1
        return f"{self._name}.{self._count}"


async def read(cluster: SimCluster, records: Records, agent: Agent, process: str, consistency: Consistency) -> None:
    """Read an agent, and record the result in the history."""
    call = records.history.begin(process, agent.name, "read", at_s=cluster.now_s, consistency=_WORDS[consistency])
    try:
        seen = await agent.rehydrate(tail=0, consistency=consistency)
    except Unavailable:
        call.failed(at_s=cluster.now_s)
        return
    state = seen.state if isinstance(seen.state, dict) else {}
    kind = agent.name.partition("-")[0]
    result = state.get("log", []) if kind == "list" else state.get("n", 0) if kind == "count" else state.get("v")
    call.ok(at_s=cluster.now_s, result=result, revision=seen.revision.position)
