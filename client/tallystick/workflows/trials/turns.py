"""Gives the calls of a trial their outcomes in the original's order, so that a race has the same winner."""

from __future__ import annotations

import asyncio
import itertools
import math
from typing import Final

from tallystick.runs.call import Call
from tallystick.runs.scope import WAKE_ITERATIONS

UNKNOWN: Final = 2.0**60
"""The place of a call without an outcome. It may lose a race, so it ends the trial only if all else rests."""
NEW_SLEEP: Final = math.inf
"""The place of a sleep that didn't end in the original. It may be a time limit, so it ends last."""

_QUIET_S: Final = 0.02


class Turns:
    """The calls that wait for their turns.

    Attributes:
        working: the calls that are really being made.
    """

    def __init__(self) -> None:
        self.working: Final[set[Call]] = set()
        self._waiting: dict[Call, tuple[float, int, float, asyncio.Future[None]]] = {}
        self._numbers, self._moved_s = itertools.count(), 0.0
        self._serving: asyncio.Task[None] | None = None

    def note_progress(self) -> None:
        self._moved_s = asyncio.get_running_loop().time()

    async def wait(self, call: Call, place: float, patience_s: float = 0) -> None:
        """Return when no call with an earlier place waits, and the code has had `patience_s` to cancel this one."""
        scope, loop = call.caller.scope, asyncio.get_running_loop()
        has_rivals = call.all_contestants or scope.is_parallel or place >= UNKNOWN
        self._waiting[call] = place, next(self._numbers), patience_s + _QUIET_S * bool(has_rivals), loop.create_future()
        self.note_progress()
        if self._serving is None or self._serving.done():
            self._serving = asyncio.create_task(self._serve())
        try:
            await self._waiting[call][3]
        finally:
            self._waiting.pop(call, None)

    def close(self) -> None:
        """Let all calls continue, since the trial is over."""
        for *_, turn in self._waiting.values():
            if not turn.done():
                turn.set_result(None)

    async def _serve(self) -> None:
        while True:
            for _ in range(WAKE_ITERATIONS):
                await asyncio.sleep(0)
            if not (waiting := [each for each in self._waiting.values() if not each[3].done()]):
                return
            place, _, quiet_s, turn = min(waiting)
            if asyncio.get_running_loop().time() - self._moved_s < quiet_s or (place >= UNKNOWN and self._is_busy()):
                await asyncio.sleep(_QUIET_S / 2)
            else:
                turn.set_result(None)
                if place >= UNKNOWN or (len(waiting) > 1 and any(each.all_contestants for each in self._waiting)):
                    self.note_progress()

    def _is_busy(self) -> bool:
        around = {scope.inside for call in self._waiting for scope in call.caller.scope.chain}
        return any(each.name not in around for each in self.working)
