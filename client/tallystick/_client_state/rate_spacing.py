"""Spaces the calls that one client makes under a rate.

The node spaces its offers, but each stays open for a while. A worker that was busy or absent takes many at once.
"""

from __future__ import annotations

import asyncio
from contextvars import Context
from typing import Final

from tallystick._model.limit import RATE_GRANT_MS

_LONGEST_DELAY_S: Final = 2 * RATE_GRANT_MS / 1000
"""No earlier call was later than this: its offer and the node's answer each had `RATE_GRANT_MS`."""


class RateSpacing:
    """The start and the units of the last call in each queue, for as long as that call delays the next one."""

    def __init__(self) -> None:
        self._last: dict[object, tuple[float, int]] = {}

    def reserve(self, queue: object, units: int, unit_s: float) -> float:
        """Plan the start of a call that has its permit, and return the seconds until then."""
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        last_s, last_units = self._last.get(queue, (now_s, 0))
        delay_s = min(max(0.0, last_s + last_units * unit_s - now_s), _LONGEST_DELAY_S)
        self._last[queue] = planned = (now_s + delay_s, units)  # With actual starts, late timers would lower the rate.
        loop.call_later(delay_s + units * unit_s, self._forget, queue, planned, context=Context())
        return delay_s

    def _forget(self, queue: object, planned: tuple[float, int]) -> None:
        if self._last.get(queue) is planned:
            del self._last[queue]
