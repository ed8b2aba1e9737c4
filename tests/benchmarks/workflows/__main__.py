"""Measures workflows beside those of other systems, in turns, and prints Markdown tables: `make bench-workflows`."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Final

from tests.benchmarks import machine, page
from tests.benchmarks.processes import rss_bytes
from tests.benchmarks.timing import percentile
from tests.benchmarks.workflows import measures, tagged
from tests.benchmarks.workflows.runs import compare
from tests.benchmarks.workflows.sleeping import FEW, sleeping
from tests.benchmarks.workflows.systems import Dbos, System, Tallystick
from tests.benchmarks.workflows.work import LEASE_S
from tests.cluster.harness.cluster import Cluster
from tests.cluster.harness.folder import Store

NODES, FOLDER, SQLITE, POSTGRES = SYSTEMS = ("three nodes", "a folder", "DBOS, SQLite", "DBOS, Postgres")
COLUMNS: Final = ("figure", *SYSTEMS, "target", "met")
SLEEPING_COLUMNS: Final = ("sleeping runs, schedules", "worker's memory", "idle CPU", "start to first step")

Readings = dict[str, list[float]]


@dataclass(frozen=True, slots=True)
class Plan:
    """How much is measured. Each system has `rounds` turns, which take the times given here."""

    rounds: int = 3
    start_s: float = 1.0
    rate_s: float = 3.0
    streams: int = 100
    stream_s: float = 4.0
    sleeping: int = 100_000
    idle_s: float = 10.0
    listings: int = 200


QUICK: Final = Plan(rounds=1, start_s=0.3, rate_s=0.5, streams=5, stream_s=1.0, sleeping=2_000, idle_s=1.0, listings=5)


@contextlib.asynccontextmanager
async def started(folder: Path, names: Sequence[str]) -> AsyncIterator[dict[str, System]]:
    """Yields the systems with these names, with empty stores and no workers."""
    async with contextlib.AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(Cluster(folder / "nodes"))
        await cluster.wait_for_leader()
        store = stack.enter_context(contextlib.closing(Store(folder / "store")))
        systems = {NODES: Tallystick(",".join(cluster.endpoints)), FOLDER: Tallystick(str(store.folder))}
        if SQLITE in names:
            systems[SQLITE] = Dbos(f"sqlite:///{folder}/dbos.db")
        if POSTGRES in names:
            from tests.benchmarks.savers import postgres  # It needs psycopg, which comes with DBOS.

            systems[POSTGRES] = Dbos(stack.enter_context(postgres.started()).url())
        for system in systems.values():
            stack.push_async_callback(system.close)
        yield systems


async def in_turns(
    systems: Mapping[str, System], rounds: int, measure: Callable[[System], Awaitable[list[float]]]
) -> Readings:
    readings: Readings = {name: [] for name in systems}
    for _ in range(rounds):
        for name, system in systems.items():
            with system.turn():
                readings[name] += await measure(system)
    return {name: sorted(values) for name, values in readings.items()}


@contextlib.asynccontextmanager
async def workers(systems: Mapping[str, System], count: int, poll_s: float = 0.1) -> AsyncIterator[None]:
    await asyncio.gather(*(system.add_workers(count, poll_s) for system in systems.values()))
    for system in systems.values():
        system.rest()
    yield
    for system in systems.values():
        await system.kill(*system.workers)


async def start(systems: Mapping[str, System], plan: Plan) -> list[str]:
    async with workers(systems, 1, poll_s=0.01):
        found = await in_turns(systems, plan.rounds, lambda system: measures.start_ms(system, plan.start_s))
    is_met = statistics.median(found[NODES]) <= 20
    return _row("from `start` to the first step", found, _latency, "20 ms", is_met=is_met)


async def recovery(systems: Mapping[str, System], plan: Plan) -> list[str]:
    own = {name: systems[name] for name in (NODES, FOLDER)}
    async with workers(own, 2):
        found = await in_turns(own, plan.rounds, measures.recovery_s)
    is_met = found[NODES][-1] <= LEASE_S + 1 and found[FOLDER][-1] <= 1
    title, target = "from `kill -9` to another worker", f"{LEASE_S + 1:g} s; on a folder 1 s"
    return _row(title, found, lambda values: _spread(values, ".2f", "s"), target, is_met=is_met)


async def emit(systems: Mapping[str, System], plan: Plan) -> list[str]:
    async with workers(systems, 1):
        found = await in_turns(systems, 1, lambda system: measures.emit_ms(system, plan.streams, plan.stream_s))
    is_met = statistics.median(found[NODES]) <= 70
    return _row(f"from `emit` to a reader, {plan.streams} streams", found, _latency, "70 ms", is_met=is_met)


async def sleeping_rows(folder: Path, plan: Plan) -> list[list[str]]:
    async with contextlib.AsyncExitStack() as stack:
        systems = {
            f"{runs:,} and {runs // FEW:,}": await stack.enter_async_context(sleeping(folder / str(runs), runs))
            for runs in (FEW, plan.sleeping)
        }
        claims = await in_turns(systems, plan.rounds, lambda system: measures.start_ms(system, plan.start_s))
        await asyncio.sleep(plan.idle_s / 5)  # The nodes finish their writes.
        before_s = {name: system.cpu_s() for name, system in systems.items()}
        await asyncio.sleep(plan.idle_s)
        return [
            [
                name,
                f"{rss_bytes(system.workers[0].pid) / 2**20:.1f} MiB",
                f"{(system.cpu_s() - before_s[name]) / plan.idle_s * 100:.1f} % of a core",
                _latency(claims[name]),
            ]
            for name, system in systems.items()
        ]


COMPARED: Final = {"start": start, "recovery": recovery, "emit": emit}


def _latency(ascending_ms: Sequence[float]) -> str:
    return f"{percentile(ascending_ms, 0.5):,.1f} ms (p95 {percentile(ascending_ms, 0.95):,.1f})"


def _spread(ascending: Sequence[float], form: str, unit: str) -> str:
    return f"{statistics.median(ascending):{form}} ({ascending[0]:{form}} .. {ascending[-1]:{form}}) {unit}"


def _row(
    title: str, found: Readings, cell: Callable[[list[float]], str], target: str, *, is_met: bool | None
) -> list[str]:
    cells = [cell(found[name]) if name in found else "" for name in SYSTEMS]
    return [title, *cells, target, {True: "yes", False: "NO", None: ""}[is_met]]


def _print(*lines: Sequence[str]) -> None:
    print(*("| " + " | ".join(cells) + " |" for cells in lines), sep="\n", flush=True)


async def measure(folder: Path, plan: Plan, only: Sequence[str], names: Sequence[str], *, write: bool) -> None:
    """Prints each row as soon as it is measured."""
    described = machine.describe(folder)
    if compared := [row for name, row in COMPARED.items() if name in only]:
        _print(COLUMNS, ["---"] * len(COLUMNS))
        rows = []
        async with started(folder, names) as systems:
            for row in compared:
                rows.append(await row(systems, plan))
                _print(rows[-1])
        peers = {"peers": f"DBOS {version('dbos')}"} if SQLITE in names else {}
        print("", *(f"- {title}: {text}" for title, text in (described | peers).items()), "", sep="\n")
        if write and len(compared) == len(COMPARED):
            page.write("workflows", described | peers, COLUMNS, rows)
    if "runs" in only:
        found, versions = await compare.measure(folder, plan.rounds, plan.rate_s, with_peers=POSTGRES in names)
        rows = [[name, *reading.cells()] for name, reading in found.items()]
        _print(compare.COLUMNS, ["---"] * len(compare.COLUMNS), *rows)
        print("", *(f"- {each}" for each in (*compare.ratios(found), versions) if each), "", sep="\n")
        if write:
            page.write("whole runs", described | {"peers": versions}, compare.COLUMNS, rows)
    if "sleeping" in only:
        rows = await sleeping_rows(folder, plan)
        _print(SLEEPING_COLUMNS, ["---"] * len(SLEEPING_COLUMNS), *rows)
        if write:
            page.write("sleeping runs", described, SLEEPING_COLUMNS, rows)
    if "tags" in only:
        rows = await tagged.measure(folder, plan.sleeping, plan.rounds, plan.listings)
        _print(tagged.COLUMNS, ["---"] * len(tagged.COLUMNS), *rows)
        if write:
            page.write("runs by tag", described, tagged.COLUMNS, rows)


def main() -> None:
    rows = [*COMPARED, "runs", "sleeping", "tags"]
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.workflows", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=rows, default=rows, help="only these figures")
    parser.add_argument("--quick", action="store_true", help="tiny sizes, to see that it works")
    parser.add_argument("--no-dbos", action="store_true", help="only Tallystick")
    parser.add_argument("--write", action="store_true", help="write each whole table to docs/reference/measurements.md")
    given, began_s = parser.parse_args(), time.monotonic()
    names = (NODES, FOLDER) if given.no_dbos else SYSTEMS
    with tempfile.TemporaryDirectory(prefix="tallystick-bench-") as folder:
        asyncio.run(measure(Path(folder), QUICK if given.quick else Plan(), given.only, names, write=given.write))
    print(f"\nThis took {time.monotonic() - began_s:.0f} s.", file=sys.stderr)


if __name__ == "__main__":
    main()
