"""Holds back the answers to workflows' reads and edits of contexts while any member copies its data for a backup.

A backup copies the documents first. A run that finished an edit between the two copies would never send it again, so
a restored cluster would lack it. Without the answer, the run still has the update, and sends it after the restore.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Collection
from contextlib import asynccontextmanager, suppress

from tallystick._rpc.cancellation import cancel_all
from tallystick.errors import TallystickError
from tallystick.peer.v1 import peer_pb2
from tallystick_node.contexts.interfaces import Comparison
from tallystick_node.contexts.limits import BACKUP_HOLD_S


class BackupHolds:
    """The holds on one node. Each member has at most one, which lapses unless that member renews it."""

    def __init__(self) -> None:
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._is_free = asyncio.Event()
        self._is_free.set()

    def hold(self, node_id: str) -> None:
        """Begin or renew the hold of a member."""
        if timer := self._timers.get(node_id):
            timer.cancel()
        self._timers[node_id] = asyncio.get_running_loop().call_later(BACKUP_HOLD_S, self.release, node_id)
        self._is_free.clear()

    def release(self, node_id: str) -> None:
        """End the hold of a member."""
        if timer := self._timers.pop(node_id, None):
            timer.cancel()
        if not self._timers:
            self._is_free.set()

    async def wait(self) -> None:
        """Return once there is no hold."""
        while self._timers:
            await self._is_free.wait()


@asynccontextmanager
async def holding(compare: Comparison, node_id: str, members: Collection[str]) -> AsyncGenerator[None]:
    """Keep a hold on each member that answers, for as long as the block lasts."""

    async def tell(member: str, request: peer_pb2.CompareContextsRequest) -> None:
        with suppress(TallystickError, TimeoutError):  # A backup must be possible while a member is down.
            async with asyncio.timeout(BACKUP_HOLD_S / 5):
                await compare(member, request)

    async def tell_all(*, has_copied: bool) -> None:
        request = peer_pb2.CompareContextsRequest(backup_node_id=node_id, has_copied=has_copied)
        await asyncio.gather(*(tell(member, request) for member in sorted(members)))

    async def renew() -> None:
        while True:
            await asyncio.sleep(BACKUP_HOLD_S / 5)
            await tell_all(has_copied=False)

    await tell_all(has_copied=False)
    renewing = asyncio.create_task(renew())
    try:
        yield
    finally:
        await cancel_all([renewing])
        await tell_all(has_copied=True)
