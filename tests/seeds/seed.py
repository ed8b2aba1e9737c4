"""Runs one seed, from its start to its result."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from tallystick_node.sim.cluster import SimCluster
from tests.seeds.checks import PromiseBroken, heal_and_check
from tests.seeds.consensus_watch import ConsensusWatch
from tests.seeds.features.access import ADMIN
from tests.seeds.features.payloads import GRACE_S
from tests.seeds.features.retention import EVERY_S
from tests.seeds.nemesis import Nemesis
from tests.seeds.restored_backups import Saved, Saver, check_restored
from tests.seeds.script import ScriptRunner, Step
from tests.seeds.workflows.workers import WorkflowLoad
from tests.seeds.workload import Records, Workload

SECONDS: float = 20.0
"""Default duration of the workload and the faults."""

CONTEXTS_EVERY = 5
"""One seed in this many has shared documents. They take time, and their faults would hide others."""

MEMBERS_EVERY = 5
"""In one seed of this many, the second, members are added, removed and replaced. Then no disk loses data."""

ACCESS_EVERY = 5
"""In one seed of this many, the fourth, the access rules are enforced and changed."""

RESTORED_EVERY = 4
"""In one seed of this many, a backup is taken under load and a second cluster is restored from it."""

ERASURES_EVERY = 7
"""In one seed of this many, the last, agents are erased."""

WORKFLOWS_EVERY = 10
"""In one seed of this many, the last, workers execute workflows."""

TEAMS_EVERY = 20
"""In one seed of this many, the last, there are both workflows and shared documents, so teams are at work."""

OUTPUT_KEPT_S = 3 * 86_400.0
"""The checks read the output of every run, and before that, cluster time may jump from a day behind to a day ahead."""


@dataclass(frozen=True, slots=True)
class SeedPassed:
    """Result of a seed without failures."""

    trace_hash: str
    events: int
    operations: int
    acknowledged: int
    established_leaders: int
    member_changes: int
    erased: int
    runs: int


@dataclass(frozen=True, slots=True)
class SeedFailed:
    """Result of a failed seed. `kind` groups equal failures, `text` describes the failure."""

    kind: str
    text: str
    trace_hash: str
    tail: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Plan:
    """Parameters of a run.

    Attributes:
        kinds: kinds of faults, or None for all.
        contexts: store shared documents, regardless of the seed.
        restores: restore a cluster from a backup taken under load, regardless of the seed.
        members: change the members meanwhile, regardless of the seed.
        basic: use only agents, and documents if `contexts` is set. That takes a quarter of the time.
        access: change the access rules meanwhile, regardless of the seed.
        erasures: erase agents meanwhile, regardless of the seed.
        workflows: execute workflows meanwhile, regardless of the seed.
        make_cluster: called with `nodes`, `seed=` and settings; tests pass broken clusters here.
    """

    seed: int
    nodes: int = 3
    seconds: float = SECONDS
    kinds: Collection[str] | None = None
    contexts: bool = False
    make_cluster: Callable[..., SimCluster] = SimCluster
    restores: bool = False
    members: bool = False
    basic: bool = False
    access: bool = False
    erasures: bool = False
    workflows: bool = False

    @property
    def has_contexts(self) -> bool:
        """Whether the nodes store shared documents."""
        has_teams = self.has_workflows and self.seed % TEAMS_EVERY == TEAMS_EVERY - 1
        return self.contexts or (not self.basic and (self.seed % CONTEXTS_EVERY == 0 or has_teams))

    @property
    def has_members(self) -> bool:
        """Whether members change; not by default if `kinds` is given."""
        return self.members or (not self.basic and self.kinds is None and self.seed % MEMBERS_EVERY == 1)

    @property
    def has_access(self) -> bool:
        """Whether the access rules change; not by default if `kinds` is given."""
        return self.access or (not self.basic and self.kinds is None and self.seed % ACCESS_EVERY == 3)

    @property
    def has_restore(self) -> bool:
        """Whether a cluster is restored from a backup; not by default if `kinds` is given."""
        return self.restores or (not self.basic and self.kinds is None and self.seed % RESTORED_EVERY == 0)

    @property
    def has_erasures(self) -> bool:
        """Whether agents are erased; not by default if `kinds` is given."""
        return self.erasures or (not self.basic and self.kinds is None and self.seed % ERASURES_EVERY == 6)

    @property
    def has_workflows(self) -> bool:
        """Whether workers execute workflows; not by default if `kinds` is given."""
        is_its_turn = self.seed % WORKFLOWS_EVERY == WORKFLOWS_EVERY - 1
        return self.workflows or (not self.basic and self.kinds is None and is_its_turn)

    def script(self) -> list[Step]:
        """Return the faults of the seed."""
        return Nemesis.script(
            self.seed,
            [chr(ord("a") + place) for place in range(self.nodes)],
            self.seconds,
            self.kinds,
            contexts=self.has_contexts,
            members=self.has_members,
        )


def run_seed(plan: Plan, script: Sequence[Step] | None = None) -> SeedPassed | SeedFailed:
    """Run a seed with its own script or another one."""
    steps = plan.script() if script is None else list(script)
    seed = plan.seed
    with plan.make_cluster(
        plan.nodes,
        seed=seed,
        small_journals=seed % 4 != 0,
        contexts=plan.has_contexts,
        clock_jump_wait_s=GRACE_S,
        payload_grace_s=GRACE_S,
        retention_every_s=EVERY_S,
        run_output_kept_s=OUTPUT_KEPT_S,
        identity=ADMIN if plan.has_access else "",
        skip_idle=False,  # these runs test the nodes, also between faults
    ) as cluster:
        try:
            life = cluster.run(lambda cluster: _life(cluster, plan, steps))
        except PromiseBroken as error:
            return _failed(cluster, error.kind, error)
        except Exception as error:  # noqa: BLE001 - whatever it is, it is told with its seed
            return _failed(cluster, type(error).__name__, error)
        records = life.records
        passed = SeedPassed(
            cluster.trace_hash,
            cluster.trace.count,
            len(records.history),
            len(records.acknowledged),
            life.consensus.established_count,
            len(life.consensus.decided_members) - 1,
            len(records.erasures.erased),
            life.runs,
        )
    return passed if life.saved is None else _restored(plan, life.saved, records, passed)


def _restored(plan: Plan, saved: Saved, records: Records, passed: SeedPassed) -> SeedPassed | SeedFailed:
    """Check a cluster that is restored from a backup of the first one."""
    try:
        complaint = check_restored(plan.make_cluster, plan.nodes, plan.seed, saved, records)
    except Exception as error:  # noqa: BLE001 - as above
        return SeedFailed("restore", f"{type(error).__name__}: {error}", passed.trace_hash, ())
    return SeedFailed("restore", complaint, passed.trace_hash, ()) if complaint else passed


def _failed(cluster: SimCluster, kind: str, error: BaseException) -> SeedFailed:
    while isinstance(error, BaseExceptionGroup):  # its own text names no cause
        error = error.exceptions[0]
        kind = type(error).__name__
    text = str(error).replace(str(cluster.folder), "")  # the name of the temporary folder changes with each run
    return SeedFailed(kind, text, cluster.trace_hash, tuple(cluster.trace.tail()))


@dataclass(frozen=True, slots=True)
class _Life:
    records: Records
    saved: Saved | None
    consensus: ConsensusWatch
    runs: int


async def _life(cluster: SimCluster, plan: Plan, script: Sequence[Step]) -> _Life:
    workload = Workload(
        cluster, plan.seconds, basic=plan.basic, changes_rules=plan.has_access, erases=plan.has_erasures
    )
    saver = Saver(cluster, workload.records)
    runner = ScriptRunner(cluster)
    consensus = ConsensusWatch(cluster, lambda: runner.messages.end_s)
    watching = asyncio.create_task(workload.watch())
    striking = asyncio.create_task(runner.run(script))
    beside = [watching, striking, asyncio.create_task(consensus.run())]
    if plan.has_restore:
        beside.append(asyncio.create_task(saver.run()))
    workflows = WorkflowLoad(cluster, cluster.now_s + plan.seconds) if plan.has_workflows else None
    try:
        await (workload.run() if workflows is None else asyncio.gather(workload.run(), workflows.run()))
        await striking
        await heal_and_check(cluster, workload.records, workload.reconnect, workload.send_outbox, workflows)
    except Exception as error:
        if consensus.wrong is not None:
            raise PromiseBroken(*consensus.wrong) from error  # the cause of what was found later
        raise
    finally:
        for task in beside:
            task.cancel()
        await asyncio.wait(beside)
        if workflows is not None:
            await workflows.close()
    if consensus.wrong is not None:
        raise PromiseBroken(*consensus.wrong)
    if saver.wrong:
        raise PromiseBroken("restore", saver.wrong)
    for complaint in runner.members.wrong(consensus.decided_members) if plan.has_members else ():
        raise PromiseBroken("members", complaint)
    if not watching.cancelled():
        watching.result()  # raises if the watch failed
    for operation in workload.records.history:
        cluster.trace.add(str(operation))
    return _Life(workload.records, saver.saved, consensus, len(workflows.records.stories) if workflows else 0)
