"""Measures whole runs, from the start until the caller has the result, on all systems in turns."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import signal
import statistics
import sys
from collections.abc import Iterator
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Final, NamedTuple

from tests.benchmarks.workflows.runs import contenders
from tests.benchmarks.workflows.runs.contenders import Contender
from tests.benchmarks.workflows.runs.roles import CALLERS

COLUMNS: Final = ("system", "one run", f"runs a second, {CALLERS} callers", "CPU for a run")
FOLDER, NODES = "Tallystick, a folder", "Tallystick, three nodes"
RESTATE, QUEUE = "Restate, one node", "DBOS on Postgres, through a queue"
_OPTIONAL: Final = {
    RESTATE: (contenders.restate, "restate-server", ("restate", "hypercorn")),
    "Temporal's development server": (contenders.temporal, "temporal", ("temporalio",)),
}


class Reading(NamedTuple):
    one_ms: float
    per_s: float
    cpu_ms: float

    def cells(self) -> list[str]:
        return [f"{self.one_ms:.0f} ms", f"{self.per_s:.0f}", f"{self.cpu_ms:.1f} ms"]


async def measure(folder: Path, rounds: int, rate_s: float, *, with_peers: bool) -> tuple[dict[str, Reading], str]:
    """Returns the medians of each system, and the versions of the peers."""
    starts = {FOLDER: contenders.on_folder, NODES: contenders.on_nodes}
    if with_peers:
        starts[QUEUE] = contenders.dbos
        starts["DBOS on Postgres, in the caller's process"] = partial(contenders.dbos, roles=("alone",))
        for name, (start, program, modules) in _OPTIONAL.items():
            if shutil.which(program) and all(map(find_spec, modules)):
                starts[name] = start
            else:
                print(f"`{program}` or its SDK is not installed, so it is left out.", file=sys.stderr)
    systems, readings = {}, {name: [] for name in starts}
    async with contextlib.AsyncExitStack() as stack:
        for name, start in starts.items():
            system = systems[name] = Contender(folder / f"runs-{len(systems)}", stack)
            await start(system)
            stack.callback(system.send, signal.SIGCONT)
            system.send(signal.SIGSTOP)
        for number in range(rounds):
            for name in reversed(systems) if number % 2 else systems:
                readings[name].append(await _turn(systems[name], rate_s))
    medians = {name: Reading(*map(statistics.median, zip(*each, strict=True))) for name, each in readings.items()}
    return medians, ", ".join(sorted({each.version for each in systems.values()} - {""}))


def ratios(found: dict[str, Reading]) -> Iterator[str]:
    if RESTATE in found:
        yield f"a folder to Restate, runs a second: {found[FOLDER].per_s / found[RESTATE].per_s:.2f} (target 2.0)"
        yield f"a folder to Restate, time of one run: {found[FOLDER].one_ms / found[RESTATE].one_ms:.2f} (target 0.8)"
        yield f"three nodes to Restate, runs a second: {found[NODES].per_s / found[RESTATE].per_s:.2f} (target 1.3)"
    if QUEUE in found:
        yield f"three nodes to DBOS's queue, runs a second: {found[NODES].per_s / found[QUEUE].per_s:.2f} (target 2.0)"


async def _turn(system: Contender, rate_s: float) -> Reading:
    system.send(signal.SIGCONT)
    await system.order(1, rate_s / 6)  # The timers that became due during the stop fire here.
    *_, one_s = await system.order(1, rate_s / 2)
    before_s = system.cpu_s()
    runs, taken_s, _ = await system.order(CALLERS, rate_s)
    used_s = system.cpu_s() - before_s
    await asyncio.sleep(0.3)
    system.send(signal.SIGSTOP)
    return Reading(one_s * 1000, runs / taken_s, used_s / runs * 1000)
