"""The cost of access rules and the audit log for one caller: two clusters with TLS, in turns."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Final

from tests.benchmarks.bench import Bench, mutation
from tests.benchmarks.figures import Reading
from tests.benchmarks.timing import latencies_ms, percentile
from tests.cluster.harness.access import AccessCluster, grant

_TURNS: Final = 20


async def with_rules_and_audit(bench: Bench) -> list[Reading]:
    """Each round has new clusters, since two clusters differ by more than the rules cost."""
    with tempfile.TemporaryDirectory(dir=bench.folder) as folder:
        async with (
            AccessCluster(Path(folder, "open"), contexts=False) as open_cluster,
            AccessCluster(Path(folder, "guarded"), contexts=False, flags=["--audit"]) as guarded,
        ):
            await open_cluster.set_rules(mode="off")
            await guarded.set_rules(grant("*", ["read", "write"], "bench", agents=["{me}", "{me}/*"]))
            async with open_cluster.connect_as("ann", "bench") as one, guarded.connect_as("ann", "bench") as other:
                taken = {one: [], other: []}
                for turn in range(-_TURNS // 4, _TURNS):  # the first ones warm up
                    for client in (one, other) if turn % 2 else (other, one):
                        agent = client.agent("ann/1")
                        times = await latencies_ms(
                            lambda _, agent=agent: agent.append_many((mutation(),)), 2 * bench.plan.latency_s / _TURNS
                        )
                        taken[client] += times if turn >= 0 else []
    open_ms, guarded_ms = (percentile(sorted(times), 0.5) for times in taken.values())
    return [Reading("access_ratio", guarded_ms / open_ms)]
