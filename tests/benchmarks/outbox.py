"""Measures of outboxes: an append beside a large state, and behind many others; how fast entries are sent."""

from __future__ import annotations

import statistics
import time
from typing import Final

from tallystick import ops
from tallystick.outbox import Outbox
from tests.benchmarks.bench import Bench
from tests.benchmarks.figures import Reading

_SMALL_BYTES: Final = 10_000
_LARGE_BYTES: Final = 10_000_000
_ONLINE_BYTES: Final = 4_000_000
_PART_BYTES: Final = 1_000_000  # a mutation holds no more
_APPENDS: Final = 25


async def appends(bench: Bench) -> list[Reading]:
    """All of them."""
    small = await _offline_ms(bench, _SMALL_BYTES)
    large = await _offline_ms(bench, _LARGE_BYTES)
    return [Reading("outbox_offline_ms", small), Reading("outbox_large_ms", large), *await _online(bench)]


async def _offline_ms(bench: Bench, state_bytes: int) -> float:
    """CPU time, so that the disk does not count."""
    async with await _opened(bench, state_bytes) as box:
        await box.go_offline()
        taken = []
        for number in range(_APPENDS):
            began_s = time.process_time()
            await box.append(ops.set("/n", number))
            taken.append((time.process_time() - began_s) * 1e3)
    return statistics.median(taken)


async def _online(bench: Bench) -> list[Reading]:
    """The first appends, those behind many others, and how fast these were sent."""
    async with await _opened(bench, _ONLINE_BYTES) as box:
        first = await _append_ms(box)
        await box.go_offline()
        for _ in range(bench.plan.steps):
            await box.append(ops.increment("/n"))
        began_s = time.perf_counter()
        await box.flush()
        rate = bench.plan.steps / (time.perf_counter() - began_s)
        await box.reconcile()
    async with await _opened(bench, _ONLINE_BYTES, "many") as box:
        for _ in range(bench.plan.steps):
            await box.append(ops.increment("/n"))
        later = await _append_ms(box)
    note = f"{bench.plan.steps:,} appends"
    return [
        Reading("outbox_first_ms", first),
        Reading("outbox_later_ms", later, note=note),
        Reading("outbox_send_rate", rate, note=note),
    ]


async def _append_ms(box: Outbox) -> float:
    taken = []
    for _ in range(_APPENDS):
        began_s = time.perf_counter()
        await box.append(ops.increment("/n"))
        taken.append((time.perf_counter() - began_s) * 1e3)
    return statistics.median(taken)


async def _opened(bench: Bench, state_bytes: int, name: str = "outbox") -> Outbox:
    """The outbox of a new agent with a state of this size; not open yet."""
    agent = bench.client.agent(f"{name}-{state_bytes}")
    for part in range(-(-state_bytes // _PART_BYTES)):
        await agent.append(ops.set(f"/part{part}", "x" * min(state_bytes, _PART_BYTES - 1000)))
    return agent.outbox(bench.folder / f"{name}-{state_bytes}.outbox")
