"""What several simulated tests of contexts do."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from tallystick.testing import SimCluster


def play(scenario: Callable[[SimCluster], Awaitable[None]], *, nodes: int = 1) -> None:
    with SimCluster(nodes=nodes, seed=1, contexts=True) as cluster:
        cluster.run(scenario)


@asynccontextmanager
async def forgotten(cluster: SimCluster) -> AsyncIterator[None]:
    """The only node forgets the edits that it gets within the block."""
    await cluster.stop("a")
    cluster.keep_documents("a")
    await cluster.start("a")
    yield
    await cluster.stop("a")
    cluster.bring_back_documents("a")
    await cluster.start("a")
