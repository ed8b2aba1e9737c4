"""Fills agents and erases them during a run, so that nodes replace their databases under load and faults."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from tallystick import Client, ops
from tallystick.errors import Unavailable, Undecided

PAUSE_S: Final = 3.0


class Eraser:
    """Erases one agent after the other.

    Attributes:
        erased: names of the agents whose erasure was acknowledged.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self.erased: list[str] = []

    async def run(self, stop: asyncio.Event) -> None:
        """Erase agents until `stop` is set, without waiting for the nodes."""
        count = 0
        while not stop.is_set():
            count += 1
            agent = self._client.agent(f"person-{count}")
            with contextlib.suppress(Unavailable, Undecided):
                await agent.append(ops.set("/n", count))
                await agent.erase(wait_s=0)
                self.erased.append(agent.name)
            await asyncio.sleep(PAUSE_S)

    async def reckon(self, within_s: float) -> list[str]:
        """Return what is wrong once the cluster has recovered."""
        if not self.erased:
            return ["no erasure was acknowledged"]
        done = await self._client.agent(self.erased[-1]).erase(wait_s=within_s)
        listed = {info.name async for info in self._client.agents()}
        return [
            *(f"node {node_id} has not finished its erasures: {why}" for node_id, why in done.unfinished.items()),
            *(f"{name} was erased, and exists" for name in self.erased if name in listed),
        ]
