"""Deletes payloads that nothing refers to. Only the leader proposes it.

A payload is deleted at the earliest one grace time after it was stored or lost its last reference, so that a client has
this time to refer to it. All replicas check references and times again when the command is applied, so a late proposal
never deletes a payload in use.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from tallystick.errors import TallystickError
from tallystick_node.core.limits import COLLECTED_AT_ONCE
from tallystick_node.core.payloads import CollectPayloads
from tallystick_node.encoding.commands import encode_command
from tallystick_node.host import periodic
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.storage.state.payloads import PayloadQueries

log = logging.getLogger(__name__)

LOOK_EVERY_S: Final = 30.0
"""Interval between checks in seconds, or a quarter of the grace time if that is shorter."""

COLLECTIONS: Final = 20
"""Maximum number of commands proposed in one check. The remaining ones follow in the next check."""

PROPOSE_TIMEOUT_S: Final = 5.0
"""Timeout for committing a command."""

NAMESPACES_PAGE: Final = 100
"""Namespaces checked before other tasks run."""


class PayloadCollectionTask:
    """Background task that deletes unused payloads.

    Args:
        grace_s: time for which a payload is kept without a reference.
    """

    def __init__(self, log: ReplicatedLog, reads: PayloadQueries, grace_s: float) -> None:
        self._log = log
        self._reads = reads
        self._grace_s = grace_s

    async def run(self) -> None:
        """Check for unused payloads until cancelled."""
        while True:
            await periodic.sleep(min(LOOK_EVERY_S, self._grace_s / 4), "payloads")
            await self.collect()

    async def collect(self) -> None:
        """Delete unused payloads if this node is the leader."""
        left, after = COLLECTIONS, ""
        while left > 0 and self._log.leading_term is not None:
            page = self._reads.usages(after, NAMESPACES_PAGE)
            for usage in page.items:
                left -= await self._collect(usage.namespace, left)
            if not page.more:
                return
            after = page.items[-1].namespace
            await asyncio.sleep(0)

    async def _collect(self, namespace: str, at_most: int) -> int:
        """Propose up to `at_most` deletions for a namespace; return how many. After a failure, return `at_most`."""
        for count in range(at_most):
            now_unix_ms = self._log.removal_unix_ms()
            if now_unix_ms is None:
                return count
            before_unix_ms = max(0, now_unix_ms - int(self._grace_s * 1000))
            if self._log.leading_term is None or not self._reads.is_collectable(namespace, before_unix_ms):
                return count
            command = CollectPayloads(now_unix_ms, namespace, before_unix_ms, COLLECTED_AT_ONCE)
            try:
                await self._log.propose(encode_command(command), PROPOSE_TIMEOUT_S)
            except TallystickError as error:
                log.info(
                    "could not delete unused payloads; retrying",
                    extra={"event": "payloads_not_collected", "namespace": namespace, "why": str(error)},
                )
                return at_most
        return at_most
