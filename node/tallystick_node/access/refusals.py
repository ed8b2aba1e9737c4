"""Counts refused calls, and logs them at a limited rate."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from typing import Final

from tallystick.errors import Denied
from tallystick_node.access import guard_limits
from tallystick_node.access.identity import Identity

log: Final = logging.getLogger(__name__)


class Refusals:
    """The refusals of one node.

    Attributes:
        counts: calls since the start, by reason and by whether it was a dry run, in which they were served.
    """

    def __init__(self, unix_ms: Callable[[], int]) -> None:
        self.counts: Final = Counter[tuple[str, bool]]()
        self._unix_ms = unix_ms
        self._since_ms = 0
        self._logged: set[tuple[str, bool]] = set()
        self._left_out = 0

    def add(self, error: Denied, identity: Identity | None, source: str, call: str, *, is_dry_run: bool) -> None:
        """Count a refusal, and log it unless an equal one or too many others were logged lately."""
        self.counts[error.reason.value, is_dry_run] += 1
        now_ms = self._unix_ms()
        if abs(now_ms - self._since_ms) >= guard_limits.REFUSALS_EVERY_S * 1000:
            self._since_ms = now_ms
            self._logged.clear()
        key = (error.message, is_dry_run)
        if key in self._logged or len(self._logged) >= guard_limits.REFUSALS_LOGGED:
            self._left_out += 1
            return
        self._logged.add(key)
        who = "" if identity is None else identity.name
        fields = {"who": who, "from": source, "call": call, "why": error.message, "left_out": self._left_out}
        self._left_out = 0
        if is_dry_run:
            log.warning("the access rules would refuse a call", extra={"event": "access_would_refuse", **fields})
        else:
            log.warning("a call was refused", extra={"event": "access_refused", **fields})
