"""What it costs to find one customer's five runs by a tag, among few runs and among many."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

import tallystick
from tallystick_node.core.state_machine import Tables
from tallystick_node.core.types import Target
from tallystick_node.core.workflows.records import Text
from tallystick_node.core.workflows.runs import create_agent, find_run
from tests.benchmarks.processes import cpu_s
from tests.benchmarks.timing import percentile
from tests.benchmarks.workflows.sleeping import add_rows
from tests.benchmarks.workflows.systems import NAMESPACE
from tests.cluster.harness.cluster import Cluster

COLUMNS: Final = ("runs in the store", "filter", "time of a listing", "node's CPU time")
FEW: Final = 1000
_FOUND: Final = 5
_AGENTS: Final = 1000
_FILTERS: Final = {"a customer": {}, "a customer and a plan that all runs have": {"plan": "free"}}


async def measure(folder: Path, many: int, rounds: int, listings: int) -> list[list[str]]:
    """Returns the rows of the table. The stores take turns, and each listing asks for another customer."""
    async with contextlib.AsyncExitStack() as stack:
        sizes = sorted({FEW, max(FEW, many // 10), many})  # Only the smallest fits into a node's cache of runs.
        stores = {runs: await stack.enter_async_context(_store(folder / f"tags-{runs}", runs)) for runs in sizes}
        times_ms = {(runs, name): list[float]() for name in _FILTERS for runs in stores}
        used_s = dict.fromkeys(times_ms, 0.0)
        for turn, (runs, name) in enumerate([*times_ms] * rounds):
            client, pid = stores[runs]
            used_s[runs, name] -= cpu_s(pid)
            for at in range(turn * listings, (turn + 1) * listings):
                tags, began_s = {"customer": str(at % (runs // _FOUND)), **_FILTERS[name]}, time.perf_counter()
                assert len([run async for run in client.runs(tags=tags)]) == _FOUND
                times_ms[runs, name].append((time.perf_counter() - began_s) * 1000)
            used_s[runs, name] += cpu_s(pid)
    return [
        [f"{runs:,}", name, f"{percentile(sorted(ms), 0.5):.1f} ms", f"{used_s[runs, name] * 1000 / len(ms):.2f} ms"]
        for (runs, name), ms in times_ms.items()
    ]


@contextlib.asynccontextmanager
async def _store(folder: Path, runs: int) -> AsyncIterator[tuple[tallystick.Client, int]]:
    """Yields a client and the process id of a node with copies of an ended run. A customer's runs are far apart."""

    def copy(tables: Tables, numbers: range) -> int:
        rows, run = tables.workflows, find_run(tables, Target(NAMESPACE, "first"), "first")
        for at in numbers:
            agent, number, tags = (
                f"a-{at % _AGENTS}",
                rows.next_number(),
                (f"customer={at % (runs // _FOUND)}", "plan=free"),
            )
            create_agent(tables, Target(NAMESPACE, agent), run.created_unix_ms, "")
            rows.save_run(run._replace(number=number, agent=agent, id=str(at), token=f"{number:016x}", tags=tags))
            rows.save_text(number, Text.ARGUMENTS, b"{}")
        return run.created_unix_ms

    async with Cluster(folder, node_ids=("a",)) as cluster:
        async with tallystick.connect(cluster.endpoints, namespace=NAMESPACE, timeout_s=60) as client:
            await (await client.agent("first").start("report", id="first")).cancel()
        await cluster.stop("a")
        await asyncio.to_thread(add_rows, cluster.nodes["a"].plan.data_folder / "state.db", copy, runs)
        await cluster.start("a")
        async with tallystick.connect(cluster.endpoints, namespace=NAMESPACE, timeout_s=60) as client:
            await client.agent("first").get_run("first").status()
            yield client, cluster.nodes["a"].pid
