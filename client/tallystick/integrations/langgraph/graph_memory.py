"""Decide whether a turn of `run_graph` continues earlier ones, and notice if it gets state that is not expected."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final
from weakref import WeakKeyDictionary

from langgraph.channels import BinaryOperatorAggregate
from langgraph.pregel import Pregel

from tallystick.runs.scope import Scope

_GRAPHS: Final[WeakKeyDictionary[object, dict[str, tuple[str, list[str]]]]] = WeakKeyDictionary()
"""For each execution of a run, the name and the nodes of the graph that has used each default thread."""


def has_memory(graph: Pregel[Any, Any, Any, Any]) -> bool:
    """Return whether a graph's turns continue each other even if the program names no thread."""
    return bool(graph.checkpointer) or "messages" in graph.channels


def warn_if_shared(scope: Scope, thread_id: str, graph: Pregel[Any, Any, Any, Any]) -> None:
    """Warn if the run has used this default thread for another graph."""
    own = graph.get_name(), sorted(graph.nodes)
    if (first := _GRAPHS.setdefault(scope.run, {}).setdefault(thread_id, own)) != own:
        warn_of_other_graph(scope, own[0], first[0])


def warn_of_other_graph(scope: Scope, name: str, other: str) -> None:
    """Warn that a graph continues a default thread in which another one has had a turn."""
    scope.run.warn(
        f"the graph {name!r} continues the thread of another graph ({other!r}), and gets its messages. Unless it was "
        "only renamed, give each graph its own key, or pass a thread_id if they should share a conversation"
    )


def warn_if_not_reset(
    scope: Scope, graph: Pregel[Any, Any, Any, Any], given: object, values: Mapping[str, object]
) -> None:
    """Warn if the input has an empty value for a field whose reducer keeps the `values` of earlier turns."""
    for name, value in given.items() if isinstance(given, Mapping) else ():
        has_reducer = isinstance(graph.channels.get(name), BinaryOperatorAggregate)
        if has_reducer and _is_empty(value) and name in values and not _is_empty(values[name]):
            scope.run.warn(
                f"the input of the graph {graph.get_name()!r} has an empty {name!r}, but a reducer keeps what earlier "
                "turns have put there. To begin without those turns, pass a new thread_id"
            )


def _is_empty(value: object) -> bool:
    return isinstance(value, list | tuple | dict | set | str | int | float | None) and not value
