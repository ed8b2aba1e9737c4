"""Timers of the periodic work of a node. The simulation recognizes them, and skips the rounds that find nothing.

Use them only if `sim/idle_skip.py` knows when the work has something to do. Other timers are never skipped.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Literal

from msgspec import Struct

Job = Literal["check", "retention", "payloads"]


class Tick(Struct):
    """The callback of such a timer.

    Attributes:
        job: a check finds nothing while the node is idle. The other jobs remove data by its age.
        peer_id: for an attempt to reach a peer, which finds nothing only while that peer is unreachable.
    """

    callback: Callable[..., object]
    job: Job = "check"
    peer_id: str | None = None

    def __call__(self, *args: object) -> None:
        self.callback(*args)


async def sleep(seconds: float, job: Job = "check", *, peer_id: str | None = None) -> None:
    """Wait for the next round, like `asyncio.sleep`."""
    is_due = asyncio.Event()
    timer = asyncio.get_running_loop().call_later(seconds, Tick(is_due.set, job, peer_id))
    try:
        await is_due.wait()
    finally:
        timer.cancel()


@asynccontextmanager
async def timeout(seconds: float, *, peer_id: str | None = None) -> AsyncIterator[None]:
    """Limit the time of one round, like `asyncio.timeout`."""
    async with asyncio.timeout(None) as limit:
        timer = asyncio.get_running_loop().call_later(seconds, Tick(limit.reschedule, peer_id=peer_id), 0)
        try:
            yield
        finally:
            timer.cancel()
