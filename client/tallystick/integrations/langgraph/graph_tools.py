"""Notice that a task finishes without a tool call that an earlier attempt has begun, as when a guard refuses it."""

from __future__ import annotations

from typing import Final

from tallystick._model.digests import digest_of
from tallystick.integrations.langgraph.graph_parts import Part
from tallystick.runs.notes import BEGUN, Notes

_CALLS_WITH_IDS: Final = 100
"""A task's note has the ids of at most this many calls. Of further calls, it only has the tools."""


def note_begun_tool(notes: Notes, task: Part, label: str, call_id: str) -> None:
    """Add a call to the note of its task. `call_id` is empty if another attempt could get a different one."""
    begun = _begun(notes, task)
    if len(begun) >= _CALLS_WITH_IDS:
        call_id = ""
    if [label, call_id] not in begun:
        notes.replace(BEGUN, _key(task), {"calls": [*begun, [label, call_id]]})


def forget_begun_tools(notes: Notes, task: Part) -> None:
    """Withdraw the note of a task."""
    notes.withdraw(filter(None, [notes.get(BEGUN, _key(task))]))


def warn_of_dropped_tools(notes: Notes, task: Part) -> None:
    """Give the run a warning for each tool with a call that this finished attempt hasn't made."""
    for label, call_id in _begun(notes, task):
        if (ids := task.tool_calls.get(label)) is None or (call_id and call_id not in ids):
            notes.warn(
                f"{task.label} had begun {label}, but has now finished without that call, so the model may get a "
                "refusal although the call may have taken effect. Check its effect. If middleware decides about the "
                "call, compute what it depends on in a step"
            )


def _begun(notes: Notes, task: Part) -> list[list[str]]:
    note = notes.get(BEGUN, _key(task))
    return note.value["calls"] if note else []


def _key(part: Part) -> str:
    return digest_of(["begun tools", part.task])
