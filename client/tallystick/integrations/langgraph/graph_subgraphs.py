"""Notice a deploy that has changed a subgraph which the code of a node or tool invokes, such as a subagent.

The shape of the turn's graph lacks such a subgraph, so each call of it stores its own shape.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from functools import cache, wraps
from typing import Any, Final

from langgraph.checkpoint.base import CheckpointTuple
from langgraph.pregel import Pregel

from tallystick._model.digests import digest_of
from tallystick.integrations._versions import is_at_least
from tallystick.integrations.langgraph.graph_checks import checks_text
from tallystick.integrations.langgraph.graph_parts import Part
from tallystick.integrations.langgraph.graph_shape import (
    Shape,
    due_nodes,
    guards_before,
    obstacle,
    shape_of,
    skipped_nodes,
)
from tallystick.integrations.langgraph.interrupts import NO_OUTPUT
from tallystick.runs.current import CURRENT
from tallystick.runs.notes import BEGUN
from tallystick.runs.run import Run

_REPEATS_TASKS: Final = not is_at_least("langgraph", "1.3")
_STARTING: Final[ContextVar[tuple[object, object] | None]] = ContextVar("tallystick_starting_graph", default=None)
"""The graph that the running code has invoked last, and its input."""


@cache
def watch_graphs() -> None:
    """Wrap the two methods through which every graph runs, since no callback or config names the graph itself."""

    def watched(method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        def stream(graph: object, input: object, *args: object, **options: object) -> Any:  # noqa: A002 - its name
            if CURRENT.is_narrowed:
                _STARTING.set((graph, input))
            return method(graph, input, *args, **options)

        return stream

    for name in ("stream", "astream"):
        setattr(Pregel, name, watched(getattr(Pregel, name)))


def warn_of_repeated_tasks(run: Run, found: CheckpointTuple) -> None:
    """Look at the checkpoint that a subgraph has read."""
    if _REPEATS_TASKS and due_nodes(found) and {each[1] for each in found.pending_writes or ()} - NO_OUTPUT:
        run.warn(
            "LangGraph 1.2 has continued a subgraph, and repeats the finished tasks beside an unfinished one there. "
            "They keep their effect keys, but check their other effects, and upgrade LangGraph"
        )


class InvokedShapes:
    """The shapes of the subgraphs in one invocation of a graph.

    Args:
        turn, shape: the name of the turn, and the shape of its graph.
    """

    def __init__(self, run: Run, turn: str, shape: Shape) -> None:
        self._run, self._turn, self._shape = run, turn, shape
        self._unstored: dict[str, Shape] = {}
        """By its `ns`, the shape of each subgraph that has stored nothing with that shape yet."""

    def check(self, caller: Part, ns: str, found: CheckpointTuple | None, given: object) -> None:
        """Refuse a subgraph that has read a checkpoint from which it would repeat or skip work."""
        graph, its_input = _STARTING.get() or (None, None)
        old, new = self._stored_at(ns) or self._declared_at(ns), shape_of(graph if its_input is given else None)
        if not new or new == old:
            return
        if found and old:
            if problem := obstacle(found, old, new):
                raise caller.refuse_subgraph(problem)
            due = due_nodes(found)
            for warning, key in skipped_nodes(due, old, new):
                self._run.loop.call_soon_threadsafe(self._run.replay.notes.warn, warning, key)
            for node in sorted(filter(checks_text, guards_before(due, new) - old.keys())):
                self._run.warn(
                    f"{node} was added to a subagent of {caller.label} after its model had asked for tools, so those "
                    "calls skip it. Check whether their effects are wanted"
                )
        self._unstored[ns] = new

    def note(self, ns: str) -> None:
        """Note the shape of a subgraph before a checkpoint or a finished task stores one of its edges."""
        if shape := self._unstored.pop(ns, None):
            self._run.loop.call_soon_threadsafe(self._store, ns, shape)

    def _store(self, ns: str, shape: Shape) -> None:
        notes, key = self._run.replay.notes, digest_of(["invoked shape", {**shape}])
        if not notes.get(BEGUN, key):  # A turn may call one subagent many times.
            notes.add(BEGUN, key, {"shape": shape})
        notes.replace(BEGUN, digest_of(["invoked", self._turn, ns]), {"key": key})

    def _stored_at(self, ns: str) -> Shape:
        notes = self._run.replay.notes
        call = notes.get(BEGUN, digest_of(["invoked", self._turn, ns]))
        note = call and notes.get(BEGUN, call.value["key"])
        return note.value["shape"] if note else {}

    def _declared_at(self, ns: str) -> Shape:
        """Return the part of the turn's own shape for a namespace, which the turn checks before it continues."""
        shape = self._shape
        for task in ns.split("|"):
            shape = shape.get(task.partition(":")[0], {}).get("inner", {})
        return shape
