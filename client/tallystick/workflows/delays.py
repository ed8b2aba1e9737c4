"""The waits that the code hasn't asked for: a long pause between two attempts, and the wait for newer code.

Each is a suspension with a timer. Its note has the time and the reason, which `RunInfo.detail` shows. Workers of 0.3.0
ignore these notes.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterable
from typing import Final

from tallystick._model.digests import digest_of
from tallystick._warnings import WarningCode, warn
from tallystick.runs.call import Call
from tallystick.runs.notes import DELAY, Note, Notes
from tallystick.v1 import workflow_pb2
from tallystick.workflows.suspension import Suspension, Wait
from tallystick.workflows.waits import Waits

STORED_PAUSE_S: Final = 60.0
"""In a workflow, a longer pause between two attempts is stored, and the run gives up its worker."""
NEWER_CODE_S: Final = 600.0
"""How long a run with arguments that its worker doesn't know waits for a worker with newer code."""

_OFFER_AGAIN_MS: Final = 5000
_ARGUMENTS: Final = "arguments"

logger = logging.getLogger(__name__)


class Delays:
    """The delays of one execution. A `retry` of the run forgets them."""

    def __init__(self, stored: workflow_pb2.RunInfo, notes: Notes, waits: Waits, suspension: Suspension) -> None:
        self._stored, self._notes, self._waits, self._suspension = stored, notes, waits, suspension

    def failed_attempts(self, call: Call) -> int:
        """Return the stored number of failed attempts at a step."""
        return int(note.value["failed"]) if (note := self._note(call.key)) else 0

    def late_spendings(self, label: str) -> int:
        """Return how often a step has reported usage since the budget ran out."""
        return int(note.value["paid"]) if (note := self._note(f"paid {label}")) else 0

    def note_late_spendings(self, label: str, count: int) -> None:
        """Keep that count for later executions."""
        self._replace(f"paid {label}", paid=count)

    def is_pausing(self, call: Call) -> bool:
        """Return whether a step has a stored pause that no attempt has followed."""
        return bool(self._until_unix_ms(call.key))

    async def store_pause(self, call: Call, failed: int, error: str, pause_s: float) -> None:
        """Store a pause if it is long, or if the run may then be suspended for a permit.

        After that, short ones are stored too, so that the count stays right.
        """
        if not call.caller.scope.inside and (pause_s > STORED_PAUSE_S or call.is_limited or self._note(call.key)):
            until_unix_ms = await self._waits.now_unix_ms() + math.ceil(pause_s * 1000)
            why = f"attempt {failed} at step {call.label} has failed ({error}), and the next one is at"
            self._replace(call.key, call.to_forget, failed=failed, until_unix_ms=until_unix_ms, why=why)
            await self._notes.write()

    async def wait(self, call: Call, pause_s: float) -> None:
        """Wait until the stored pause of a step is over, or for `pause_s` if it has none."""
        if until_unix_ms := self._until_unix_ms(call.key):
            await self._waits.waiting(Wait(call.name, until_unix_ms, is_inside=False))
            await self._suspension.before_making(call.caller.scope)
            # If the next attempt is interrupted, a later execution must not take it for one that has failed.
            self._replace(call.key, failed=self.failed_attempts(call))
        else:
            await asyncio.sleep(pause_s)

    async def leave_to_newer_code(self, problem: str) -> None:
        """Suspend the run if its arguments have a problem, unless it has waited long enough for another worker."""
        run, until_unix_ms = self._stored, self._until_unix_ms(_ARGUMENTS)
        if not problem:
            if until_unix_ms:
                self._replace(_ARGUMENTS)
            return
        now_unix_ms = await self._waits.now_unix_ms()
        if not until_unix_ms:
            until_unix_ms = now_unix_ms + round(NEWER_CODE_S * 1000)
            why = f"a worker doesn't know its arguments ({problem}), so it waits for one with newer code until"
            self._replace(_ARGUMENTS, until_unix_ms=until_unix_ms, why=why)
            warn(
                logger,
                "run %s of agent %s is left to a worker with newer code: %s",
                run.id,
                run.agent,
                problem,
                code=WarningCode.NO_WORKER,
            )
        if now_unix_ms < until_unix_ms:
            wake_unix_ms = min(until_unix_ms, now_unix_ms + _OFFER_AGAIN_MS)
            self._suspension.is_handed_back = True  # Its code hasn't run, so a hold stays.
            self._suspension.suspend(wake_unix_ms=wake_unix_ms, knows_cancel=bool(run.cancel), keeps_conditions=True)

    def _until_unix_ms(self, key: str) -> int:
        return int(note.value.get("until_unix_ms", 0)) if (note := self._note(key)) else 0

    def _note(self, key: str) -> Note | None:
        return self._notes.get(DELAY, digest_of([key, self._stored.retries]))

    def _replace(self, key: str, forgotten: Iterable[Note] = (), **value: object) -> None:
        retries = self._stored.retries
        self._notes.replace(DELAY, digest_of([key, retries]), {**value, "retries": retries}, forgotten)
