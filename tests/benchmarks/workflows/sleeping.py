"""What sleeping runs and schedules cost: a node with many of them, beside one with 100 runs and one schedule."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Final
from unittest import mock

from tallystick import RunHandle
from tallystick_node.core.leases import AcquireLease, ReleaseLease, acquire_lease, release_lease
from tallystick_node.core.state_machine import Tables
from tallystick_node.core.types import Applied, Target
from tallystick_node.core.workflows.records import Text
from tallystick_node.core.workflows.runs import RunsResult, create_agent, find_run, follow
from tallystick_node.storage.state import database
from tallystick_node.storage.state.database import Database
from tests.benchmarks.processes import children, cpu_s
from tests.benchmarks.workflows.systems import NAMESPACE, Tallystick
from tests.cluster.harness.cluster import Cluster
from tests.wait import until

FEW: Final = 100
"""So many runs go to sleep through the worker. Any further ones are copies of the first."""
_AT_ONCE: Final = 10_000


class Sleeping(Tallystick):
    """One node, and one worker that knows the workflow of the sleeping runs."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster.endpoints[0])
        self._node = cluster.nodes["a"]

    def cpu_s(self) -> float:
        """Of the node's processes and the worker together."""
        return sum(map(cpu_s, [self._node.pid, *children(self._node.pid), self.workers[0].pid]))


@contextlib.asynccontextmanager
async def sleeping(folder: Path, runs: int) -> AsyncIterator[Sleeping]:
    """Yields a system with so many sleeping runs, and a schedule for each 100 of them."""
    async with Cluster(folder, node_ids=("a",)) as cluster, contextlib.AsyncExitStack() as stack:
        system = Sleeping(cluster)
        stack.push_async_callback(system.close)
        first = await system.start("sleeper")
        await system.add_workers(1)
        await _until_asleep(first)
        await system.kill(*system.workers)

        await cluster.stop("a")
        path = cluster.nodes["a"].plan.data_folder / "state.db"
        await asyncio.to_thread(_copy_run, path, Target(NAMESPACE, first.agent), first.id, runs - FEW)
        await cluster.start("a")

        await system.add_workers(1)
        real = await asyncio.gather(*(system.start("sleeper") for _ in range(FEW - 1)))
        for begin in range(0, runs // FEW, FEW):
            agents = [system.client.agent(f"timer-{at}") for at in range(begin, min(begin + FEW, runs // FEW))]
            await asyncio.gather(*(agent.schedule("leap-day", "sleeper", cron="0 0 29 2 *") for agent in agents))
        copies = [system.client.agent(f"asleep-{at}").get_run(first.id) for at in range(runs - FEW)[-1:]]
        for run in (*real, *copies):
            await _until_asleep(run)
        yield system


async def _until_asleep(run: RunHandle[object]) -> None:
    async def is_waiting() -> bool:
        return await run.status() == "waiting"

    await until(is_waiting, "the run sleeps")


def _copy_run(path: Path, target: Target, run_id: str, count: int) -> None:
    """Gives further agents a copy of a sleeping run, in the database of a stopped node. Commands would take minutes."""

    def copy(tables: Tables, numbers: range) -> int:
        rows = tables.workflows
        run = find_run(tables, target, run_id)
        now, arguments = run.created_unix_ms, rows.text(run.number, Text.ARGUMENTS)
        for at in numbers:
            other, number, due = Target(NAMESPACE, f"asleep-{at}"), rows.next_number(), run.due_unix_ms + at
            create_agent(tables, other, now, "")
            acquire_lease(tables, AcquireLease(now, other, run.holder, 10_000))
            release_lease(tables, ReleaseLease(now, other, run.epoch))
            times = {"due_unix_ms": due, "ready_unix_ms": due}
            rows.save_run(run._replace(number=number, agent=other.agent, token=f"{number:016x}", **times))
            rows.save_text(number, Text.ARGUMENTS, arguments)
        return now

    add_rows(path, copy, count)


def add_rows(path: Path, add: Callable[[Tables, range], int], count: int) -> None:
    """Lets a function add rows to the database of a stopped node, in parts. It returns the time of its change."""

    def apply(tables: Tables, numbers: range) -> Applied:
        return follow(tables, Applied(RunsResult()), add(tables, numbers))

    with contextlib.closing(Database.open(path)) as opened, mock.patch.object(database, "apply", apply):
        for begin in range(0, count, _AT_ONCE):
            opened.applied_index -= 1  # The copies join the last entry, or the database would be ahead of the journal.
            numbers = range(begin, min(count, begin + _AT_ONCE))
            opened.apply([(opened.applied_index + 1, opened.applied_term, [numbers], None)])
            opened.checkpoint()
