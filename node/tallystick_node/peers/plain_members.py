"""Raises an alarm on an encrypted node for members that store the same data unencrypted."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from typing import Final

from tallystick_node.peers.identity import PeerEncryption
from tallystick_node.peers.limits import PLAIN_MEMBER_S

UNENCRYPTED: Final = "UNENCRYPTED"
"""Alarm, followed by a colon and a node id: this node is encrypted, and that member is not."""

_log: Final = logging.getLogger(__name__)


class PlainMembers:
    """Counts how long each member has been plain. The wait leaves time to encrypt the nodes one by one.

    Attributes:
        alarms: the active ones, each with its reason.

    Args:
        own: the encryption of this node. If it requires that of others, there is no wait.
        plain: returns the members that are not encrypted.
    """

    def __init__(self, own: PeerEncryption, plain: Callable[[], Collection[str]], clock: Callable[[], float]) -> None:
        self.alarms: dict[str, str] = {}
        self._own = own
        self._plain = plain
        self._clock = clock
        self._since_s: dict[str, float] = {}

    def look(self) -> None:
        """Update the alarms, and log new ones. Call it regularly."""
        if self._own is PeerEncryption.OFF:
            return
        now_s, is_required = self._clock(), self._own is PeerEncryption.REQUIRED
        self._since_s = {node_id: self._since_s.get(node_id, now_s) for node_id in sorted(self._plain())}
        effect = "gets no data because of require_encryption" if is_required else "stores and backs up plain data"
        before, self.alarms = self.alarms, {}
        for node_id, since_s in self._since_s.items():
            if is_required or now_s - since_s >= PLAIN_MEMBER_S:
                alarm = f"{UNENCRYPTED}:{node_id}"
                why = f"{node_id} is not encrypted, and {effect}. Restart it with encryption_key and recovery_key"
                self.alarms[alarm] = why
                if alarm not in before:
                    extra = {"event": "member_not_encrypted", "peer_id": node_id, "why": why}
                    _log.error("this node is encrypted, but the member `peer_id` is not", extra=extra)
