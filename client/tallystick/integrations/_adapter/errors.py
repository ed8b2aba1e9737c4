"""Distinguish the errors that end a turn from those that its model gets to see."""

from __future__ import annotations

from tallystick._model.json import JSON
from tallystick.errors import Conflict, Denied, Invalid, QuotaExceeded, Reason, Refused
from tallystick.runs.errors.http_errors import is_transient
from tallystick.runs.scope import Scope
from tallystick.workflows.execution import execution_of


def is_cancelled(scope: Scope | None) -> bool:
    """Return whether a `CancelledError` stands for the run's cancel, and not for a suspension or a worker's end."""
    execution = execution_of(scope) if scope else None
    return execution is not None and execution.cancellation.is_delivered and not execution.suspension.over.done()


def is_outage(error: BaseException) -> bool:
    """Return whether a model, or one of several that were tried, may accept the same request later."""
    return any(map(is_outage, error.exceptions)) if isinstance(error, BaseExceptionGroup) else is_transient(error)


def refusal_in(error: BaseException | None) -> Refused | None:
    """Return Tallystick's refusal of the program that has caused a tool's error. A subagent may have wrapped it."""
    seen = set()
    while error is not None and id(error) not in seen:
        if isinstance(error, Refused) and (isinstance(error, Invalid | Denied | QuotaExceeded) or ends_turn(error)):
            return error
        seen.add(id(error))
        error = error.__cause__
    return None


def ends_turn(refusal: Refused) -> bool:
    """Return whether a refusal concerns a loop, a limit or a budget, so that no model could do anything about it."""
    if isinstance(refusal, Conflict):
        return refusal.reason is Reason.RUN_CIRCLE
    return "loop" in refusal.metadata or refusal.metadata.get("field") in ("budget", "price", "rate", "limit_key")


def unsupported(name: str, what: str, remedy: str) -> Invalid:
    """Return the error for something whose work a replay would repeat."""
    message = f"agent {name!r} cannot be made durable with {what}. {remedy}"
    return Invalid(message, reason=Reason.AGENT_NOT_DURABLE, metadata={"loop": name})


def check_own_reply(name: str, stored: dict[str, JSON], *, is_openai: bool) -> None:
    """Refuse a reply of the other adapter. Those for OpenAI's SDK and Pydantic AI give their calls the same names."""
    if ("output" in stored) != is_openai:
        raise Invalid(
            f"agent {name!r} has begun its turn in this run with another framework, whose stored replies it can't "
            "use. Finish the run with the earlier code, and give the new workflow another name",
            metadata={"loop": name},
        )
