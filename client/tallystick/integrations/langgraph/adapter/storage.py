"""Check the subgraphs that `run_graph` doesn't store, and those whose calls share their checkpoints."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from langchain_core.runnables.config import var_child_runnable_config

from tallystick._model.digests import digest_of
from tallystick.errors import Invalid, Reason
from tallystick.integrations.langgraph.adapter.parts import Part
from tallystick.runs.call_identity.identity import WAITS
from tallystick.runs.notes import BEGUN
from tallystick.runs.run import Run
from tallystick.runs.scope import Action

_REMEDY: Final = "Compile that subgraph without a checkpointer argument, and invoke it without a thread_id"


def has_memory(ns: str) -> bool:
    """Return whether this is the namespace of a subgraph with `checkpointer=True`. Any other has the id of a task."""
    return bool(ns) and ":" not in ns


def calling_checkpoints() -> dict[str, str]:
    """Return the checkpoints at which the graphs around the running task are, by their namespaces."""
    return dict((var_child_runnable_config.get() or {}).get("configurable", {}).get("checkpoint_map") or {})


class SubgraphStorage:
    """The subgraphs of one invocation of a graph.

    Attributes:
        namespaces: those that a graph has read from the turn's saver.
    """

    def __init__(self, run: Run, on_loop: Callable[[Callable[[], object]], None]) -> None:
        self.namespaces: Final[set[str]] = set()
        self._run, self._on_loop = run, on_loop
        self._callers: dict[str, str] = {}

    def check_memory(self, task: Part, ns: str) -> None:
        """Refuse the second task of one step that uses a memory. If the graph continued, both would get one result."""
        notes, key = self._run.replay.notes, digest_of(["memory", ns, {**calling_checkpoints()}])
        note = notes.get(BEGUN, key)
        if self._callers.setdefault(key, note.value["task"] if note else task.task) != task.task:
            task.refusal = Invalid(
                f"two parallel calls of {task.label} invoke a subgraph with checkpointer=True. They share one memory, "
                "so LangGraph could give one the other's result. Remove checkpointer=True, or let the model make "
                "only one tool call at a time, or give each subgraph a node with its own name"
            )
            raise task.refusal
        if note is None:
            self._on_loop(partial(notes.add, BEGUN, key, {"task": task.task}))

    def check_action(self, part: Part, action: Action) -> Invalid | None:
        """Return the refusal of an effect or a wait in a subgraph that isn't stored."""
        if not (action.uses_key or action.label in WAITS) or (task := self._unstored_task(part)) is None:
            return None
        if not task.graph_ns:  # LangGraph takes it for a root graph, so nothing says which call of it this is.
            return Invalid(
                f"{part.label} has an effect or waits in a subgraph that was invoked with its own thread_id. run_graph "
                f"can't store or identify the tasks there, so effects could be repeated or share a key. {_REMEDY}"
            )
        if action.name == part.scope.inside:  # A step is stored, and notices other arguments by itself.
            return Invalid(
                f"{part.label} takes its effect key in a subgraph with checkpointer=False. After a failed attempt, a "
                f"wait or a crash, all nodes of that subgraph run again, and may choose other arguments. {_REMEDY}",
                reason=Reason.GRAPH_NOT_DURABLE,
                metadata={"loop": ""},
            )
        return None

    def check_interrupt(self, part: Part) -> Invalid | None:
        """Return the refusal of an interrupt in such a subgraph, which no answer could reach."""
        if self._unstored_task(part) is None:
            return None
        return Invalid(f"{part.label} calls interrupt in a subgraph that run_graph doesn't store. {_REMEDY}")

    def _unstored_task(self, part: Part | None) -> Part | None:
        """Return the task around a part that belongs to such a subgraph, preferring one with its own thread."""
        found = None
        while part and (parent := part.parent) and parent.parent:
            if not (part.is_call or part.is_function):
                if not part.graph_ns:
                    return part
                found = found or (None if part.graph_ns in self.namespaces else part)
            part = parent
        return found
