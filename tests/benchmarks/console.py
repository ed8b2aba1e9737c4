"""`python -m tests.benchmarks.console`: overviews, timelines and pages, with many agents and a long log."""

from __future__ import annotations

import argparse
import asyncio
import logging
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final

import tallystick
from tallystick import Client, ops
from tests.benchmarks import machine
from tests.benchmarks.console_pages import page_times_ms
from tests.benchmarks.console_store import LONG, NAMESPACE, fill

_REPEATS: Final = 5
_TIMEOUT_S: Final = 120.0


def main() -> None:
    """Fill the store if needed, and print the times."""
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.console", description=__doc__)
    parser.add_argument("--folder", type=Path, help="keep the store here, and fill it only once")
    parser.add_argument("--agents", type=int, default=100_000)
    parser.add_argument("--mutations", type=int, default=1_000_000)
    parser.add_argument("--no-browser", action="store_true", help="measure only the calls")
    parser.add_argument("--loads", type=int, default=3, help="times to open each page in each way")
    options = parser.parse_args()
    logging.getLogger("tallystick").setLevel(logging.ERROR)  # each question is a warning
    with tempfile.TemporaryDirectory() as temporary:
        folder = (options.folder or Path(temporary, "store")).absolute()
        for name, value in machine.describe(folder).items():
            print(f"{name}: {value}")
        asyncio.run(_measure(folder, options.agents, options.mutations))
        if not options.no_browser:  # the node has ended with its last client
            for case, times_ms in page_times_ms(folder, options.loads).items():
                _report(case, times_ms)


async def _measure(folder: Path, agents: int, mutations: int) -> None:
    async with tallystick.connect(folder, namespace=NAMESPACE, actor="bench", timeout_s=_TIMEOUT_S) as client:
        await fill(client, agents, mutations)
        print(f"\n{agents:,} agents, a log of {mutations:,} mutations; milliseconds")
        print(f"{'':52}{'first':>8}{'median':>8}{'max':>8}")
        await _overviews(client)
        await _timelines(client)


async def _overviews(client: Client) -> None:
    """The node's first overview looks at all agents, unless another program has kept the node running."""
    write = partial(client.agent("writer").append, ops.increment("/n"))
    await write()
    _report("append, alone", await _times_ms(write))
    first = asyncio.create_task(_times_ms(partial(_complete_overview, client), 1))
    beside: list[float] = []
    while not first.done():
        beside += await _times_ms(write, 1)
    _report("overview, the node's first", await first)
    _report("append, during that", beside)
    later: list[float] = []
    for _ in range(_REPEATS):
        await write()
        later += await _times_ms(client.overview, 1)
    _report("overview, after a write", later)
    _report("overview, a page of those that wait", await _times_ms(partial(client.overview, state="waiting")))


async def _complete_overview(client: Client) -> None:
    async with asyncio.timeout(_TIMEOUT_S):
        while not (await client.overview()).is_complete:
            pass


async def _timelines(client: Client) -> None:
    agent = client.agent(LONG)
    _report("timeline, the whole log", await _times_ms(agent.timeline))
    middle = (await agent.read(paths=[])).seq // 2
    part = partial(agent.timeline, first_seq=middle, last_seq=middle + 999)
    _report("timeline, 1,000 mutations in the middle", await _times_ms(part))


async def _times_ms(call: Callable[[], Awaitable[object]], repeats: int = _REPEATS) -> list[float]:
    times_ms = []
    for _ in range(repeats):
        began_s = time.perf_counter()
        await call()
        times_ms.append((time.perf_counter() - began_s) * 1000)
    return times_ms


def _report(name: str, times_ms: list[float]) -> None:
    print(f"{name:52}{times_ms[0]:8.1f}{statistics.median(times_ms):8.1f}{max(times_ms):8.1f}", flush=True)


if __name__ == "__main__":
    main()
