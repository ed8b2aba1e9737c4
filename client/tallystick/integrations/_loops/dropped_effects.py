"""Notice that a tool or task ends without an effect that an earlier attempt has begun, as when a guard stops it."""

from __future__ import annotations

from typing import Final

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.errors import TallystickError
from tallystick.integrations._loops.cut_calls import write_notes_soon
from tallystick.integrations._loops.missed_answers import was_asked_too_late
from tallystick.integrations._loops.moved_keys import first_key_note
from tallystick.runs.changes.candidates import ADDRESSED
from tallystick.runs.identity import CHILD, ONCE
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
    """The effects of an attempt at a tool or task: its key, steps with keys or `once_per`, messages and children."""

    def __init__(self, scope: Scope, label: str) -> None:
        self._scope, self._label, self._notes = scope, label, scope.run.replay.notes
        self._noted = NoteList(self._notes, ["effects", scope.identity])
        self._in_handlers = NoteList(self._notes, ["effects in handlers", scope.identity])
        self._handled: list[BaseException] = []
        self._names: set[str] = set()
        first = first_key_note(scope, scope.identity)
        self._first_own = [scope.identity] if first and first.value["is_own"] else []
        """Has its own name if an earlier attempt began with its own key. Another note than the list says that."""

    def add(self, action: Action) -> None:
        """Take a call in the tool or task, or in one of its steps. Any thread may call this."""
        scope, own = self._scope, self._scope.identity
        # A replay skips a finished step, so that step stands for the effects inside it.
        name = next((each.inside for each in action.scope.chain[len(scope.chain) :]), action.name)
        name = own if name == scope.inside else name
        is_effect = action.uses_key or action.name.startswith(ONCE) or action.label.startswith((*ADDRESSED, CHILD))
        if name in self._names or not is_effect:
            return
        self._names.add(name)
        if self._names == {own}:  # `check_first_key` notes that.
            return
        for each in self._first_own:  # This attempt may replace that note.
            scope.run.loop.call_soon_threadsafe(self._note, self._noted, each)
        is_stopped = not isinstance(action.handling, Exception | None)  # The cleanup after a cancel or a timeout.
        if is_stopped or contestants_around(action.scope) or len(self._names) > NOTED_EFFECTS:
            return
        if action.handling is not None:
            self._handled.append(action.handling)
        noted = self._noted if action.handling is None else self._in_handlers
        scope.run.loop.call_soon_threadsafe(self._note, noted, name)

    def check_end(self, error: BaseException | None) -> None:
        """Give the run a warning if this attempt has passed over an effect, or withdraw that of an earlier attempt."""
        scope, key = self._scope, digest_of(["dropped effect", self._scope.identity])
        if error is not None and any(each in self._handled for each in scope.failures.chain(error)):
            self._in_handlers.withdraw()  # They were a cleanup, which the next attempt may not need.
        has_other_message = isinstance(error, TallystickError) or was_asked_too_late(scope)
        if has_other_message or scope.asked_done or scope.open_calls:  # Those calls may yet lead to the effect.
            return
        if not self._has_dropped():
            self._notes.withdraw_warnings(filter(None, [self._notes.get(DIVERGED, key)]))
            return
        warning = (
            f"{self._label} had begun an effect in an earlier attempt, but has now ended without it. Its result may "
            "deny that effect, or another effect may have happened beside it, so check both. If a condition decides "
            "about the effect, compute that condition in a step"
        )
        self._notes.add_warning(key, warning)
        if error is None:  # Otherwise, the next attempt may still get there.
            warn_once(warning)

    def _has_dropped(self) -> bool:
        earlier = {*self._first_own, *(name for (name,) in (*self._noted.values(), *self._in_handlers.values()))}
        missing = map(digest_of, earlier - self._names)
        return any(each not in self._scope.asked and not self._notes.get(DIVERGED, each) for each in missing)

    def _note(self, noted: NoteList, name: str) -> None:
        if noted.add(name):
            write_notes_soon(self._scope)
