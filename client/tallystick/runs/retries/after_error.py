"""Keep a retry from taking the calls that followed its error for its own.

Equal calls are counted, so the work that a retry makes up for would get the outcomes of the error's handler, or those
of the next item of a batch. A run or a step that fails therefore notes the calls that have followed its failures:

| a call after the error                                                | if the retry's new work makes an equal call |
| a read or sleep that only `except` and `finally` blocks have followed | it makes the call again                     |
| any other read, and any other call in such a block                    | it gets the stored outcome, and a warning   |
| an edit with a key in such a block, whose function or values differ   | it makes its own edit                       |
| a call of later work                                                  | `skipped_work.py` decides                   |
"""

from __future__ import annotations

import asyncio
import itertools
import math
from bisect import bisect
from collections import ChainMap
from collections.abc import Iterable
from typing import Final, NamedTuple
from weakref import WeakSet

from tallystick._model.digests import digest_of
from tallystick._warnings import WarningCode
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import EDIT_CONTEXT, READS, SLEEP, call_digest, call_name, call_parts
from tallystick.runs.notes import AFTER_ERROR, Note, Notes
from tallystick.runs.retries.skipped_work import SkippedWork, id_of, is_only_counted
from tallystick.runs.scope import Scope
from tallystick.runs.threads import calling_task

_NOW_WITHOUT_KEY: Final = call_digest("agent.now", "", "")
"""It is never made again, since a new time would change the arguments of every cleanup that takes it."""

_NOT_CALLED: Final = (
    "a retried run hasn't called {step} with its new arguments, because {option} makes that call equal to one that has "
    "followed the error. This is right if both are one cleanup in `finally`, or only a deploy has changed them. "
    "Otherwise, make that effect by hand, and add the argument that differs to {option}"
)
_STALE: Final = (
    "a retried run has got the stored outcome of a call of {} that had followed its error, so that outcome is older "
    "than the work of the retry. Check what the run has done with it, and whether a cleanup is still to be done. "
    "Calls that mean different things need their own arguments or keys"
)


class _Seen(NamedTuple):
    """A call that has followed a failure in this execution. `at` is its place on the clock of `AfterError`."""

    at: int
    id: str
    may_be_repeated: bool
    may_be_stale: bool
    is_in_handler: bool
    is_counted_step: bool
    is_write: bool
    once_given: str


