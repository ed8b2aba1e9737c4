"""What the next attempt at a task or tool does about the steps that have failed in it."""

from __future__ import annotations

from langgraph.errors import GraphBubbleUp

from tallystick._model.digests import digest_of
from tallystick.integrations._loops.errors import is_cancelled
from tallystick.integrations.langgraph.graph_parts import Part
from tallystick.runs.notes import BEGUN
from tallystick.runs.retries.failed_calls import check_next_attempt, cleanup_warnings
from tallystick.runs.retries.handled_failures import handled_before
from tallystick.workflows.failed_cleanups import check_cancelled_attempt, is_in_loser


def prepare_next_attempt(part: Part, error: BaseException) -> None:
    """Let the next attempt make the calls again whose failures have ended this one, unless they had a fallback."""
    scope, notes = part.scope, part.scope.run.replay.notes
    is_interrupted = isinstance(error, GraphBubbleUp)
    forgotten = scope.failures.that_ended(error, is_strict=not is_interrupted)
    handled = set() if is_interrupted else handled_before(scope, error, forgotten)
    forgotten = [each for each in forgotten if each not in handled]
    if not isinstance(error, Exception):  # A timeout or a cancel may have cut off a fallback.
        forgotten = [each for each in forgotten if not scope.failures.has_work_after(each)]
    elif not is_interrupted:
        if not scope.failures.is_of_calls(error):
            check_next_attempt(scope, error, forgotten)
        if is_cancelled(scope) or is_in_loser(scope):  # LangGraph drops the errors of the tasks that it cancels.
            check_cancelled_attempt(scope, part.label, error)
        if cleanups := scope.failures.cleanups(error):
            notes.replace(BEGUN, _key(part), {"cleanups": cleanups})
    for failure in forgotten:
        if not is_interrupted or isinstance(failure.error, GraphBubbleUp):  # An `except` block may interrupt.
            notes.withdraw(failure.notes)


def warn_of_earlier_attempt(part: Part) -> None:
    """Warn if a part begins again after it has made effects on the way out of an error, as a step would."""
    notes = part.scope.run.replay.notes
    if note := notes.get(BEGUN, _key(part)):
        for warning in cleanup_warnings(part.label, note.value["cleanups"]):
            # A tool and its task have the same cleanups, which need only one warning.
            notes.warn(warning, digest_of([part.task, warning.replace(part.label, "")]))


def _key(part: Part) -> str:
    return digest_of(["cleanups", part.scope.inside])
