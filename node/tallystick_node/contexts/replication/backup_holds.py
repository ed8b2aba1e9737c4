"""Holds back the answers to workflows' reads and edits of contexts while any member copies its data for a backup.

A backup copies the documents first. A run that finished an edit between the two copies would never send it again, so
a restored cluster would lack it. Without the answer, the run still has the update, and sends it after the restore.

An answer needs a majority without a hold, and a backup needs a majority whose holds have lasted through both copies.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Collection
from contextlib import asynccontextmanager, suppress

from tallystick._common.cancellation import cancel_all
from tallystick._generated import peer_pb2
from tallystick.errors import Reason, TallystickError, Unavailable
from tallystick_node.contexts.interfaces import Comparison
from tallystick_node.contexts.limits import BACKUP_HOLD_S


class BackupHolds:
    """The holds on one node. Each member has at most one, which lapses unless that member renews it."""

    def __init__(self) -> None:
        self._until_s: dict[str, float] = {}

    def answer(self, action: peer_pb2.BackupHold.ValueType, node_id: str) -> bool:
        """Carry out a member's request, and return the `is_held` of the reply."""
        now_s = asyncio.get_running_loop().time()
        self._until_s = {member: until_s for member, until_s in self._until_s.items() if until_s > now_s}
        if action == peer_pb2.BACKUP_HOLD_ASK:
            return bool(self._until_s)
        is_held = self._until_s.pop(node_id, None) is not None or action == peer_pb2.BACKUP_HOLD_BEGIN
        if is_held and action != peer_pb2.BACKUP_HOLD_END:
            self._until_s[node_id] = now_s + BACKUP_HOLD_S
        return is_held


@asynccontextmanager
async def holding(
    compare: Comparison, node_id: str, voters: Callable[[], frozenset[str]], is_needed: Callable[[], bool]
) -> AsyncGenerator[None]:
    """Keep a hold on the voters. Raises `Unavailable` after the block if it is needed and no majority has kept it."""

    async def tell(member: str, request: peer_pb2.CompareContextsRequest) -> str:
        with suppress(TallystickError):  # A backup must be possible while a member is down.
            return member if (await compare(member, request)).is_held else ""
        return ""

    async def tell_all(members: Collection[str], action: peer_pb2.BackupHold.ValueType) -> set[str]:
        request = peer_pb2.CompareContextsRequest(backup_node_id=node_id, backup_hold=action)
        return set(await asyncio.gather(*(tell(member, request) for member in sorted(members)))) - {""}

    async def renew() -> None:
        while True:
            await asyncio.sleep(BACKUP_HOLD_S / 5)
            await tell_all(held, peer_pb2.BACKUP_HOLD_RENEW)

    held = await tell_all(first_voters := voters(), peer_pb2.BACKUP_HOLD_BEGIN)
    renewing = asyncio.create_task(renew())
    try:
        yield
    finally:
        await cancel_all([renewing])
        kept = await tell_all(held, peer_pb2.BACKUP_HOLD_END)
    if is_needed() and any(2 * len(kept & each) <= len(each) for each in (first_voters, voters())):
        message = f"node {node_id} lost contact with a majority, so its backup could lack edits of contexts: try again"
        raise Unavailable(message, reason=Reason.BEHIND)
