"""How a loop has ended in an earlier execution. Each replay repeats its guardrails, validators and limits."""

from __future__ import annotations

from collections.abc import Iterable

from tallystick._frameworks import ends_loop, is_exceeded_limit
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.errors import Invalid, TallystickError
from tallystick.integrations._adapter.tool_calls import ToolCalls
from tallystick.runs.call_identity.labels import APPROVAL
from tallystick.runs.errors.stored_errors import rebuilt_error, stored_error
from tallystick.runs.notes import BEGUN
from tallystick.runs.scope import Scope
from tallystick.workflows.execution import execution_of


class RememberedEnd:
    """Raises a framework's error again as long as the code handles it, even if a deploy has changed those checks.

    If a loop ends otherwise in any other way, the code makes other calls, and the journal holds the run.
    """

    def __init__(self, scope: Scope, name: str, loop_id: JSON, tool_calls: ToolCalls) -> None:
        self._scope, self._notes, self._execution = scope, scope.run.replay.notes, execution_of(scope)
        self._model_label, self._tool_calls = f"model/{name}", tool_calls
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

    def check_unfinished_call(self, label: str, place: JSON) -> None:
        """Do the same before a call that has no outcome, since that error may have cut it off."""
        if self._goes_further(label, place):
            self.repeat_framework_error()

    def is_cancel_due(self, error: Exception | None) -> bool:
        """Return whether the run's cancel belongs in this loop, which now ends with a result or with this error."""
        if self._scope.inside or not (self._execution and self._execution.cancellation.is_pending):
            return False
        if isinstance(error, TallystickError) or (error and self._scope.failures.has_led_to(error)):
            return False  # Such an error has no note here, so earlier code may have got past it.
        return not (self.is_known or self._tool_calls.unreached_reply())

    def note_result(self) -> None:
        """Record that the loop has finished."""
        self.repeat_framework_error()  # A streamed subagent gets here without `Loop.run`.
        if not self._had_own_error:
            self._note_end({})

    def note_error(self, error: Exception, last_calls: Iterable[str]) -> None:
        """Take the error that has ended the loop, and the names of the calls for its last reply."""
        failures, notes, key = self._scope.failures, self._notes, self._error_key
        if isinstance(error, TallystickError) and not isinstance(error, Invalid):
            return
        if self._has_got_further() and not notes.get(BEGUN, key):
            return  # The journal holds the run, and the earlier code must not meet this error again.
        if ends_loop(error):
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
    def _had_own_error(self) -> bool:
        """Whether a hook had ended the loop with an error, and the run hasn't been retried since."""
        note = self._notes.get(BEGUN, self._end_key)
        return bool(
            note and note.seq and self._execution and note.value.get("failed_in_retry") == self._execution.retries
        )

    def _framework_error(self) -> BaseException | None:
        note = self._notes.get(BEGUN, self._error_key)
        return rebuilt_error(note.value["error"]) if note else None

    def _has_got_further(self) -> bool:
        note = self._notes.get(BEGUN, self._end_key)
        had_finished = note is not None and note.seq > 0 and "failed_in_retry" not in note.value
        return had_finished or self._tool_calls.is_behind()

    def _goes_further(self, label: str, place: JSON) -> bool:
        # A guardrail runs beside the first model call, so that call may be new although the code is unchanged.
        return label.startswith(("tool/", APPROVAL)) or (label == self._model_label and place != 1)

    def _note_end(self, value: dict[str, JSON]) -> None:
        note = self._notes.get(BEGUN, self._end_key)
        if self._execution and (note is None or note.value.get("failed_in_retry") != value.get("failed_in_retry")):
            self._notes.replace(BEGUN, self._end_key, value)
