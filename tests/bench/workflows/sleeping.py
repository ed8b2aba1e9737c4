"""What sleeping runs and schedules cost: a node with many of them, beside one with 100 runs and one schedule."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import time
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Final

from tallystick_node.core import limits
from tallystick_node.core.state_machine import Command
from tallystick_node.core.types import Target
from tallystick_node.core.workflows.runs import ClaimRuns, RunsResult, StartRun, SuspendRun
from tallystick_node.storage.limits import WAITING_COMMANDS
from tallystick_node.storage.state.database import Database
from tests.bench.processes import children, cpu_s
from tests.bench.workflows.systems import NAMESPACE, Tallystick
from tests.cluster.harness.cluster import Cluster
from tests.wait import until

FEW: Final = 100
"""So many runs go to sleep through the worker. Any further ones are written into the database."""
_YEAR_MS: Final = 365 * 86_400_000


class Sleeping(Tallystick):
    """One node, and one worker that knows the workflow of the sleeping runs."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster.endpoints[0])
        self._node_pid = cluster.nodes["a"].pid

    def cpu_s(self) -> float:
        """Of the node's processes and the worker together."""
        return sum(map(cpu_s, [self._node_pid, *children(self._node_pid), self.workers[0].pid]))


async def filled(parent: Path, runs: int) -> Path:
    """Returns the data folder of a node with all but `FEW` of these runs. It is made unless `parent` has it."""
    folder = parent / f"filled-{runs}"
    if not folder.exists():
        shutil.rmtree(parent / "filling", ignore_errors=True)
        async with Cluster(parent / "filling", node_ids=("a",)) as cluster:
            await cluster.stop("a")
            data_folder = cluster.nodes["a"].plan.data_folder
            await asyncio.to_thread(_fill, data_folder / "state.db", runs - FEW)
            data_folder.rename(folder)
    return folder


@contextlib.asynccontextmanager
async def sleeping(folder: Path, filled_folder: Path, runs: int) -> AsyncIterator[Sleeping]:
    """Yields a system with so many sleeping runs, and a schedule for each 100 of them."""
    shutil.copytree(filled_folder, folder / "a")
    async with Cluster(folder, node_ids=("a",)) as cluster, contextlib.AsyncExitStack() as stack:
        system = Sleeping(cluster)
        stack.push_async_callback(system.close)
        await system.add_workers(1)
        real = await asyncio.gather(*(system.start("sleeper") for _ in range(FEW)))
        for first in range(0, runs // FEW, FEW):
            agents = [system.client.agent(f"timer-{at}") for at in range(first, min(first + FEW, runs // FEW))]
            await asyncio.gather(*(agent.schedule("yearly", "sleeper", cron="0 0 29 2 *") for agent in agents))
        written = [system.client.agent(f"asleep-{runs - FEW - 1}").get_run("1")] if runs > FEW else []
        for run in (*real, *written):
            await until(lambda run=run: _is_waiting(run), "the runs sleep")
        yield system


async def _is_waiting(run) -> bool:
    return await run.status() == "waiting"


def _fill(path: Path, count: int) -> None:
    """Starts, claims and suspends runs in the database of a stopped node, without its journal or a worker."""
    now = round(time.time() * 1000)
    with contextlib.closing(Database.open(path, waiting_commands=WAITING_COMMANDS)) as database:
        for first in range(0, count, limits.RUNS_CLAIMED):
            names = [f"asleep-{at}" for at in range(first, min(count, first + limits.RUNS_CLAIMED))]
            starts = [StartRun(now, Target(NAMESPACE, name), "1", "sleeper", b"{}") for name in names]
            claim = ClaimRuns(now, NAMESPACE, ("sleeper",), (10,), "", "", "filler", str(first), 10_000, len(names))
            claimed = _apply(database, [*starts, claim]).runs
            assert len(claimed) == len(names)
            wake = now + _YEAR_MS + first
            _apply(
                database,
                [SuspendRun(now, Target(NAMESPACE, run.agent), run.number, run.epoch, wake) for run in claimed],
            )
        database.commit()
        database.checkpoint()


def _apply(database: Database, commands: Sequence[Command]) -> RunsResult:
    """Applies them as if they were part of the last entry, since the database must not get ahead of the journal."""
    database.applied_index -= 1
    (applied,) = database.apply([(database.applied_index + 1, database.applied_term, commands, None)])
    assert all(isinstance(each.outcome, RunsResult) for each in applied), applied
    return applied[-1].outcome
