"""Asks the nodes of a local cluster for their status, from any event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

import tallystick
from tallystick import TLS, NodeStatus, TallystickError
from tallystick.testing.loop_thread import LoopThread

_STATUS_S: Final = 1.0


class StatusClient:
    """A client for the event loop that creates it, and one on a thread of its own for all other loops.

    The thread starts only when it is needed: each gRPC event wakes every loop that has used gRPC, and some versions of
    grpcio log an error for each loop that comes too late.
    """

    def __init__(self, addresses: Sequence[str], tls: TLS | None) -> None:
        self._loop = asyncio.get_running_loop()
        self._here = tallystick.connect(addresses, namespace="observer", tls=tls)
        self._elsewhere = tallystick.connect(addresses, namespace="observer", tls=tls)
        self._thread = LoopThread()

    async def status(self, address: str) -> NodeStatus | None:
        """Return the status of a node, or None if it does not answer."""
        try:
            if asyncio.get_running_loop() is self._loop:
                return await self._here.status(address, timeout_s=_STATUS_S)
            return await self._thread.run(self._elsewhere.status(address, timeout_s=_STATUS_S))
        except TallystickError:
            return None

    async def close(self) -> None:
        """Close the connections, and end the thread."""
        await self._thread.close(self._elsewhere.close)
        await self._here.close()
