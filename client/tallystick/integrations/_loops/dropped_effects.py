"""Notice that a tool or task ends without an effect that an earlier attempt has begun, as when a guard stops it."""

from __future__ import annotations

from typing import Final

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.errors import TallystickError
from tallystick.integrations._loops.cut_calls import write_notes_soon
from tallystick.integrations._loops.moved_keys import first_key_note
from tallystick.runs.notes import BEGUN, DIVERGED, Note, Notes
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.races.contestants import contestants_around
from tallystick.runs.scope import Action, Scope

NOTED_EFFECTS: Final = 100
"""Only this many effects of one tool call or task are compared one by one."""


class NoteList:
    """Distinct values that belong together. Each has its own note, so a write doesn't repeat the earlier ones."""

    def __init__(self, notes: Notes, identity: JSON) -> None:
        self._notes, self._id = notes, digest_of(identity)

    def values(self) -> list[list[str]]:
        """Return the values of all attempts, the oldest first."""
        return [each.value["item"] for each in self._own()]

    def add(self, *value: str) -> bool:
        """Add a value unless the list has it, and return whether it was new. Call this on the run's event loop."""
        if is_new := [*value] not in (values := self.values()):
            self._notes.add(BEGUN, digest_of([self._id, len(values)]), {"item": [*value]})
        return is_new

    def withdraw(self) -> None:
        """Empty the list."""
        self._notes.withdraw(self._own())

    def _own(self) -> list[Note]:
        own: list[Note] = []
        while note := self._notes.get(BEGUN, digest_of([self._id, len(own)])):
            own.append(note)
        return own


class Effects:
    """The uses of effect keys in one attempt at a tool call or task, both its own key and those of its steps."""

    def __init__(self, scope: Scope, label: str) -> None:
        self._scope, self._label, self._notes = scope, label, scope.run.replay.notes
        self._noted = NoteList(self._notes, ["effects", scope.inside])
        self._names: set[str] = set()

    def add(self, action: Action) -> None:
        """Take a call in the tool or task, or in one of its steps. Any thread may call this."""
        scope = self._scope
        # A replay skips a finished step, so that step stands for the effects inside it.
        name = next((each.inside for each in action.scope.chain[len(scope.chain) :]), action.name)
        if not action.uses_key or name in self._names:
            return
        self._names.add(name)
        is_optional = action.handling or contestants_around(action.scope) or not name.startswith(scope.run.name)
        has_note = self._names == {scope.inside}  # `check_first_key` writes that one.
        if not (is_optional or has_note or len(self._names) > NOTED_EFFECTS):
            scope.run.loop.call_soon_threadsafe(self._note, name)

    def check_end(self, error: BaseException | None) -> None:
        """Give the run a warning if this attempt has passed over an effect, or withdraw that of an earlier attempt."""
        scope, key = self._scope, digest_of(["dropped effect", self._scope.inside])
        if isinstance(error, TallystickError) or scope.asked_done:  # A refusal says so itself, and `done()` skips.
            return
        if not self._has_dropped():
            self._notes.withdraw_warnings(filter(None, [self._notes.get(DIVERGED, key)]))
            return
        warning = (
            f"{self._label} had begun an effect in an earlier attempt, but has now ended before it, so the model may "
            "get a refusal although that effect has happened. Check the effect. If a condition decides about it, "
            "compute that condition in a step"
        )
        self._notes.add_warning(key, warning)
        if error is None:  # Otherwise, the next attempt may still get there.
            warn_once(warning)

    def _has_dropped(self) -> bool:
        scope, first = self._scope, first_key_note(self._scope, self._scope.inside)
        if first and first.value["is_own"] and not self._names:
            return True
        missing = (digest_of(name) for (name,) in self._noted.values() if name not in self._names)
        return any(each not in scope.asked and not self._notes.get(DIVERGED, each) for each in missing)

    def _note(self, name: str) -> None:
        if self._noted.add(name):
            write_notes_soon(self._scope)
