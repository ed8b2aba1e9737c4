"""Decides whether a node is ready: a supervisor may send clients to it, and restart the next node.

The next node may be the leader. The others can then elect one only if they reach each other, and for a while some may
still dial the address that this node had before its restart. So after its start a node also waits for the links with
every voter that runs. It does not wait again later: a fault of another node must not take this one out of service.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection
from typing import Final

from tallystick_node.services.replicated_log import ReplicatedLog

_log: Final = logging.getLogger(__name__)

_RETRY_S: Final = 0.2
_LOG_AFTER_TRIES: Final = 10


class Readiness:
    """Whether this node serves, has caught up with what it missed before it started, and is linked with the voters.

    Args:
        is_serving: returns whether the node can answer linearizable reads.
        unlinked: returns the voters that may run, and with which this node lacks a link in either direction.
    """

    def __init__(
        self, log: ReplicatedLog, is_serving: Callable[[], bool], unlinked: Callable[[], Collection[str]] = tuple
    ) -> None:
        self._log = log
        self._is_serving = is_serving
        self._unlinked = unlinked
        self._has_started = False

    @property
    def is_ready(self) -> bool:
        """Whether clients and the other nodes can rely on this one."""
        return self._has_started and self._is_serving()

    async def run(self) -> None:
        """Wait until the node has caught up, and then for its links."""
        await self._log.wait_caught_up()
        tries = 0
        while unlinked := self._unlinked():
            tries += 1
            if tries == _LOG_AFTER_TRIES:
                _log.warning(
                    "this node is not ready until it and the voters in `peer_ids` reach each other",
                    extra={"event": "waiting_for_links", "peer_ids": sorted(unlinked)},
                )
            await asyncio.sleep(_RETRY_S)
        self._has_started = True
