"""The graph that the scenarios run. Its state is a list, to which each turn adds its label and one entry per node.

    plan ──> act ──> reply
       └───> ask ───┘

`ask` runs beside `act`, and adds nothing. It waits for a person in a turn whose label is `ASKING`.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Annotated, Any, Final, TypedDict

from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.graph import START, StateGraph
from langgraph.graph.state import CompiledStateGraph
from langgraph.types import interrupt

NODES: Final = ("plan", "act", "reply")
ASKING: Final = "question"


class State(TypedDict):
    """`turn` is the label of the newest turn."""

    turn: str
    entries: Annotated[list[str], operator.add]


def entries_of(*turns: str) -> list[str]:
    """Return the entries that these complete turns add."""
    return [entry for turn in turns for entry in (turn, *(f"{turn}/{node}" for node in NODES))]


def build(saver: BaseCheckpointSaver[Any], on_node: Callable[[str], None]) -> CompiledStateGraph[Any, Any, Any, Any]:
    """Compile the graph. `on_node` is called with the name of each of `NODES` that begins, and may block."""

    def make(name: str) -> Any:
        def node(state: State) -> dict[str, list[str]]:
            on_node(name)
            return {"entries": [f"{state['turn']}/{name}"]}

        return node

    def ask(state: State) -> None:
        if state["turn"] == ASKING:
            interrupt("Continue?")

    builder = StateGraph(State).add_node("ask", ask)
    for name in NODES:
        builder.add_node(name, make(name))
    builder.add_edge(START, "plan").add_edge("plan", "act").add_edge("plan", "ask").add_edge(["act", "ask"], "reply")
    return builder.compile(checkpointer=saver)
