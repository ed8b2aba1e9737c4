"""Notice that the code of a node or tool invokes a changed subgraph, or another one than before.

The shape of the turn's graph lacks such a subgraph, so each call of it stores its own shape.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from copy import copy
from functools import cache, wraps
from typing import Any, Final

from langgraph.checkpoint.base import CheckpointTuple
from langgraph.pregel import Pregel
from langgraph.types import CachePolicy

from tallystick._model.digests import digest_of
from tallystick._warnings import WarningCode
from tallystick.integrations._adapter.moved_keys import refuse_until_retry
from tallystick.integrations._versions import is_at_least
from tallystick.integrations.langgraph.adapter.checks import checks_text
from tallystick.integrations.langgraph.adapter.parts import Part
from tallystick.integrations.langgraph.adapter.shape import (
    DEFAULT_NAME,
    DEPLOY_EARLIER,
    SEND_AGAIN,
    Shape,
    doubts_about_nodes,
    due_nodes,
    guards_before,
    has_nothing_in_common,
    obstacle,
    shape_of,
)
from tallystick.integrations.langgraph.adapter.storage import has_memory
from tallystick.integrations.langgraph.saver.interrupts import NO_OUTPUT
from tallystick.runs.current import CURRENT
from tallystick.runs.notes import BEGUN
from tallystick.runs.run import Run

_REPEATS_TASKS: Final = not is_at_least("langgraph", "1.3")
_OTHER_SUBGRAPH: Final = (
    "{} invokes another subgraph than before, and LangGraph would give it the result of the earlier one. If a deploy "
    "has renamed or replaced that subgraph, undo the deploy and retry the run. Otherwise, choose the subgraph in a "
    f"step or in an earlier node, check which effects have happened, and {SEND_AGAIN}"
)
_STARTING: Final[ContextVar[tuple[object, object] | None]] = ContextVar("tallystick_starting_graph", default=None)
"""The graph that the running code has invoked last, and its input."""


@cache
def watch_graphs(on_task_call: Callable[..., str]) -> None:
    """Wrap the two methods through which every graph runs, since no callback or config names the graph itself.

    Args:
        on_task_call: gets the arguments of each `@task` call in a subgraph, as the key function of a cache would.
    """

    def watched(method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        def stream(graph: Pregel[Any], input: object, *args: object, **options: object) -> Any:  # noqa: A002 - its name
            if CURRENT.is_narrowed:
                _STARTING.set((graph, input))
                graph = _with_key_function(graph, on_task_call) if graph.cache is None else graph
            return method(graph, input, *args, **options)

        return stream

    for name in ("stream", "astream"):
        setattr(Pregel, name, watched(getattr(Pregel, name)))


def forget_started_graph() -> None:
    """End a turn. The next one would otherwise keep its graph alive, and with that all earlier turns."""
    _STARTING.set(None)


def _with_key_function(graph: Pregel[Any], key_func: Callable[..., str]) -> Pregel[Any]:
    """Return a copy whose `@task` calls go to that function. Its nodes would too, unless they have their own policy."""
    graph, of_nodes = copy(graph), CachePolicy(key_func=lambda _input: "")
    graph.cache_policy, graph.nodes = CachePolicy(key_func=key_func), {**graph.nodes}
    for name, node in graph.nodes.items():
        graph.nodes[name] = copy(node)
        graph.nodes[name].cache_policy = of_nodes
    return graph


def warn_of_repeated_tasks(run: Run, found: CheckpointTuple) -> None:
    """Look at the checkpoint that a subgraph has read."""
    if _REPEATS_TASKS and due_nodes(found) and {each[1] for each in found.pending_writes or ()} - NO_OUTPUT:
        run.warn(
            "LangGraph 1.2 has continued a subgraph, and repeats the finished tasks beside an unfinished one there. "
            "They keep their effect keys, but check their other effects, and upgrade LangGraph",
            code=WarningCode.EFFECT_REPEATED,
        )


class InvokedShapes:
    """The shapes of the subgraphs in one invocation of a graph.

    Args:
        turn, shape: the name of the turn, and the shape of its graph.
    """

    def __init__(self, run: Run, turn: str, shape: Shape) -> None:
        self._run, self._turn, self._shape = run, turn, shape
        self._unstored: dict[str, tuple[Shape, str]] = {}
        """By its `ns`, the shape and the name of each subgraph that has stored nothing with those yet."""

    def check(self, caller: Part, ns: str, found: CheckpointTuple | None, given: object) -> None:
        """Refuse a subgraph that has read a checkpoint from which it would repeat or skip work."""
        graph, its_input = _STARTING.get() or (None, None)
        if not (isinstance(graph, Pregel) and its_input is given and (new := shape_of(graph))):
            return
        name, (stored, old_name) = graph.get_name(), self._stored_at(ns)
        old, is_renamed = stored or self._declared_at(ns), old_name != name and DEFAULT_NAME not in (old_name, name)
        if (new, name) == (old, old_name):
            return
        if found and old:
            if problem := obstacle(found, old, new):
                raise caller.refuse(f"a subgraph of {caller.label} {problem}. {DEPLOY_EARLIER}")
            # The subgraphs of one node may share a memory, from which each call begins with its own input.
            if not has_memory(ns) and (is_renamed or has_nothing_in_common(old, new)):
                raise caller.refuse(_OTHER_SUBGRAPH.format(caller.label))
            due = due_nodes(found)
            guards = sorted(filter(checks_text, guards_before(due, new) - old.keys()))
            skipped = [f"{node} was added after the model had asked for tools, which would skip it" for node in guards]
            if doubts := [*doubts_about_nodes(due, old, new), *skipped]:  # This code can't wait for a hold.
                problem = f"a subgraph of {caller.label} has changed: {'; '.join(doubts)}"
                caller.refusal = refuse_until_retry(caller.scope, problem, "Deploy the earlier graph if that matters")
                caller.raise_refusal()
        self._unstored[ns] = new, name

    def note(self, ns: str) -> None:
        """Note the shape of a subgraph before a checkpoint or a finished task stores one of its edges."""
        if unstored := self._unstored.pop(ns, None):
            self._run.loop.call_soon_threadsafe(self._store, ns, *unstored)

    def _store(self, ns: str, shape: Shape, name: str) -> None:
        notes, key = self._run.replay.notes, digest_of(["invoked shape", {**shape}])
        if not notes.get(BEGUN, key):  # A turn may call one subagent many times.
            notes.add(BEGUN, key, {"shape": shape})
        notes.replace(BEGUN, digest_of(["invoked", self._turn, ns]), {"key": key, "name": name})

    def _stored_at(self, ns: str) -> tuple[Shape, str]:
        notes = self._run.replay.notes
        call = notes.get(BEGUN, digest_of(["invoked", self._turn, ns]))
        note = call and notes.get(BEGUN, call.value["key"])
        return (note.value["shape"], call.value.get("name", DEFAULT_NAME)) if call and note else ({}, DEFAULT_NAME)

    def _declared_at(self, ns: str) -> Shape:
        """Return the part of the turn's own shape for a namespace, which the turn checks before it continues."""
        shape = self._shape
        for task in ns.split("|"):
            shape = shape.get(task.partition(":")[0], {}).get("inner", {})
        return shape
