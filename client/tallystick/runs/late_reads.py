"""Keep a retry from getting what the run read after its error, since that lacks the work which the retry makes up for.

Such a read is made again, unless a call outside `except` and `finally` has followed it. That call may depend on the
read, so the retry then keeps the read, and warns.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from tallystick._model.digests import digest_of
from tallystick.runs.identity import call_digest
from tallystick.runs.notes import LATE_READS, Note, Notes

if TYPE_CHECKING:
    from tallystick.runs.replay import Call

_READS: Final = frozenset({"agent.read", "agent.read_context", "run.status"})
_NOW_WITHOUT_KEY: Final = call_digest("agent.now", "", "")
"""It is kept, since a new time would change the arguments of every cleanup that takes it."""


class LateReads:
    """The reads of a workflow's own code that have followed the failure of a call. A read is known by `_id`."""

    def __init__(self, notes: Notes) -> None:
        self._notes = notes
        self._clock = itertools.count(1)
        self._failed_at: dict[str, int] = {}
        self._reads: list[tuple[int, Call]] = []
        self._last_work_at = 0
        self._newest_result_seq = 0.0
        self._outdated: dict[str, int] = {}
        self._kept: dict[str, int] = {}
        """Both have the seq of the note that lists the read, so a result with a higher seq is one of a retry."""

    def load(self, retries: int) -> None:
        """Learn the reads behind those failures that have been retried."""
        for note in sorted(self._notes.of_kind(LATE_READS), key=lambda note: -note.seq):
            if note.value["retries"] < retries:
                self._outdated |= dict.fromkeys(note.value["outdated"], note.seq)
                self._kept |= dict.fromkeys(note.value["kept"], note.seq)

    def is_outdated(self, call: Call) -> bool:
        """Return whether a call must pass over the stored read that has its count."""
        if (seq := self._outdated.get(_id(call))) is None:
            return False
        # A retry that only fails in the same way again has to find the same cleanup.
        return call.caller.handling is None or seq < self._newest_result_seq

    async def call_begins(self, call: Call) -> None:
        """Record a call that has been identified, and warn if it gets a read that the retry has overtaken."""
        if call.caller.scope.inside:
            return
        if call.label not in _READS and call.digest != _NOW_WITHOUT_KEY:
            if call.caller.handling is None:
                self._last_work_at = next(self._clock)
        elif self._failed_at:
            self._reads.append((next(self._clock), call))
        if self._kept and self._kept.get(_id(call), math.inf) < self._newest_result_seq:
            self._notes.warn(
                f"a retried run has got the stored result of a call of {call.label} that had followed its error, so "
                "that result is older than the work of the retry. Check what the run has done with it. To avoid "
                "this, raise an error before you read, and give each agent.now a key"
            )
            await self._notes.write()

    def call_ends(self, call: Call, error: BaseException | None) -> None:
        """Record that the code gets the outcome of a call."""
        if call.caller.scope.inside:
            return
        if error is None:
            self._newest_result_seq = max(self._newest_result_seq, call.stored_seq if call.has_outcome else math.inf)
        elif isinstance(error, Exception):
            self._failed_at[call.key] = next(self._clock)

    def run_fails(self, forgotten: Iterable[Note], retries: int) -> None:
        """Note the reads that have followed the failures which a retry forgets."""
        since = min((self._failed_at.get(note.key, math.inf) for note in forgotten), default=math.inf)
        outdated: list[str] = []
        kept: list[str] = []
        for at, call in self._reads:
            if at > since:
                (outdated if at > self._last_work_at and call.label in _READS else kept).append(_id(call))
        if outdated or kept:
            self._notes.add(LATE_READS, digest_of(retries), {"retries": retries, "outdated": outdated, "kept": kept})


def _id(call: Call) -> str:
    return f"{call.digest}:{call.count}"
