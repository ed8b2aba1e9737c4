"""Warn if a cancel takes back a run that a finished tool has started, since its model still counts on that run."""

from __future__ import annotations

from typing import Final

from tallystick._model.digests import digest_of
from tallystick._warnings import WarningCode
from tallystick.runs.notes import BEGUN, Notes
from tallystick.runs.scope import Scope
from tallystick.workflows.store import WorkflowStore

_CHILDREN: Final = 100
"""So many children are noted for one tool, and so many of the newest ones are looked up after a cancel."""


class ToolChildren:
    """The children that the tools and the tasks of graphs have started in one execution."""

    def __init__(self, store: WorkflowStore, notes: Notes) -> None:
        self._store, self._notes = store, notes
        self._started: dict[str, list[tuple[str, str]]] = {}

    def was_started(self, scope: Scope, agent: str, run_id: str) -> None:
        """Record a child for the steps around the code, one of which may be a tool."""
        for each in scope.chain[1:]:
            self._started.setdefault(each.id, []).append((agent, run_id))

    def tool_returns(self, tool: Scope) -> None:
        """Note the children of a tool, which a replay skips."""
        if children := self._started.pop(tool.id, None):
            value = {"children_of_tool": [[*each] for each in children[-_CHILDREN:]]}
            self._notes.replace(BEGUN, digest_of(["children of tool", tool.id]), value)

    async def warn_of_cancelled(self) -> None:
        """Give a cancelled run the warning if its cancel has reached one of the noted children."""
        noted = (each for note in self._notes.of_kind(BEGUN) for each in note.value.get("children_of_tool", ()))
        names = [(agent, run_id) for agent, run_id in noted][-_CHILDREN:]
        if workflows := {run.workflow async for run in self._store.get_many(names) if run and run.cancel}:
            self._notes.warn(
                f"this run's cancel has also cancelled a run of {', '.join(sorted(workflows))} that a finished tool "
                "had started, and the model doesn't know that. Start that run again if it is still needed",
                code=WarningCode.CHILD_CANCELLED,
            )
            await self._notes.write()
