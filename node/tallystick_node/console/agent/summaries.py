"""Mutations and steps in a few words."""

from __future__ import annotations

from typing import Final

from tallystick import JSON, DecidedMutation, Operation, OperationKind
from tallystick._model.step_names import readable_name
from tallystick_node.console.formats import brief, line

_SHOWN_OPERATIONS: Final = 3
_PREVIEW_CHARS: Final = 90
_DECODED_BYTES: Final = 64 * 1024


def kind_label(kind: str) -> str:
    """Return the kind of a mutation, those of steps and turns as words."""
    return kind.replace(".", " ", 1) if kind.startswith(("step.", "turn.")) else kind


def member(mutation: DecidedMutation, key: str) -> JSON:
    """Return a member of a mutation's payload, or None."""
    payload = mutation.payload
    return payload.get(key) if isinstance(payload, dict) else None


def summary(mutation: DecidedMutation) -> str:
    """Return one line such as `set /goal, append /tasks` or `Step pay-7 completed`."""
    subject, _, verb = mutation.kind.partition(".")
    if subject == "step" and verb:
        return line(f"Step {readable_name(str(member(mutation, 'step')))} {verb}")
    if subject == "turn" and verb:
        note = member(mutation, "note")
        return line(f"Turn {verb}") + ("" if note is None else f": {brief(note, _PREVIEW_CHARS)}")
    if mutation.kind != "state":
        has_preview = 0 < len(mutation.mutation.payload_json) <= _DECODED_BYTES
        return line(mutation.kind) + (f": {brief(mutation.payload, _PREVIEW_CHARS)}" if has_preview else "")
    shown = [operation_label(each) for each in mutation.operations[:_SHOWN_OPERATIONS]]
    rest = len(mutation.operations) - len(shown)
    return ", ".join(shown) + (f" and {rest:,} more" if rest else "") or "No change"


def operation_label(operation: Operation) -> str:
    """Return the kind and the path of an operation."""
    return f"{operation.kind} {line(operation.path, _PREVIEW_CHARS) or 'the state'}"


def operation_text(operation: Operation) -> str:
    """Return an operation with the start of its operand."""
    label = operation_label(operation)
    return label if operation.kind is OperationKind.DELETE else f"{label}  {brief(operation.value)}"


def author(mutation: DecidedMutation) -> str:
    """Return the actor and the cause."""
    return " · ".join(line(part, _PREVIEW_CHARS) for part in (mutation.actor or "no actor", mutation.cause) if part)
