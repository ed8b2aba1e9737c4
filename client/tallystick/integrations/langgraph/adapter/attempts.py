"""What the next attempt at a task or tool does about the steps that have failed in it."""

from __future__ import annotations

import asyncio

from langgraph.errors import GraphBubbleUp

from tallystick._model.digests import digest_of
from tallystick.errors import Invalid, Reason
from tallystick.integrations._adapter.errors import is_cancelled
from tallystick.integrations._adapter.moved_keys import first_key_note
from tallystick.integrations.langgraph.adapter.parts import Part
from tallystick.runs.notes import BEGUN, Note
from tallystick.runs.retries.failed_calls import check_next_attempt, cleanup_warnings
from tallystick.workflows.failed_cleanups import check_cancelled_attempt, is_in_loser


def choose_key(tool: Part) -> None:
    """Give a tool the key of an equal call that has failed. Call this on the run's event loop."""
    keys, name = tool.scope.run.replay.keys, tool.scope.inside
    keys.begins(name)
    keys.take(name, tool.match, keys.now(), was_begun=_has_had_key(tool))


def leave_key(tool: Part, error: BaseException | None) -> None:
    """Record how that tool has ended, on the same loop."""
    keys, name = tool.scope.run.replay.keys, tool.scope.inside
    if isinstance(error, GraphBubbleUp):
        return
    if error is None and not tool.has_error_result:
        keys.settle(name)
    elif isinstance(error, Exception | asyncio.CancelledError | None) and _has_had_key(tool):
        keys.leave(name, tool.label, tool.match)
    keys.ends(name)


def _has_had_key(tool: Part) -> bool:
    return tool.scope.has_used_key or first_key_note(tool.scope, tool.scope.inside) is not None


def check_interrupts(part: Part) -> None:
    """Refuse a part that is about to finish although it has caught an interrupt, which is an `Exception`."""
    if part.has_inner_interrupt and not part.refusal:
        part.refusal = Invalid(
            f"{part.label} has caught an interrupt, so nobody would be asked and the interrupted work wouldn't be "
            "done. Let GraphInterrupt pass any `except Exception` or return_exceptions",
            reason=Reason.GRAPH_NOT_DURABLE,
            metadata={"loop": ""},
        )


def prepare_next_attempt(part: Part, error: BaseException) -> list[Note]:
    """Return the notes of the failures that have ended this attempt and had no fallback. The next one repeats those."""
    scope, notes = part.scope, part.scope.run.replay.notes
    is_interrupted = isinstance(error, GraphBubbleUp)
    forgotten = scope.failures.that_ended(error, is_strict=not is_interrupted)
    if not is_interrupted:
        forgotten = scope.run.replay.journal.without_handled(scope, forgotten)
    if not isinstance(error, Exception):  # A timeout or a cancel may have cut off a fallback.
        forgotten = [each for each in forgotten if not scope.failures.has_work_after(each)]
    elif not is_interrupted:
        if not scope.failures.is_of_calls(error):
            check_next_attempt(scope, error, forgotten)
        if is_cancelled(scope) or is_in_loser(scope):  # LangGraph drops the errors of the tasks that it cancels.
            check_cancelled_attempt(scope, part.label, error)
        if cleanups := scope.failures.cleanups(error):
            notes.replace(BEGUN, _key(part), {"cleanups": cleanups})
    if is_interrupted:  # An `except` block may interrupt.
        forgotten = [each for each in forgotten if isinstance(each.error, GraphBubbleUp)]
    return [note for failure in forgotten for note in failure.notes]


def warn_of_earlier_attempt(part: Part) -> None:
    """Warn if a part begins again after it has made effects on the way out of an error, as a step would."""
    notes = part.scope.run.replay.notes
    if not part.has_failed_before and (note := notes.get(BEGUN, _key(part))):
        for warning, code in cleanup_warnings(part.label, note.value["cleanups"]):
            # A tool and its task have the same cleanups, which need only one warning.
            notes.warn(warning, digest_of([part.task, warning.replace(part.label, "")]), code=code)


def _key(part: Part) -> str:
    return digest_of(["cleanups", part.scope.inside])
