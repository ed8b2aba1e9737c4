"""What the label of a call says about it: whether the program, an adapter or the client itself has made it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tallystick.runs.call_identity.identity import ASK, CHILD, DONE, NOTE, READS

if TYPE_CHECKING:
    from tallystick.runs.scope import Scope

ADDRESSED: Final = ("agent.start", "agent.send", "agent.run")
"""The calls that act on another agent."""

OVERWRITES: Final = ("agent.save", "agent.update")
"""The writes that only set values, so that a later one replaces an earlier one instead of adding to it."""

APPROVAL: Final = "approval/"
"""The first part of the label of the question that precedes a tool call."""

OF_ADAPTERS: Final = (APPROVAL, "model/", "tool/", "agent/", "output/", "withdraw/", "session/", "conversation/")
_OF_LIBRARY: Final = ("", ASK, DONE, "claim.finish", "claim.release", "graph.begin", "graph.run", "graph.interrupt")
_WRITES: Final = frozenset(
    [*ADDRESSED, *(f"agent.{each}" for each in ("append", "append_many", "checkpoint", "record", "save", "update"))]
)
_OTHER_METHODS: Final = READS | {
    *(f"agent.{each}" for each in ("now", "random_id", "schedule", "unschedule", "edit_context")),
    *(f"agent.{each}_schedule" for each in ("pause", "resume", "trigger")),
    *(f"run.{each}" for each in ("cancel", "retries", "retry", "resolve", "end_step")),
}


def is_write(label: str) -> bool:
    """Return whether a label is that of a write to a state, a message, or the start of another run."""
    return label in _WRITES or label.startswith(CHILD)


def is_of_client(label: str) -> bool:
    """Return whether a label is that of a method of this library, as far as that shows without the run's agent."""
    return label in _OF_LIBRARY or label in _WRITES or label in _OTHER_METHODS or label.startswith(CHILD)


def is_of_program(scope: Scope, label: str) -> bool:
    """Return whether a label belongs to one of the program's own steps."""
    is_of_agent = label.startswith("agent.") and hasattr(scope.run.given_agent, label.removeprefix("agent."))
    return not (is_of_agent or label in _OF_LIBRARY or label.startswith(("run.", CHILD, NOTE, *OF_ADAPTERS)))
