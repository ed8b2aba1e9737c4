"""What the next attempt at a task or tool does about the steps that have failed in it."""

from __future__ import annotations

from langgraph.errors import GraphBubbleUp

from tallystick._model.digests import digest_of
from tallystick.integrations._loops.errors import is_cancelled
from tallystick.integrations._loops.failed_tools import warn_of_new_key, warn_of_wait_after_error
from tallystick.integrations.langgraph.graph_parts import Part
from tallystick.runs.identity import READS, WAITS
from tallystick.runs.notes import BEGUN
from tallystick.runs.retries.failed_calls import check_next_attempt, cleanup_warnings
from tallystick.runs.retries.handled_failures import unless_handled
from tallystick.runs.scope import Action
from tallystick.workflows.failed_cleanups import check_cancelled_attempt, is_in_loser


def record_tool_end(part: Part, error: BaseException | None) -> None:
    """Let a task know whether its tool has failed. That error isn't stored, so its next attempt repeats the call."""
    if part.parent and part.label.startswith("tool/"):
        if error is None:
            part.parent.failed_tools.pop(part.label, None)
            part.parent.failed_with_keys.pop(part.request, None)
        elif isinstance(error, Exception) and not isinstance(error, GraphBubbleUp):
            part.parent.failed_tools.setdefault(part.label, False)
            if part.scope.has_used_key:
                part.parent.failed_with_keys[part.request] = part.label
    for label in [*part.failed_with_keys.values()] if error is None else ():  # It has handled those errors.
        warn_of_new_key(part.scope, label.removeprefix("tool/"))


def record_work(part: Part, action: Action) -> None:
    """Record a call that may be the fallback for a tool which has failed."""
    if action.scope is part.scope and action.label not in WAITS and action.label not in READS:
        part.failed_tools |= {label: True for label in [*part.failed_tools] if label != action.label}


def check_wait(task: Part) -> None:
    """Warn if a task waits after it has caught the error of a tool or a subgraph. LangGraph calls those again."""
    if task.failed_subgraphs or task.failed_tools:
        warn_of_wait_after_error(task.scope, task.label)


def prepare_next_attempt(part: Part, error: BaseException) -> None:
    """Let the next attempt make the calls again whose failures have ended this one, unless they had a fallback."""
    scope, notes = part.scope, part.scope.run.replay.notes
    is_interrupted = isinstance(error, GraphBubbleUp)
    forgotten = scope.failures.that_ended(error, is_strict=not is_interrupted)
    if not is_interrupted:
        forgotten = unless_handled(scope, error, forgotten)
    if not isinstance(error, Exception):  # A timeout or a cancel may have cut off a fallback.
        forgotten = [each for each in forgotten if not scope.failures.has_work_after(each)]
    elif not is_interrupted:
        if not scope.failures.is_of_calls(error):
            check_next_attempt(scope, error, forgotten)
        if is_cancelled(scope) or is_in_loser(scope):  # LangGraph drops the errors of the tasks that it cancels.
            check_cancelled_attempt(scope, part.label, error)
        if cleanups := scope.failures.cleanups(error):
            notes.replace(BEGUN, _key(part), {"cleanups": cleanups})
    if replaced := [label for label, has_work_after in part.failed_tools.copy().items() if has_work_after]:
        notes.replace(BEGUN, _tools_key(part), {"tool": replaced[0]})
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
    elif note := notes.get(BEGUN, _tools_key(part)):
        notes.warn(
            f"{part.label} runs again, although it had done further work after {note.value['tool']} had failed. If "
            "that was a fallback, check whether both ways have taken effect. Call the tool in a step, whose error is "
            "stored"
        )


def _tools_key(part: Part) -> str:
    return digest_of(["replaced tools", part.scope.inside])


def _key(part: Part) -> str:
    return digest_of(["cleanups", part.scope.inside])
