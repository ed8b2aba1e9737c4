"""The figures for which all systems are measured in turns. Each function returns the readings of one turn."""

from __future__ import annotations

import asyncio
import time
from typing import Final

from tests.benchmarks.workflows.systems import System, new_key

_IDLE_S: Final = 0.037
"""The pause before a start. It is no multiple of a polling interval."""


async def start_ms(system: System, duration_s: float) -> list[float]:
    """From the call that starts a run until its first step runs, one run after another."""
    taken, ends_s = [], time.monotonic() + duration_s
    while len(taken) < 3 or time.monotonic() < ends_s:
        await asyncio.sleep(_IDLE_S)
        key, began_s = new_key(), time.monotonic()
        await system.start("one_step", key)
        taken.append(((await system.reported(key))[0] - began_s) * 1000)
    return taken[1:]  # The first one opens connections.


async def recovery_s(system: System) -> list[float]:
    """From `kill -9` of a worker until another one runs the step. The lease is new, so all of its time is left."""
    key = new_key()
    run = await system.start("one_step", key, 3600)
    _, worker = await system.reported(key)
    killed_s = time.monotonic()
    await system.kill(worker)
    continued_s, _ = await system.reported(key)
    await run.cancel()
    await system.add_workers(1)
    return [continued_s - killed_s]


async def emit_ms(system: System, streams: int, duration_s: float) -> list[float]:
    """From the call that emits a value until its reader has it. Only values count while all streams are running."""

    async def read() -> list[tuple[float, float]]:
        run = await system.start("stream", duration_s)
        return [(sent_s, time.monotonic()) async for sent_s in system.output(run)]

    each_read = await asyncio.gather(*(read() for _ in range(streams)))
    from_s, to_s = max(times[0][1] for times in each_read), min(times[-1][0] for times in each_read)
    values = [value for times in each_read for value in times]
    # A system that needs longer to begin all streams than one lasts is measured with as many as it has at a time.
    steady = [(sent_s, read_s) for sent_s, read_s in values if from_s <= sent_s <= to_s]
    return [(read_s - sent_s) * 1000 for sent_s, read_s in steady or values]
