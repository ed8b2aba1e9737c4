"""The tools that subagents have called. The thread's state learns of them only when the task around them finishes."""

from __future__ import annotations

from tallystick._model.digests import digest_of
from tallystick.runs.notes import BEGUN, Notes


class InnerTools:
    """Keeps the tools of a turn's unfinished tasks in a note, since a cancelled replay doesn't invoke the graph."""

    def __init__(self, notes: Notes, turn: str) -> None:
        self._notes, self._key = notes, digest_of(["inner tools", turn])

    def add(self, task: str, label: str) -> None:
        """Record that a subgraph in this task calls a tool."""
        if (call := [digest_of(task), label]) not in (calls := self._calls()):
            self._notes.replace(BEGUN, self._key, {"calls": [*calls, call]})

    def forget(self, task: str) -> None:
        """Record that a task has finished."""
        if (left := [each for each in self._calls() if each[0] != digest_of(task)]) != self._calls():
            self._notes.replace(BEGUN, self._key, {"calls": left})

    def labels(self) -> list[str]:
        """Return the labels of the tools."""
        return [label for _, label in self._calls()]

    def _calls(self) -> list[list[str]]:
        return list(note.value["calls"]) if (note := self._notes.get(BEGUN, self._key)) else []
