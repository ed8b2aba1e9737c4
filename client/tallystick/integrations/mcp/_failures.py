"""Errors as a model gets them: what happened, and what to do with the tools that it has."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from pydantic import ValidationError

from tallystick.errors import Reason, TallystickError, Unavailable, Undecided
from tallystick.integrations.mcp._tool import Record

_MESSAGE_CHARS: Final = 400
_PROBLEMS: Final = 5
_DETAILS: Final = ("head_seq", "oldest_seq", "seq", "limit")
"""Metadata that a model can use. All are numbers."""

_ADVICE: Final[Mapping[Reason, str]] = {
    Reason.AGENT_NOT_FOUND: "Check the name with list_agents.",
    Reason.BRANCH_NOT_FOUND: "Check the name with list_branches.",
    Reason.CHECKPOINT_NOT_FOUND: "Check the name with list_checkpoints.",
    Reason.CONTEXT_NOT_FOUND: "Check the name with list_contexts.",
    Reason.QUESTION_NOT_FOUND: "Check the id with list_questions. The question may have been answered or withdrawn.",
    Reason.PATH_NOT_FOUND: "Read a shorter path to see which keys or items there are.",
    Reason.SEQ_NOT_FOUND: "Call read_state without a seq: it returns the newest one.",
    Reason.SEQ_CONFLICT: "Nothing was written: the log has changed. Call read_state, check that your change is still "
    "right and not yet made, and send it with the new seq as expected_seq.",
    Reason.CHECKPOINT_EXISTS: "Choose another name; list_checkpoints shows where this one is.",
    Reason.BRANCH_EXISTS: "Choose another name, or use the existing branch.",
    Reason.STALE_OWNER: "Nothing was written: a running program holds the agent's lease. Try again after it has ended, "
    "or fork a branch and write there.",
    Reason.COMPACTED: "This part of the history was removed. Use oldest_seq or a later one.",
    Reason.INVALID_REQUEST: "Nothing was written. Call the tool again with corrected arguments.",
    Reason.INVALID_VALUE: "Nothing was written. Call the tool again with a corrected value.",
    Reason.FOLDER_REFUSED: "Report this to the user: the server cannot use its folder.",
    Reason.TOO_LARGE: "Send less in one call.",
    Reason.SCHEMA_VIOLATION: "Nothing was written. Correct the value so that it fits the schema.",
    Reason.INVALID_NAME: "Correct the name. Those of agents, branches, checkpoints and contexts have up to 200 "
    "letters, digits and ._:/@- and begin with a letter or digit.",
}
_UNAVAILABLE: Final = "This call changed nothing. Try again; if it keeps failing, report to the user that it does."
_WITH_KEY: Final = "Repeat the call with the same arguments and those of `retry`: it is then applied at most once."


class ToolError(Exception):
    """An error with advice, or arguments for a retry, of its own."""

    def __init__(self, error: TallystickError, advice: str, retry: Record | None = None) -> None:
        super().__init__(error.message)
        self.record = error_record(error) | {"advice": advice} | ({"retry": retry} if retry else {})


@contextmanager
def retried_with(key: str) -> Iterator[None]:
    """Give the model the idempotency key of a write whose attempts have all failed.

    Also after `Unavailable`: the model may be repeating a call whose outcome is unknown.
    """
    try:
        yield
    except (Undecided, Unavailable) as error:
        outcome = "The write may have been applied." if isinstance(error, Undecided) else "No node took the write."
        raise ToolError(error, f"{outcome} {_WITH_KEY}", {"idempotency_key": key}) from error


def error_record(error: TallystickError) -> Record:
    """Return the result for an error."""
    advice = _UNAVAILABLE if isinstance(error, Unavailable) else _ADVICE.get(error.reason, error.advice)
    details = {name: int(text) for name in _DETAILS if (text := error.metadata.get(name, "")).isdecimal()}
    return {"error": str(error.reason), "message": _cut(error.message), **details, "advice": advice}


def arguments_record(error: ValidationError) -> Record:
    """Return the result for arguments that do not fit the tool's schema."""
    problems = [f"{'.'.join(map(str, each['loc'])) or 'arguments'}: {each['msg']}" for each in error.errors()]
    return {
        "error": str(Reason.INVALID_REQUEST),
        "message": _cut("; ".join(problems[:_PROBLEMS])),
        "advice": "Correct the arguments as the tool's schema describes them.",
    }


def _cut(message: str) -> str:
    return message if len(message) <= _MESSAGE_CHARS else message[:_MESSAGE_CHARS] + "..."