class AfterError:
    """The calls in one scope that have followed the failure of a call.

    Args:
        retries: how often the run has been retried; None for a plain run, which notes nothing.
    """

    def __init__(self, notes: Notes, scope_id: str, retries: int | None) -> None:
        self._notes, self._scope_id, self._retries = notes, scope_id, retries
        self._clock = itertools.count(1)
        self._failed_at: dict[str, int] = {}
        self._seen: list[_Seen] = []
        self._retrying: WeakSet[object] = WeakSet()
        """The parallel tasks that have got a result of a retry."""
        self._newest_result_seq = self._newest_effect_seq = 0.0
        self._listings = [note for each in range(retries or 0) if (note := notes.get(AFTER_ERROR, self._key(each)))]
        self._outdated = {each: note.seq for note in reversed(self._listings) for each in note.value["outdated"]}
        self._stale = {each: note.seq for note in reversed(self._listings) for each in note.value["stale"]}
        self._writes = {each: note.seq for note in reversed(self._listings) for each in note.value.get("writes", ())}
        """These have the seq of the first note that lists the call, so a result with a higher seq is one of a retry."""
        self._once_given = ChainMap[str, str](*(note.value.get("once", {}) for note in self._listings))
        self.skipped = SkippedWork(notes, self._listings) if self._listings else None

    def note_calls(self, forgotten: Iterable[Note]) -> None:
        """Note the calls that have followed the failures which a retry forgets."""
        failed = sorted(self._failed_at[note.key] for note in forgotten if note.key in self._failed_at)
        if self._retries is None or not (seen := [each for each in self._seen if failed and each.at > failed[0]]):
            return
        last_work_at = max((each.at for each in seen if not (each.is_in_handler or each.may_be_stale)), default=0)
        outdated = {each.id: None for each in seen if each.may_be_repeated and each.at > last_work_at}
        followed = [each for each in seen if not (each.is_in_handler or each.id in outdated)]
        firsts = [place for place, each in enumerate(followed) if each.id.endswith(":1")]
        gaps: dict[int, int] = {}
        unclear: set[_Seen] = set()
        for at in failed:
            start = bisect(followed, at, key=lambda each: each.at)
            if (first := bisect(firsts, start - 1)) == len(firsts):  # Nothing shows where the later work begins.
                unclear = {each for each in followed[start:] if each.is_counted_step}
                break
            gaps.setdefault(firsts[first], start)
        value = {
            "outdated": [*outdated],
            "stale": [each.id for each in seen if (each.may_be_stale or each in unclear) and each.id not in outdated],
            "writes": [each.id for each in seen if each.is_write and each.is_in_handler],
            "followed": [each.id for each in followed],
            "once": {each.id: each.once_given for each in seen if each.once_given},
            "gaps": [[start, end] for end, start in gaps.items()],
        }
        self._notes.replace(AFTER_ERROR, self._key(self._retries), {**value})

    def is_outdated(self, call: Call) -> bool:
        """Return whether a call must pass over the stored one that has its count."""
        if not self._outdated or (seq := self._outdated.get(id_of(call.digest, call.count))) is None:
            return False
        # A retry that only fails in the same way again has to find the same cleanup.
        return call.caller.handling is None or seq < self._newest_result_seq

    def separate_edit(self, call: Call) -> None:
        """Give an edit another identity if a handler has used its key for a different edit, as to report a failure."""
        run, key = call.caller.scope.run, digest_of(["edit", call.digest, call.count])
        name, note = call_name(run.name, call.label, call.digest, call.count), self._notes.get(AFTER_ERROR, key)
        if call.caller.handling is not None:
            if note is None and not run.replay.stored.get(name):
                self._notes.add(AFTER_ERROR, key, {"given": call.once_given})
        elif note and note.value["given"] != call.once_given:
            call.caller.scope.record_call(name)  # The new edit doesn't repeat that one.
            call.digest, call.count = key, 1
        elif note:  # Both are one edit in `finally`, and stay so if a later deploy changes its values.
            self._notes.withdraw([note])

    async def own_count(self, call: Call) -> int:
        """Return a count for a call that must leave the next stored one to later work. Otherwise, return 0."""
        if not self.skipped:
            return 0
        count = await self.skipped.own_count(call, self._newest_result_seq)
        return count or (await self.skipped.own_count_in_task(call) if calling_task() in self._retrying else 0)

    def is_of_later_work(self, name: str) -> bool:
        """Return whether the stored call with this name belongs to work that the retry has yet to reach."""
        _, digest, count = call_parts(name)
        return self.skipped is not None and self.skipped.is_early(id_of(digest, count), self._newest_result_seq)

    async def call_begins(self, call: Call) -> None:
        """Record a call that has been identified, and warn if it gets an outcome that the retry has overtaken."""
        is_read, is_in_handler = call.label in READS, call.caller.handling is not None
        is_value = is_read or call.digest == _NOW_WITHOUT_KEY
        call_id = id_of(call.digest, call.count)
        if self._failed_at and self._retries is not None:
            is_write = bool(call.effect) and not call.step
            is_cleanup = is_in_handler and is_only_counted(call) and not is_write
            may_be_repeated = is_read or (is_in_handler and call.label == SLEEP)
            is_counted = call.step is not None and call.step.step.identified_by == ()
            about = may_be_repeated, is_value or is_cleanup, is_in_handler, is_counted, is_write, call.once_given
            self._seen.append(_Seen(next(self._clock), call_id, *about))
        if self.skipped:
            self.skipped.asked.add(call_id)
        if not call.has_outcome:
            return
        if call.once_given and self._had_other_arguments_after_error(call):
            option = "its key" if call.label == EDIT_CONTEXT else "once_per"
            self._notes.warn(_NOT_CALLED.format(step=call.label, option=option), code=WarningCode.RESULT_REUSED)
            await self._notes.write()
        if self._listings:  # A handler may well meet its own steps again.
            since = self._stale.get(call_id, math.inf) if is_value or not is_in_handler else math.inf
            if not is_in_handler and self._writes.get(call_id, math.inf) < self._newest_effect_seq:
                since = 0  # Only an effect can have made that write necessary again.
            elif self._is_earlier_cleanup(call):
                since = 0  # The same goes for a cleanup.
        else:  # Older workers, plain runs and graphs note nothing.
            is_suspect = is_value or (call.count > 1 and not is_in_handler and is_only_counted(call))
            since = call.stored_seq if is_suspect else math.inf
        if since < self._newest_result_seq and (self._listings or self._notes.follows_retried_failure(call.stored_seq)):
            self._notes.warn(_STALE.format(call.label), code=WarningCode.RESULT_REUSED)
            await self._notes.write()

    def _is_earlier_cleanup(self, call: Call) -> bool:
        """Return whether a new error leads to a call that the retried one had led to, after a further effect."""
        error = call.caller.handling
        is_overtaken = max(self._listings[0].seq, call.stored_seq) < self._newest_effect_seq
        is_cleanup = call.does_work and not call.label.startswith("session/")  # An adapter's own calls need no check.
        if error is None or not (is_overtaken and is_cleanup) or call.caller.scope.failures.is_replayed(error):
            return False
        return self._notes.follows_retried_failure(call.stored_seq)

    def _had_other_arguments_after_error(self, call: Call) -> bool:
        has_changed = self._once_given.get(id_of(call.digest, call.count), call.once_given) != call.once_given
        return has_changed and self._notes.follows_retried_failure(call.stored_seq)

    def call_ends(self, call: Call, error: BaseException | None) -> None:
        """Record that the code gets the outcome of a call."""
        if error is None:
            seq = call.stored_seq if call.has_outcome else math.inf
            self._newest_result_seq = max(self._newest_result_seq, seq)
            if self._listings and seq > self._listings[0].seq and _is_parallel(call.caller.scope):
                self._retrying.add(calling_task())
            if call.effect or call.once_per is not None or (call.step and call.step.step.takes_state):
                self._newest_effect_seq = max(self._newest_effect_seq, seq)
        elif isinstance(error, Exception):
            self._failed_at[call.key] = next(self._clock)

    def _key(self, retries: int) -> str:
        return digest_of([self._scope_id, retries])


def _is_parallel(scope: Scope) -> bool:
    """Return whether the caller may be a task or a thread that the workflow's function has started."""
    run = scope.run
    is_parallel = asyncio.current_task() is not run.main_task if run.is_async_workflow else len(run.threads) > 1
    return is_parallel and not scope.inside
