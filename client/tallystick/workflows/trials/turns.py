"""Gives the calls of a trial their outcomes in the original's order, so that a race has the same winner."""

from __future__ import annotations

import asyncio
import itertools
import math
from typing import Final, NamedTuple

from tallystick.runs.call import Call
from tallystick.runs.scope import WAKE_ITERATIONS

UNKNOWN: Final = 2.0**60
"""The place of a call without an outcome. It may lose a race, so it ends the trial only if all else rests."""
NEW_SLEEP: Final = math.inf
"""The place of a sleep that didn't end in the original. It may be a time limit, so it ends last."""

_QUIET_S: Final = 0.02


class _Waiting(NamedTuple):
    """`due_s` is when a sleep would really end, and infinite for other calls."""

    place: float
    number: int
    quiet_s: float
    turn: asyncio.Future[None]
    is_patient: bool
    due_s: float


class Turns:
    """The calls that wait for their turns.

    Attributes:
        working: the calls that are really being made.
    """

    def __init__(self) -> None:
        self.working: Final[set[Call]] = set()
        self._waiting: dict[Call, _Waiting] = {}
        self._numbers, self._moved_s = itertools.count(), 0.0
        self._serving: asyncio.Task[None] | None = None

    def note_progress(self) -> None:
        self._moved_s = asyncio.get_running_loop().time()

    async def wait(self, call: Call, place: float, patience_s: float = 0, sleep_s: float | None = None) -> None:
        """Return when no call with an earlier place waits, and the code has had `patience_s` to cancel this one.

        A sleep may be the time limit of a live call. So while one is being made, it really lasts for `sleep_s`.
        """
        scope, loop = call.caller.scope, asyncio.get_running_loop()
        has_rivals = call.all_contestants or scope.is_parallel or place >= UNKNOWN
        quiet_s, is_patient = patience_s + _QUIET_S * bool(has_rivals), place >= UNKNOWN or sleep_s is not None
        due_s = math.inf if sleep_s is None else loop.time() + sleep_s
        self._waiting[call] = _Waiting(place, next(self._numbers), quiet_s, loop.create_future(), is_patient, due_s)
        self.note_progress()
        if self._serving is None or self._serving.done():
            self._serving = asyncio.create_task(self._serve())
        try:
            await self._waiting[call].turn
        finally:
            self._waiting.pop(call, None)

    def close(self) -> None:
        """Let all calls continue, since the trial is over."""
        for each in self._waiting.values():
            if not each.turn.done():
                each.turn.set_result(None)

    async def _serve(self) -> None:
        while True:
            for _ in range(WAKE_ITERATIONS):
                await asyncio.sleep(0)
            if not (waiting := [each for each in self._waiting.values() if not each.turn.done()]):
                return
            now_s = asyncio.get_running_loop().time()
            if min(waiting).is_patient and self._is_busy():
                first = min((each for each in waiting if each.due_s <= now_s), default=None)
            else:
                first = min(waiting)
            if first is None or now_s - self._moved_s < first.quiet_s:
                await asyncio.sleep(_QUIET_S / 2)
            else:
                first.turn.set_result(None)
                if first.place >= UNKNOWN or (len(waiting) > 1 and any(each.all_contestants for each in self._waiting)):
                    self.note_progress()

    def _is_busy(self) -> bool:
        around = {scope.inside for call in self._waiting for scope in call.caller.scope.chain}
        return any(each.name not in around for each in self.working)
