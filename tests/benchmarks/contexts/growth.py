"""How the CPU time of a program grows with the number of its edits: ten times the edits may take 13 times as long.

It runs by itself too: `python -m tests.benchmarks.contexts.growth`. The node is simulated in this process, so its
time is included. Each figure is the ratio of the fastest of several runs.
"""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from tallystick import Client
from tallystick.contexts.context import Context
from tallystick.testing import SimCluster
from tests.benchmarks.contexts.plan import Bench
from tests.benchmarks.figures import Reading

EDITS: Final = 2000
REQUESTS: Final = 100
RUNS: Final = 3
_FLUSH_EVERY: Final = 20

Work = Callable[[Client, str, int], Awaitable[None]]
"""Makes so many edits of the context with this name."""


def _check_and_add(context: Context, number: int) -> None:
    seen = context.set("seen")
    if f"/page/{number}" not in seen:
        seen.add(f"/page/{number}")


def _read_and_set(context: Context, number: int) -> None:
    board, task = context.board("tasks"), f"t{number // 2}"
    if task in board:
        board.set(task, status="done", size=board[task]["size"])
    else:
        board.add(task, size=number)


def _stream(context: Context, _number: int) -> None:
    context.text("draft").append("more wörds, and so on ")


async def _edits(edit: Callable[[Context, int], None], client: Client, name: str, count: int) -> None:
    async with client.context(name) as context:
        for number in range(count):
            edit(context, number)
            if number % _FLUSH_EVERY == 0:
                await context.flush()


async def _requests(client: Client, name: str, count: int) -> None:
    for _ in range(count):
        async with client.context(name) as context:
            context.counter("requests").add(1)


WORK: Final[dict[str, tuple[Work, int]]] = {
    "growth_set": (partial(_edits, _check_and_add), EDITS),
    "growth_board": (partial(_edits, _read_and_set), EDITS),
    "growth_text": (partial(_edits, _stream), EDITS),
    "growth_opening": (_requests, REQUESTS),
}


def measure(runs: int = RUNS) -> list[Reading]:
    """Return the ratio for each kind of work."""
    readings = []
    for key, (work, count) in WORK.items():
        few_s, many_s = (min(_cpu_s(work, each) for _ in range(runs)) for each in (count, 10 * count))
        note = f"{count:,} in {few_s:.2f} s, {10 * count:,} in {many_s:.2f} s"
        readings.append(Reading(key, many_s / few_s, note=note))
    return readings


async def growth(bench: Bench) -> list[Reading]:
    """The same as a measure of the run. The simulation needs a thread without an event loop."""
    return await asyncio.to_thread(measure, bench.plan.rounds)


def _cpu_s(work: Work, count: int) -> float:
    async def scenario(cluster: SimCluster) -> float:
        async with cluster.connect() as client:
            await work(client, "warm", 10)
            gc.collect()
            began_s = time.process_time()
            await work(client, "measured", count)
            return time.process_time() - began_s

    with SimCluster(nodes=1, contexts=True, seed=1) as cluster:
        return cluster.run(scenario)


if __name__ == "__main__":
    for reading in measure():
        print(f"{reading.key}: {reading.value:.1f} times ({reading.note})")
