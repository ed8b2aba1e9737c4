"""Notice that code answers the error or timeout of an effect with an equal call, which gets another effect key.

The first call may have taken effect before it failed. A note records it, since no replay enters a finished tool or step
that has caught its error. `races/loose_ends.py` does the same for the calls that `Agent.first` cancels.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import cached_property
from typing import Final

from tallystick._model.digests import digest_of
from tallystick.runs.call import Call
from tallystick.runs.current import FRAMEWORK_LOOPS
from tallystick.runs.labels import is_of_program
from tallystick.runs.notes import BEGUN, Note, Notes

_FIELD: Final = "unknown_outcome"


class UnknownOutcomes:
    """Follows the steps of one run that have used an effect key and have then ended without a result."""

    def __init__(self, notes: Notes, has_result: Callable[[str], bool]) -> None:
        self._notes, self._has_result = notes, has_result
        self._reported: set[str] = set()
        """The names of the calls that have led to a warning, so that the calls inside them need none."""

    @cached_property
    def _keys(self) -> dict[str, set[str]]:
        """By label, the keys of the notes. Only these steps are compared, since a digest of large arguments is slow."""
        keys: dict[str, set[str]] = {}
        for note in self._notes.of_kind(BEGUN):
            if _FIELD in note.value:
                keys.setdefault(note.value[_FIELD], set()).add(note.key)
        return keys

    def call_was_made(self, call: Call, error: BaseException | None) -> None:
        """Note a call whose effect is in doubt, or withdraw its note once another attempt has settled that."""
        if not (call.step and call.has_used_key and is_of_program(call.caller.scope, call.label)):
            return
        if error is None or call.has_given_up:
            note = self._notes.get(BEGUN, _key_of(call)) if call.label in self._keys else None
            if note and note.value["call"] == call.name:
                self._notes.withdraw([note])
        elif isinstance(error, Exception | asyncio.CancelledError) and not call.is_in_loser:
            self._keys.setdefault(call.label, set()).add(key := _key_of(call))
            if self._open_note(key) is None:
                self._notes.replace(BEGUN, key, {_FIELD: call.label, "call": call.name})

    def _open_note(self, key: str) -> Note | None:
        """A crash can come between the result of a later attempt and the withdrawal of the note."""
        note = self._notes.get(BEGUN, key)
        return None if note is None or self._has_result(note.value["call"]) else note

    def check_new_call(self, call: Call) -> None:
        """Warn if a call that no execution has begun equals a noted one."""
        if not (call.step and call.label in self._keys):
            return
        note = self._open_note(_key_of(call))
        if note is None and FRAMEWORK_LOOPS.get():
            self._check_reworded(call)
        if note is None or note.value["call"] == call.name:
            return
        self._reported.add(call.name)
        if self._reported.isdisjoint(each.inside for each in call.caller.scope.chain):
            self._notes.warn(
                f"step {call.label} has failed or timed out after it had used an effect key, and is now called again "
                "with the same arguments. That call gets another key, so check whether the effect has happened twice. "
                "To keep the key, give the step more attempts or once_per. If it has surely had no effect, let it "
                "raise GiveUp"
            )

    def _check_reworded(self, call: Call) -> None:
        """A model often tries again in other words, so under an adapter any further call of the step counts."""
        notes = filter(None, map(self._open_note, self._keys[call.label]))
        # A retry makes the failed call again with its key, perhaps after a parallel one has begun.
        if any(not (each.seq and self._notes.precedes_retry(each.seq)) for each in notes):
            self._notes.warn(
                f"step {call.label} has failed or timed out after it had used an effect key, and a tool now calls it "
                "with other arguments and another key. If the model has only reworded its call, check whether the "
                "effect has happened twice. To keep the key, let the tool raise the step's error"
            )


def _key_of(call: Call) -> str:
    """Unlike the digest of a call, this doesn't depend on the tool or step around it."""
    arguments = call.step.identity if call.step and call.step.identity else call.given
    return digest_of([_FIELD, call.label, arguments, call.owner])
