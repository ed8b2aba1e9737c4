"""How a loop has ended in an earlier execution. Each replay repeats its guardrails, validators and limits."""

from __future__ import annotations

from collections.abc import Iterable

from tallystick._frameworks import ends_loop
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.errors import Invalid, TallystickError
from tallystick.runs.notes import BEGUN, Note
from tallystick.runs.scope import Scope
from tallystick.runs.stored_calls import StoredCall
from tallystick.runs.stored_errors import rebuilt_error, stored_error
from tallystick.workflows.execution import execution_of


class RememberedEnd:
    """Keeps a deploy that changes those checks from silently changing the outcome of a turn.

    | the loop had ended with         | and a replay would end it otherwise                         |
    | an error of its framework       | that error is raised again, as long as the code handles it  |
    | an error of the program's hooks | the run gets a warning, and a strict one is held            |
    | a result                        | the same, also if it would now finish with an earlier reply |
    """

    def __init__(self, scope: Scope, loop_id: JSON) -> None:
        self._scope, self._notes, self._execution = scope, scope.run.replay.notes, execution_of(scope)
        self._error_key = digest_of(["framework error", scope.id, loop_id])
        self._end_key = digest_of(["end of loop", scope.id, loop_id])

    def framework_error(self) -> BaseException | None:
        """Return the error that the loop must raise, instead of getting further than it has before."""
        note = self._notes.get(BEGUN, self._error_key)
        return rebuilt_error(note.value["error"]) if note else None

    @property
    def had_finished(self) -> bool:
        """Whether an earlier execution has got the loop's result."""
        return bool((note := self._earlier_end()) and "failed_in_retry" not in note.value)

    @property
    def had_own_error(self) -> bool:
        """Whether a hook had ended the loop with an error, and the run hasn't been retried since."""
        note = self._earlier_end()
        return bool(note and self._execution and note.value.get("failed_in_retry") == self._execution.retries)

    def had_finished_after(self, replies: int) -> bool:
        """Return whether an earlier execution has got a result after this many replies of the model."""
        return bool((note := self._earlier_end()) and note.value.get("replies") == replies)

    def is_new(self, error: Exception | None) -> bool:
        """Return whether no execution has got past the loop, which now ends with a result or with this error."""
        if isinstance(error, TallystickError) or (error and self._scope.failures.has_led_to(error)):
            return False  # Such an error has no note here.
        return not (self._notes.get(BEGUN, self._end_key) or self._notes.get(BEGUN, self._error_key))

    def note_result(self, replies: int) -> None:
        """Record that the loop has finished after this many replies."""
        if not self.had_own_error:
            self._note_end({"replies": replies})

    def note_error(self, error: Exception, last_calls: Iterable[str]) -> None:
        """Take the error that has ended the loop, and the names of the calls for its last reply."""
        failures, notes, key = self._scope.failures, self._notes, self._error_key
        if isinstance(error, TallystickError) and not isinstance(error, Invalid):
            return
        if self.had_finished:
            self.note_change()
        elif ends_loop(error):
            if (note := notes.get(BEGUN, key)) is None:
                note = notes.add(BEGUN, key, {"error": stored_error(error), "calls": [*last_calls]})
            for name in note.value.get("calls", ()):  # A guardrail with a stored verdict trips before it gets to them.
                self._scope.record_call(name)
            failures.add(error, [note], is_waiting=False)
        elif self._execution and not (self._scope.inside or isinstance(error, Invalid) or failures.has_led_to(error)):
            self._note_end({"failed_in_retry": self._execution.retries})

    def note_change(self) -> None:
        """Record that the loop doesn't end as it did. The earlier end stays noted, in case of a rollback."""
        if note := self._earlier_end():
            self._scope.run.replay.outdated.add_changed_turn(StoredCall(note.name, note.key))

    def _earlier_end(self) -> Note | None:
        note = self._notes.get(BEGUN, self._end_key)
        return note if note and note.seq else None

    def _note_end(self, value: dict[str, JSON]) -> None:
        note = self._notes.get(BEGUN, self._end_key)
        if self._execution and (note is None or note.value.get("failed_in_retry") != value.get("failed_in_retry")):
            self._notes.replace(BEGUN, self._end_key, value)
