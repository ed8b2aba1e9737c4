"""What the workers and callers of all systems share."""

from __future__ import annotations

import asyncio
import json
import statistics
import sys
import time
import uuid
from collections.abc import Awaitable, Callable
from typing import Final

from tests.benchmarks.timing import count_done
from tests.benchmarks.workflows.work import READY

TEXT: Final = "x" * 200
STEPS: Final = 3
CALLERS: Final = 64


async def stay() -> None:
    print(READY, flush=True)
    await asyncio.to_thread(sys.stdin.read)


async def call(run: Callable[[str], Awaitable[int]]) -> None:
    """Answers each line of input, which has callers and seconds, with the runs, their seconds and their median time."""
    taken_s: list[float] = []

    async def timed(_caller: int) -> None:
        began_s = time.perf_counter()
        assert await run(uuid.uuid4().hex) == STEPS
        taken_s.append(time.perf_counter() - began_s)

    await timed(0)
    print(READY, flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        taken_s.clear()
        print(json.dumps([*await count_done(timed, *json.loads(line)), statistics.median(taken_s)]), flush=True)
