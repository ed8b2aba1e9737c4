"""The workflows of a seed: their users, and workers in simulated processes that have faults of their own."""

from __future__ import annotations

import asyncio
import itertools
import random
import statistics
from typing import Final

from tallystick import Client, WorkersLost
from tallystick_node.consensus.limits import CLOCKS_AGREE_S
from tallystick_node.sim.cluster import SimCluster
from tallystick_node.sim.loop import State
from tests.seeds.workflows import checks
from tests.seeds.workflows.frozen_clocks import FrozenClocks
from tests.seeds.workflows.jobs import WITNESS, WORKFLOWS, Fact, Witness, fragile
from tests.seeds.workflows.pauses import LongPauses, patient
from tests.seeds.workflows.permits import LimitedRuns, limited
from tests.seeds.workflows.teams import TEAM_WORKFLOWS, Teams
from tests.seeds.workflows.users import NAMESPACE, Stuck, Users, WorkflowRecords

WORKERS: Final = 2
TTL_S: Final = 1.5
PATIENCE_S: Final = 40.0
"""Time in which a healed cluster must end a further run."""

_CALL_S: Final = 4.0
_FAULT_S: Final = 3.0
"""Average time between two faults of a worker."""
_LOOK_S: Final = 0.05


class WorkflowLoad:
    """Runs from `start` until `finish`. The workers that have lived through the faults must finish the runs."""

    def __init__(self, cluster: SimCluster, ends_s: float) -> None:
        self._cluster, self._ends_s = cluster, ends_s
        self._rng = random.Random(f"workflows {cluster.seed}")
        self._numbers = itertools.count()
        self._workers: dict[int, _Worker] = {}
        self._offsets_s: dict[float, float] = {0.0: cluster.now_s}
        """Each error that cluster time may have had, and since when."""
        self._frozen = FrozenClocks(cluster)
        self.records = WorkflowRecords()
        self._client = cluster.connect(NAMESPACE, timeout_s=_CALL_S, actor="user")
        self._users = Users(self._client, self.records, random.Random(self._rng.random()), lambda: cluster.now_s)
        self._pauses = LongPauses(self._client, lambda: cluster.now_s)
        self._limited = LimitedRuns(self._client, random.Random(f"limits {cluster.seed}"))
        self._teams = Teams(self._client, random.Random(f"teams {cluster.seed}"))
        self._tasks: list[asyncio.Task[None]] = []

    async def run(self) -> None:
        """Start the users and workers, and return when the faults of the workers are over."""
        self._tasks = [asyncio.create_task(each) for each in (self._users.run(), self._watch_clocks())]
        self._tasks.append(asyncio.create_task(self._pauses.run(self._ends_s)))
        self._tasks.append(asyncio.create_task(self._limited.run()))
        if self._cluster.has_contexts:
            self._tasks.append(asyncio.create_task(self._teams.run()))
        await asyncio.gather(*(self._disturb(place, random.Random(self._rng.random())) for place in range(WORKERS)))
        self._users.slow_down()

    async def finish(self) -> list[str]:
        """Let all runs end in the healed cluster, and return the violated guarantees."""
        latest_s = max(self._offsets_s)  # A timer that was set while the clocks were ahead is rightly late.
        for name, node in self._cluster.nodes.items():
            if abs(node.machine.wall_offset_s - latest_s) > CLOCKS_AGREE_S:
                self._cluster.jump_clock(name, latest_s)
        of_limits = await self._limited.broken(self.records.facts, 2 * PATIENCE_S)
        if self._cluster.has_contexts:
            has_lost = any(node.machine.has_lost_documents for node in self._cluster.nodes.values())
            # A compaction whose node has died keeps its plan read-only for up to half of this time.
            if wrong := await self._teams.finish(
                2 * PATIENCE_S, lambda: self.records.facts, has_lost_documents=has_lost
            ):
                return wrong
        finishing = asyncio.create_task(self._users.finish(PATIENCE_S))
        self._tasks.append(finishing)
        living = [worker.task for worker in self._workers.values()]
        done, _ = await asyncio.wait([*self._tasks, *living], return_when=asyncio.FIRST_COMPLETED)
        if complaints := list(self._pauses.broken(self.records.facts, self._clock_error_s)):
            return complaints
        try:
            for task in done:
                task.result()
        except Stuck as stuck:
            return [f"progress: {stuck}"]
        for worker in self._workers.values():
            await worker.stop()
        async with self._cluster.connect(NAMESPACE, timeout_s=PATIENCE_S, actor="judge") as client:
            complaints = await checks.broken(client, self.records, self._clock_error_s)
            return complaints or of_limits or await self._check_blame(client)

    async def _check_blame(self, client: Client) -> list[str]:
        """Only a run that kills its workers fails. This needs a healed cluster, which loses no other workers."""
        runs = [await client.agent(f"fragile-{number}").start(fragile) for number in range(2)]
        killer, facts = self._rng.choice(runs).agent, self.records.facts
        for is_orderly in (True, False, False):
            seen, worker = len(facts), self._new_worker(0)
            for _ in range(round(PATIENCE_S / _LOOK_S)):
                if any(fact.agent == killer for fact in facts[seen:]):
                    break
                await asyncio.sleep(_LOOK_S)
            else:
                return [f"blame: {killer} is not executed again"]
            if is_orderly:
                await worker.stop()
            worker.kill()
        worker = self._new_worker(0)
        ends = await asyncio.gather(*(run.result(timeout_s=PATIENCE_S) for run in runs), return_exceptions=True)
        await worker.stop()
        return [
            f"blame: {run.agent} has ended with {end!r}, and {killer} has killed the workers"
            for run, end in zip(runs, ends, strict=True)
            if not (isinstance(end, WorkersLost) if run.agent == killer else end is None)
        ]

    async def close(self) -> None:
        """End the users and workers."""
        for worker in self._workers.values():
            worker.kill()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._client.close()

    async def _disturb(self, place: int, rng: random.Random) -> None:
        cluster, worker = self._cluster, self._new_worker(place)
        while True:
            await asyncio.sleep(min(rng.expovariate(1 / _FAULT_S), max(0.0, self._ends_s - cluster.now_s)))
            if cluster.now_s >= self._ends_s:
                return
            fault, for_s = rng.choice(("kill", "stop", "pause", "cut")), rng.uniform(0.0, 3 * TTL_S)
            cluster.trace.add(f"{fault} {worker.name}")
            if fault == "cut":
                with cluster.partitioned([worker.name]):
                    await asyncio.sleep(for_s)
            elif fault == "pause":
                worker.process.state = State.STANDS
                await asyncio.sleep(for_s)
                cluster.loop.release(worker.process)
            else:
                if fault == "stop":
                    await worker.stop()
                worker.kill()
                worker = self._new_worker(place)

    def _new_worker(self, place: int) -> _Worker:
        self._workers[place] = _Worker(self._cluster, f"runner-{next(self._numbers)}", self.records.facts)
        return self._workers[place]

    async def _watch_clocks(self) -> None:
        """Cluster time follows the voters' clocks near their median, so one wrong clock of three excuses nothing."""
        nodes, voters = self._cluster.nodes, tuple(self._cluster.node_ids)
        while True:
            rafts = [node._node._parts.replica.raft for node in nodes.values() if node._node is not None]
            if leaders := [raft for raft in rafts if raft.is_leader]:
                voters = tuple(max(leaders, key=lambda raft: raft.term).members.voter_ids)
            offsets_s = [nodes[name].machine.wall_offset_s for name in voters]
            low_s, high_s = statistics.median_low(offsets_s), statistics.median_high(offsets_s)
            for offset_s in offsets_s:
                if low_s - CLOCKS_AGREE_S <= offset_s <= high_s + CLOCKS_AGREE_S:
                    self._offsets_s.setdefault(offset_s, self._cluster.now_s - _LOOK_S)
            self._frozen.look(voters)
            await asyncio.sleep(_LOOK_S)

    def _clock_error_s(self, set_s: float, fired_s: float) -> float:
        offsets_s = [offset_s for offset_s, since_s in self._offsets_s.items() if since_s <= fired_s]
        return max(offsets_s) - min(offsets_s) + self._frozen.error_s(set_s, fired_s)


class _Worker:
    """One process with a worker. It has links of its own, and the faults of all clients hit it too."""

    def __init__(self, cluster: SimCluster, name: str, facts: list[Fact]) -> None:
        self.name = name
        self.process = cluster.loop.begin_process(name)
        self._client = cluster.connect(NAMESPACE, timeout_s=_CALL_S, actor=name, name=name, observe=False)
        self._stops = asyncio.Event()
        context = self.process.context()
        context.run(WITNESS.set, Witness(f"{name}-of-{cluster.seed}", lambda: cluster.now_s, facts.append))
        self.task = cluster.loop.create_task(self._main(), context=context)

    def kill(self) -> None:
        self.process.state = State.GONE
        self._client._calls.closed = True  # The simulation cancels its tasks in the end, and they must send nothing.

    async def stop(self) -> None:
        """Let it hand its runs back, as after SIGTERM."""
        self._stops.set()
        await self.task

    async def _main(self) -> None:
        async with (
            self._client,
            self._client.worker(*WORKFLOWS, *TEAM_WORKFLOWS, patient, limited, concurrency=3, ttl_s=TTL_S, grace_s=1.0),
        ):
            await self._stops.wait()
