"""Turns of a graph of two nodes, with one of four savers. Each turn adds three messages."""

import statistics
from contextlib import nullcontext
from functools import cache

from langchain_core.messages import AIMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.graph import START, MessagesState, StateGraph

from tallystick.integrations.langgraph import TallystickSaver
from tests.benchmarks.embedded.work import TEXT, each_ms, new_name, serve

EARLY, LATE = 10, 2000
_PART = 1000
"""Messages that are added at a time to prepare a thread. Many more would be stored as a payload."""


class References:
    """A serializer that keeps the objects themselves. With it, a turn takes only the time of LangGraph's own work."""

    def dumps_typed(self, value):
        return "object", value

    def loads_typed(self, data):
        return data[1]


SAVERS = {
    "tallystick": TallystickSaver,
    "sqlite": lambda folder: SqliteSaver.from_conn_string(f"{folder}.db"),
    "memory": lambda _: nullcontext(InMemorySaver()),
    "references": lambda _: nullcontext(InMemorySaver(serde=References())),
}


class Thread:
    """A new thread, which has the messages of so many turns."""

    def __init__(self, graph, turns=0):
        self._graph, self._config, self._turns = graph, {"configurable": {"thread_id": new_name()}}, turns
        messages = [AIMessage(TEXT, id=new_name()) for _ in range(3 * turns)]
        for first in range(0, len(messages), _PART):
            graph.update_state(self._config, {"messages": messages[first : first + _PART]}, as_node="tool")

    def turn(self):
        self._turns += 1
        assert len(self._graph.invoke({"messages": [("user", TEXT)]}, self._config)["messages"]) == 3 * self._turns


def reply(_state):
    return {"messages": [("ai", TEXT)]}


def main(folder, saver_name):
    builder = StateGraph(MessagesState).add_node("model", reply).add_node("tool", reply)
    with SAVERS[saver_name](folder) as saver:
        graph = builder.add_edge(START, "model").add_edge("model", "tool").compile(checkpointer=saver)

        def before(turn):
            thread = Thread(graph, turn - 2)
            thread.turn()
            return thread

        long_thread = cache(lambda: before(LATE))
        serve(
            {
                "turn": lambda count: statistics.mean(each_ms(Thread(graph).turn, EARLY) for _ in range(count)),
                "early": lambda count: statistics.mean(each_ms(before(EARLY).turn, 1) for _ in range(count)),
                "late": lambda count: each_ms(long_thread().turn, count),
            }
        )
