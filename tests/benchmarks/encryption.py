"""The cost of encryption at rest, for one caller and for many: two clusters with TLS, in turns."""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path
from statistics import fmean, median
from typing import Final

from tallystick import Client
from tallystick.testing import LocalCluster
from tests.benchmarks.bench import Bench, mutation
from tests.benchmarks.figures import Reading
from tests.benchmarks.timing import latencies_ms

_TURNS: Final = 20
_CALLERS: Final = 64


async def with_and_without(bench: Bench) -> list[Reading]:
    """Each round has new clusters, since two clusters differ by as much as encryption costs."""
    with tempfile.TemporaryDirectory(dir=bench.folder) as folder:
        async with (
            LocalCluster(folder=Path(folder, "plain"), token_ports=True) as plain,
            LocalCluster(folder=Path(folder, "encrypted"), token_ports=True, encrypted=True) as encrypted,
            plain.connect() as one,
            encrypted.connect() as other,
        ):
            turn_s = 2 * bench.plan.latency_s / _TURNS
            plain_ms, encrypted_ms = await _in_turns(one, other, 1, turn_s)
            plain_many_ms, encrypted_many_ms = await _in_turns(one, other, _CALLERS, turn_s)
    return [
        Reading("encryption_ratio", median(encrypted_ms) / median(plain_ms)),
        Reading("encryption_callers_ratio", fmean(encrypted_many_ms) / fmean(plain_many_ms)),
    ]


async def _in_turns(one: Client, other: Client, callers: int, turn_s: float) -> list[list[float]]:
    taken: dict[Client, list[float]] = {one: [], other: []}
    for turn in range(-_TURNS // 4, _TURNS):  # the first ones warm up
        for client in (one, other) if turn % 2 else (other, one):
            agents = [client.agent(f"caller-{number}") for number in range(callers)]
            calls = (latencies_ms(lambda _, agent=agent: agent.append_many((mutation(),)), turn_s) for agent in agents)
            for times in await asyncio.gather(*calls):
                taken[client] += times if turn >= 0 else []
    return list(taken.values())
