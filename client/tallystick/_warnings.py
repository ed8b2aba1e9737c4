"""The codes of the client's warnings, and the function that logs them.

Programs match the code, so a name never changes. The text is for people, and may.
"""

from __future__ import annotations

import enum
import logging


@enum.unique
class WarningCode(enum.Enum):
    """The name of a member is its code, and the value is its sentence in the reference."""

    AGENT_BUSY = "A call waits, since another run, caller or task is using the agent or the same step."
    AGENT_PAUSED = "A run waits, since someone has paused its agent."
    ANSWER_UNUSED = "An answer came too late, didn't fit, or wasn't acted on. What was approved may not have happened."
    APPROVAL_DIFFERS = "A tool may get other values than a person has approved, such as a changed default."
    ARGUMENTS_DIFFER = "A call that may have had its effect is repeated, and its arguments have changed meanwhile."
    ATTEMPT_FAILED = "A step or a tool has failed. The message says what happens next."
    BUDGET_UNREPORTED = "A run has ended without reporting a figure of its budget."
    CALL_DROPPED = "A task or a thread has made a call after its run had ended, so that call wasn't made."
    CALL_ORDER = "Parallel tasks or threads make equal calls, whose results a replay could swap."
    CALL_REFUSED = "Tallystick has refused a call in a place where a framework may show the error only to its model."
    CHILD_CANCELLED = "A cancel has reached a run that a finished tool had started, and the model doesn't know that."
    CHILD_UNREACHED = "A cancel or a retry doesn't reach a run that another run has started."
    CLEANUP_FAILED = "A cleanup after a cancel has raised an error, or hasn't ended in time."
    CLEANUP_SKIPPED = "A cancel or an error has interrupted code, so a cleanup in it may not have run."
    CONVERSATION_DIFFERS = "A stored conversation lacks a part of a turn, or has another version of it."
    COPY_SKIPPED = "A copy from another LangGraph store has left out threads or items."
    EDITS_MISSING = "The nodes in reach lack edits of a context that this client has made."
    EFFECT_REPEATED = "Work is done again that may already have had its effect."
    ERASURE_INCOMPLETE = "An erasure may miss data, which the message names."
    ERROR_DIFFERS = "A stored error comes back with another class, text or attributes than it had."
    FALLBACK_REPEATED = "A retry repeats a call whose fallback may have taken effect."
    GRAPH_EDITED = "An edit of a thread has moved it past unfinished nodes."
    LEASE_LOST = "A lease has run out, or was ended by force."
    LIMIT_EXCEEDED = "Work continues without its permit, so a limit may be exceeded."
    LOOP_BLOCKED = "Code blocks the event loop, so a thread renews the lease."
    MAINTENANCE_FAILED = "An adapter could not mark its prefix, or remove old or expired values."
    MESSAGE_CONSUMED = "The loser of a race has begun an effect for a message, so nothing else receives that message."
    NO_WORKER = "A run waits, since no worker with suitable code serves it."
    OUTPUT_LOST = "The store has refused a part of a run's output."
    OUTPUT_UNCHECKED = "The text of a stream may be incomplete or unchecked."
    PERMIT_DELAYED = "A call waits longer for its permit than its limit requires."
    QUERY_IGNORED = "A LangGraph store has no index, so a search ignores its query. This is a Python `UserWarning`."
    REPLAY_STRAYED = "A replay of cancelled code hasn't come back to the place of the cancel."
    REQUEST_FAILED = "A request to the HTTP API has failed on the side of the store."
    RESULT_REUSED = "A call gets the stored outcome of an earlier call that may have meant something else."
    RETRY_INCOMPLETE = "A retry doesn't repeat the call that has failed."
    RUN_CONTINUED = "A plain run continues an earlier one, and gets its stored results."
    RUN_FAILED = "A run has failed."
    RUN_HELD = "A run is held until its code fits its history, or a person decides."
    RUN_INTERRUPTED = "A run has lost its worker, and is left to another one."
    RUN_NOT_STARTED = "A start has done nothing, or a schedule has dropped a time that was due."
    SCHEMA_KEPT = "A context keeps its schema, which differs from the given one."
    STEPS_UNDONE = (
        "Code has made a call after an error. If that undid earlier steps, a retry still counts them as done."
    )
    STORE_RESTORED = "The store was restored from a backup, so runs wait, or may repeat effects."
    STORE_UNREACHABLE = "A watch gets no answer from the store, and keeps trying."
    TASK_RESTARTED = "A background task of the client was cancelled unexpectedly, and restarts."
    TURN_UNSAVED = "A turn has stopped before its work was stored, so a model may ask for that work again."
    UNKNOWN_PYTHON = "Tallystick cannot see what tasks wait for on this version of Python."
    USAGE_UNCOUNTED = "A limit or a budget hasn't counted a model call."
    VALUE_DIFFERS = "A value comes back from the store with another type or content than it had."
    WEAK_KEY = "An encryption key looks like a password that can be guessed."
    WORKER_KEPT = "A waiting run cannot be suspended, so it keeps its worker."
    WORK_OUTLASTED = "A step, tool or thread was still at work after its caller had stopped waiting for it."
    WRITE_MISSED = "A run has lost a lock between a read and a write, so it may have missed the work of another."


def with_code(text: str, code: WarningCode) -> str:
    """Return a warning as people see it. It ends with its code, as an error ends with its reason."""
    return f"{text} [{code.name}]"


def warn(logger: logging.Logger, text: str, *args: object, code: WarningCode) -> None:
    """Log a warning, with its code in the record's attribute `code`. If there are `args`, `text` is their format."""
    logger.warning(with_code(text, code), *args, extra={"code": code.name}, stacklevel=2)
