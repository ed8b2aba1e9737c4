"""How a loop has ended in an earlier execution. Each replay repeats its guardrails, validators and limits."""

from __future__ import annotations

from collections.abc import Iterable

from tallystick._frameworks import ends_loop, is_exceeded_limit
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.errors import Invalid, TallystickError
from tallystick.integrations._loops.changes import ToolCalls
from tallystick.runs.labels import APPROVAL
from tallystick.runs.notes import BEGUN, Note
from tallystick.runs.scope import Scope
from tallystick.runs.history import StoredCall
from tallystick.runs.stored_errors import rebuilt_error, stored_error
from tallystick.runs.unsaved_turns import UnsavedTurn
from tallystick.workflows.execution import execution_of


class RememberedEnd:
    """Keeps a deploy that changes those checks from silently changing the outcome of a turn.

    | the loop had ended with         | and a replay would end it otherwise                         |
    | an error of its framework       | that error is raised again, as long as the code handles it  |
    | an error of the program's hooks | the run gets a warning, and a strict one is held            |
    | a result                        | the same, also if it would now finish with an earlier reply |
    | nothing yet, after a tool call  | the same, if an error ends it before it has got that far    |
    """

    def __init__(self, scope: Scope, name: str, loop_id: JSON, tool_calls: ToolCalls, unsaved: UnsavedTurn) -> None:
        self._scope, self._notes, self._execution = scope, scope.run.replay.notes, execution_of(scope)
        self._name, self._model_label, self._tool_calls = name, f"model/{name}", tool_calls
        self._unsaved, self._has_refused_input = unsaved, False
        self._loop_id = loop_id  # It changes in place when the loop finds its stored turn, so no key can be cached.

    @property
    def is_known(self) -> bool:
        """Whether an execution has got past the loop."""
        return bool(self._notes.get(BEGUN, self._end_key) or self._notes.get(BEGUN, self._error_key))

    @property
    def had_failed(self) -> bool:
        """Whether the loop has ended with an error that still stands."""
        return self._had_own_error or self._notes.get(BEGUN, self._error_key) is not None

    def repeat_framework_error(self) -> None:
        """Raise the framework's error again if it has ended the loop."""
        if error := self._framework_error():
            raise error

    def check_new_call(self, label: str, place: JSON) -> None:
        """Raise the framework's error again if it has ended the loop before this call, which has never begun."""
        error = self._framework_error()
        if error and (self._goes_further(label, place) or (label == self._model_label and is_exceeded_limit(error))):
            raise error

    def contradicts_call(self, label: str, place: JSON, *, has_begun: bool, has_outcome: bool) -> bool:
        """Return whether a call goes beyond the earlier end, and record that. A framework's error is raised again."""
        if self._had_finished:
            is_beyond = label.startswith(("model/", "withdraw/", "tool/", APPROVAL)) and not has_begun
        elif is_beyond := self.had_failed and self._goes_further(label, place) and not has_outcome:
            self.repeat_framework_error()
        if is_beyond:
            self._note_change()
        return is_beyond

    def contradicts_result(self) -> bool:
        """Return whether the loop had ended otherwise, and record that. A framework's error is raised again."""
        self.repeat_framework_error()
        if self._had_own_error:
            self._note_change()
            return True
        note, replay = self._earlier_end(), self._scope.run.replay
        if self._execution is None or (note and note.value.get("replies") == self._tool_calls.reply_number):
            return False
        if (later := self._tool_calls.unreached_reply()) is None:
            return False
        if replay.retries and not (self._had_finished or self._tool_calls.has_later_calls()):
            return False  # The retry is meant to accept a reply that a validator had rejected.
        self._add_changed_turn(later)
        return True

    def is_cancel_due(self, error: Exception | None) -> bool:
        """Return whether the run's cancel belongs in this loop, which now ends with a result or with this error."""
        if self._scope.inside or not (self._execution and self._execution.cancellation.is_pending):
            return False
        if isinstance(error, TallystickError) or (error and self._scope.failures.has_led_to(error)):
            return False  # Such an error has no note here, so earlier code may have got past it.
        return not (self.is_known or self._tool_calls.unreached_reply())

    def note_refused_input(self) -> None:
        """Record that an input guardrail has objected. It must have passed if the loop has ever called a tool."""
        self._has_refused_input = True

    def note_result(self) -> None:
        """Record that the loop has finished."""
        self.repeat_framework_error()  # A streamed subagent gets here without `contradicts_result`.
        if not self._had_own_error:
            self._note_end({"replies": self._tool_calls.reply_number})

    def note_error(self, error: Exception, last_calls: Iterable[str]) -> None:
        """Take the error that has ended the loop, and the names of the calls for its last reply."""
        failures, notes, key = self._scope.failures, self._notes, self._error_key
        if isinstance(error, TallystickError) and not isinstance(error, Invalid):
            return
        if is_exceeded_limit(error) and not notes.get(BEGUN, key) and (later := self._tool_calls.unreached_reply()):
            self._add_changed_turn(later)  # A fallback may repeat the turn's later work.
        elif self._had_finished:
            self._note_change()
        elif (first := self._unsaved.first_note()) and first.seq and self._stops_short(error):
            self._add_changed_turn(StoredCall(first.name, first.key))
        elif ends_loop(error):
            if (note := notes.get(BEGUN, key)) is None:
                stored = stored_error(error, self._scope.run.replay.guard)
                note = notes.add(BEGUN, key, {"error": stored, "calls": [*last_calls]})
            for name in note.value.get("calls", ()):  # A guardrail with a stored verdict trips before it gets to them.
                self._scope.record_call(name)
            failures.add(error, [note], is_waiting=False)
        elif self._execution and not (self._scope.inside or isinstance(error, Invalid) or failures.has_led_to(error)):
            self._note_end({"failed_in_retry": self._execution.retries})

    @property
    def _error_key(self) -> str:
        return digest_of(["framework error", self._scope.id, self._loop_id])

    @property
    def _end_key(self) -> str:
        return digest_of(["end of loop", self._scope.id, self._loop_id])

    @property
    def _had_finished(self) -> bool:
        return bool((note := self._earlier_end()) and "failed_in_retry" not in note.value)

    @property
    def _had_own_error(self) -> bool:
        """Whether a hook had ended the loop with an error, and the run hasn't been retried since."""
        note = self._earlier_end()
        return bool(note and self._execution and note.value.get("failed_in_retry") == self._execution.retries)

    def _framework_error(self) -> BaseException | None:
        note = self._notes.get(BEGUN, self._error_key)
        return rebuilt_error(note.value["error"]) if note else None

    def _stops_short(self, error: Exception) -> bool:
        """Return whether a check has ended the loop at a point that an earlier execution has passed."""
        if self.is_known or isinstance(error, TallystickError) or self._scope.failures.has_led_to(error):
            return False
        calls = self._tool_calls
        return self._has_refused_input or calls.unreached_reply() is not None or calls.has_unreached_call()

    def _goes_further(self, label: str, place: JSON) -> bool:
        # A guardrail runs beside the first model call, so that call may be new although the code is unchanged.
        return label.startswith(("tool/", APPROVAL)) or (label == self._model_label and place != 1)

    def _note_change(self) -> None:
        """Record that the loop doesn't end as it did. The earlier end stays noted, in case of a rollback."""
        if note := self._earlier_end():
            self._add_changed_turn(StoredCall(note.name, note.key))

    def _add_changed_turn(self, earlier: StoredCall) -> None:
        problem = (
            f"a turn of agent {self._name!r} no longer ends as it did before, so the run may repeat that turn's work "
            "or use a rejected reply. A limit, guardrail, validator or output type may have changed, or may read "
            "something outside a step. Parallel turns that share their usage can cause this too"
        )
        self._scope.run.replay.outdated.add_changed_turn(earlier, problem)

    def _earlier_end(self) -> Note | None:
        note = self._notes.get(BEGUN, self._end_key)
        return note if note and note.seq else None

    def _note_end(self, value: dict[str, JSON]) -> None:
        note = self._notes.get(BEGUN, self._end_key)
        if self._execution and (note is None or note.value.get("failed_in_retry") != value.get("failed_in_retry")):
            self._notes.replace(BEGUN, self._end_key, value)
