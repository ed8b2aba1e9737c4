"""Start the runs of one client and agent in the order in which they were called.

The nodes give a free lease to whoever asks first, so only one of these runs asks at a time.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from tallystick.runs.lease import RunLease

if TYPE_CHECKING:
    from tallystick.agents.agent import Agent

_locks: Final[WeakValueDictionary[tuple[object, ...], asyncio.Lock]] = WeakValueDictionary()
"""A lock for each client and log. It exists only while a call of `run` holds it or waits for it."""


@asynccontextmanager
async def in_turn(agent: Agent) -> AsyncGenerator[None]:
    """Wait until the client's earlier runs of an agent have ended, and hold back its later ones within the block.

    If the `Agent` object has a lease of its own, the run does not wait, because the others are waiting for that lease.
    """
    calls, lease = agent._calls, agent._fence.lease  # noqa: SLF001 - they are no part of the public class
    if lease is not None and not isinstance(lease, RunLease):
        yield
        return
    async with _locks.setdefault((calls, agent.namespace, agent.name, agent.branch), asyncio.Lock()):
        yield
