"""What is stored about how far a run has come, so that a replay doesn't get its cancel before that point.

Most waits store nothing until they end. So a run that has made an effect notes in which calls it is suspended. The note
has their places, and the last call that had returned before them. A reworded question has another place, since nothing
distinguishes it from one that was added. A wait that is added directly before an equal one is taken for that one.

A wait that a deploy has put in front of those calls is no progress. So the note stays as it is until the code has come
back to them, or has got past another wait.

Without that note, the run's newest stored call says how far it had come. A wait that is added after it goes unnoticed.

A run that has called steps but made no effect has a note of its own, which doesn't delay a cancel. Both notes show
whether a changed step leads to an effect in a part of the run that is already over.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable
from functools import cached_property
from typing import Final

from tallystick._model.digests import digest_of
from tallystick.runs.call import Call
from tallystick.runs.changes.candidates import is_of_program
from tallystick.runs.identity import ASK, EVENT_WAITS, LIMIT, RESULT, SLEEP, WAIT_FOR
from tallystick.runs.limits.limit_block import ADDED
from tallystick.runs.notes import BEGUN, FAILURE, WAIT, WINNER, Note
from tallystick.runs.races.loose_ends import warn_of_early_loss
from tallystick.runs.retries.lost_tasks import CLAIM_LABEL
from tallystick.runs.scope import Scope
from tallystick.runs.stored_calls import StoredCall

_PLACED_BY_ARGUMENTS: Final = (ASK, WAIT_FOR, RESULT)
"""Unchanged code repeats the arguments of these waits. Those of a sleep or a step may come from the clock."""
_BEFORE_WAITS: Final = (LIMIT, "agent.start", CLAIM_LABEL)
"""Changed code may store these on its way to an added wait, so they don't count as the run's newest call."""


class Progress:
    """Compares one execution with the earlier ones. `scope` is that of its code.

    Attributes:
        open: by their keys, the calls in progress outside steps.
        has_added_block: the code has entered a block without a permit, on its way to the cancel.
    """

    def __init__(self, scope: Scope, retries: int) -> None:
        self.open: Final[dict[str, Call]] = {}
        self.is_loaded = self.has_added_block = self._has_effect = False
        self._scope, self._replay, self._retries = scope, scope.run.replay, retries
        self._key = digest_of(["suspended", retries])
        self._key_without_effect = digest_of(["suspended without an effect", retries])
        self._last_returned = ""
        self._has_continued = self._has_step = self._has_ended_new_wait = False
        self._passed = Counter[str]()
        """The labels and places of the noted waits that have ended in this execution."""
        self._lost_at: Call | None = None
        self._cancelled_at: Call | None = None
        """A new step at which the code has cancelled one of its own tasks."""
        self._calls: list[StoredCall] = []
        self._effects: list[StoredCall] = []

    def call_begins(self, call: Call) -> None:
        """Record a call that has got its key."""
        if not call.caller.scope.inside:
            self.open[call.key] = call

    def call_ends(self, call: Call, error: BaseException | None) -> None:
        """Record that the code gets the outcome of a call."""
        if self.open.pop(call.key, None):
            self.has_added_block |= call.label == LIMIT and call.result == ADDED
            if error is None:
                self._last_returned = call.name
            if self.waits and not call.outcome_seq:
                self._new_call_ends(call, error)
            elif not (call.outcome_seq or call.label in _BEFORE_WAITS):
                self._has_continued = True
        self._has_effect |= self._replay.is_effect(call)
        self._has_step = self._has_step or bool(call.step and is_of_program(self._scope, call.label))
        self._has_ended_new_wait |= call.label in EVENT_WAITS and not call.outcome_seq

    def _new_call_ends(self, call: Call, error: BaseException | None) -> None:
        if self.has_waited_in(call):
            self._passed.update({call.label, self._place(call)})
            self._has_continued = True
        elif call.has_lost and isinstance(error, asyncio.CancelledError):
            if not self._replay.stored.get(call.name):
                self._lost_at = call
        elif call.label in EVENT_WAITS:
            self._has_continued = True

    def code_cancels(self, call: Call) -> None:
        """Record that a call ends because the code has cancelled its task, outside a race."""
        if call.step and not (call.caller.scope.inside or call.has_lost or self._replay.stored.get(call.name)):
            self._cancelled_at = call

    def is_behind(self) -> bool:
        """Return whether the code has neither come back to where the run was nor continued in another way."""
        if self._has_continued:
            return False
        if self._replay.notes.get(BEGUN, self._key):
            return self.misses_wait()
        return not self._retries and self._newest_call is not None and self._newest_call.is_unasked(self._scope)

    def warn_of_early_loss(self) -> None:
        """Once the code has come to rest, warn if a task was cancelled at a new call and a wait is still missing."""
        if self._lost_at and self.misses_wait():
            warn_of_early_loss(self._lost_at)
        elif self._cancelled_at and self.misses_wait():
            self._replay.notes.warn(
                f"a replay has cancelled one of its tasks at a new call of {self._cancelled_at.label}, before it had "
                "come as far as the run had been, so check whether that task's cleanup was skipped. With "
                "identified_by, a step keeps its result when its other arguments change"
            )

    def misses_wait(self) -> bool:
        """Return whether the code is neither in nor past one of the noted waits. A wait for a permit doesn't count."""
        return bool(self.waits and (self.waits - self._passed - Counter(self._open_places())).keys() - {LIMIT})

    def keep_waits(self) -> None:
        """While the code is behind, store the earlier note again, since the result of an added call outdates it."""
        if self.is_behind() and (note := self._replay.notes.get(BEGUN, self._key)):
            self._replay.notes.replace(BEGUN, self._key, note.value)

    def note_waits(self) -> None:
        """Remember the calls in which the run is being suspended."""
        if self.is_behind():
            self.keep_waits()
        elif self.open and (self._has_effect or self._replay.notes.get(BEGUN, self._key)):
            after = list({digest_of(self._last_returned)} & self._scope.asked)
            self._replay.notes.replace(BEGUN, self._key, {"waits": self._open_places(), "after": after})
        elif self.open and self._has_step:
            self._replay.notes.replace(BEGUN, self._key_without_effect, {"waits": self._open_places()})

    async def wait_ahead(self) -> StoredCall | Note | None:
        """Return the run's last wait, or the note of its suspension, if the code has yet to come back to it."""
        if self._has_ended_new_wait:
            return None
        stored = self._replay.stored
        newest = [each for label in EVENT_WAITS for each in stored.with_label(label)[-1:]]
        ended = max(newest, key=_last_seq, default=None)
        if suspension := self._suspension_ahead(_last_seq(ended) if ended else 0):
            return suspension
        # Skipped questions have their own check, and a retry skips what has followed its error.
        if ended is None or ended.label == ASK or self._replay.notes.follows_retried_failure(ended.seq):
            return None
        is_unasked = ended in await stored.unasked(self._scope, ended.label)
        return ended if is_unasked and not await stored.inside_asked_steps([ended], self._scope) else None

    def may_miss_unnoted_wait(self) -> bool:
        """Return whether the code has yet to come to a wait in which 0.3.0 may have suspended the run.

        That version stored no note. But a run that has left its worker with all calls finished was usually waiting.
        """
        stored = self._replay.stored
        if self._retries or self._has_ended_new_wait or any(each.label in EVENT_WAITS for each in self.open.values()):
            return False
        calls = (*stored.by_name.values(), *stored.lasting.values())
        return not self._has_note() and all(each.step.ended_seq for each in calls if each.step)

    async def note_stop(self) -> None:
        """Record that a stopping worker has interrupted the run, so that it isn't taken for one that was waiting."""
        if self._has_step and not self._has_note():
            notes = self._replay.notes
            await notes.write_only(notes.add(BEGUN, self._key_without_effect, {"waits": []}))

    def _has_note(self) -> bool:
        return any(self._replay.notes.get(BEGUN, key) for key in (self._key, self._key_without_effect))

    def _suspension_ahead(self, ended_seq: int) -> Note | None:
        """Do the same for the waits in which the run was suspended. Its last stored wait has ended at `ended_seq`."""
        notes = self._replay.notes
        timeouts = [each for each in notes.of_kind(FAILURE) if each.value.get("step") in EVENT_WAITS]
        ended_seq = max([ended_seq, *(each.seq for each in (*timeouts, *notes.of_kind(WINNER)))])
        reached = Counter(each.label for each in self.open.values())
        for note in filter(None, (notes.get(BEGUN, key) for key in (self._key, self._key_without_effect))):
            labels = _labels_in(note.value["waits"])
            has_only_waits = labels.keys() <= EVENT_WAITS  # A call that was waiting for a permit may be the effect.
            if note.seq > ended_seq and has_only_waits and labels - reached:
                return note
        return None

    @cached_property
    def waits(self) -> Counter[str]:
        """The labels and places of the calls in which the run was suspended, unless it has continued since."""
        notes = self._replay.notes
        if (note := notes.get(BEGUN, self._key)) is None:
            return Counter()
        seqs = [each.seq for kind in (FAILURE, WINNER) for each in notes.of_kind(kind)]
        return Counter(note.value["waits"] if note.seq > max([self._newest_seq, *seqs]) else ())

    def has_waited_in(self, call: Call) -> bool:
        """Return whether this is one of those calls."""
        if (place := self._place(call)) != call.label:
            return place in self.waits
        return self.waits[place] > sum(count for each, count in self.waits.items() if each.startswith(f"{place}:"))

    def has_waited_beside_others(self, call: Call) -> bool:
        """Return whether this is one of those calls, but not the only one."""
        return self._wait_count > 1 and not call.caller.scope.inside and self.has_waited_in(call)

    def lacks_call_before_waits(self) -> bool:
        """Return whether the code has yet to ask for the last call that had returned before those."""
        note = self._replay.notes.get(BEGUN, self._key)
        missing = set(note.value.get("after", ()) if note else ()) - self._scope.asked
        if self.has_added_block:  # It may stand for a block whose limit had another name.
            missing -= {each.id for each in self._replay.stored.with_label(LIMIT)}
        return bool(missing)

    def lacks_wait(self) -> bool:
        """Return whether the code has yet to come to one of those calls."""
        entered = [LIMIT] * self._passed[LIMIT]
        return bool(self.waits and self.waits - Counter(self._open_places() + entered))

    async def load(self) -> None:
        """Read the stored calls that the code has not asked for. The methods below find none before that."""
        if not self.is_loaded:
            candidates = self._replay.divergence.candidates
            calls = await candidates.unasked(self._scope)
            inner = await self._replay.stored.inside_asked_steps(calls, self._scope)
            effects = await candidates.unasked_effects(calls, self._scope, with_unmarked=True)
            # A retry makes new calls in front of the effects that followed its error, so a cancel can't wait for those.
            if self._retries:
                effects = [each for each in effects if not self._replay.divergence.follows_failure(each)]
            self._effects = sorted(effects, key=_last_seq)
            self._calls = sorted((each for each in calls if each not in inner), key=_last_seq)
            self.is_loaded = True

    def unasked_call(self) -> StoredCall | None:
        """Return the newest stored call that the code has yet to ask for."""
        return self._last_unasked(self._calls)

    def unasked_effect(self) -> StoredCall | None:
        """Do the same for effects."""
        return self._last_unasked(self._effects)

    def lacks_newest_call(self) -> bool:
        """Return whether the code has yet to ask for the run's newest call. A retry may never get there."""
        call, newest = self.unasked_call(), self._newest_call
        return not self._retries and call is not None and (newest is None or _last_seq(call) >= _last_seq(newest))

    def lacks_call_after_effect(self) -> bool:
        """Return whether the code is past an effect, but has yet to ask for the very last call that is stored."""
        call = self.unasked_call()
        return self._has_effect and call is not None and _last_seq(call) == self._newest_seq

    def has_effects(self) -> bool:
        """Return whether the code is past an effect, or has yet to ask for one."""
        return self._has_effect or self.unasked_effect() is not None

    def has_outrun_calls(self) -> bool:
        """Return whether the code has passed over calls like the newest unasked one, as it does with a heartbeat."""
        newest, scope, calls = self.unasked_call(), self._scope, self._replay.stored.by_name.values()
        reached = (each for each in calls if each.id in scope.asked and (self.waits or each.label not in _BEFORE_WAITS))
        reached_seq = max(map(_last_seq, reached), default=0)
        return newest is not None and any(
            each.label == newest.label and each.seq < reached_seq and each.is_unasked(scope) for each in calls
        )

    @cached_property
    def _wait_count(self) -> int:
        return _labels_in(self.waits.elements()).total()

    @cached_property
    def _newest_seq(self) -> int:
        stored = self._replay.stored
        return max(map(_last_seq, [*stored.by_name.values(), *stored.lasting.values()]), default=0)

    @cached_property
    def _newest_call(self) -> StoredCall | None:
        stored = self._replay.stored
        calls = [*stored.by_name.values(), *stored.lasting.values()]
        return max((each for each in calls if each.label not in _BEFORE_WAITS), key=_last_seq, default=None)

    def _open_places(self) -> list[str]:
        return [name for each in self.open.values() for name in sorted({each.label, self._place(each)})]

    def _place(self, call: Call) -> str:
        # Only a sleep for a duration has this note, and its key alone identifies it.
        has_duration = call.label == SLEEP and self._replay.notes.get(WAIT, call.key)
        return f"{call.label}:{call.digest}" if has_duration or call.label in _PLACED_BY_ARGUMENTS else call.label

    def _last_unasked(self, calls: list[StoredCall]) -> StoredCall | None:
        while calls and not calls[-1].is_unasked(self._scope):
            calls.pop()
        return calls[-1] if calls else None


def _labels_in(waits: Iterable[str]) -> Counter[str]:
    """Count the labels in a note about waits, without the places that it lists beside them."""
    return Counter(each for each in waits if ":" not in each)


def _last_seq(call: StoredCall) -> int:
    return max(call.seq, call.step.ended_seq) if call.step else 0
