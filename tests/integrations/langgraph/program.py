"""A LangGraph program that knows nothing of Tallystick. The tests change its line with `checkpointer=`.

It handles orders in a subgraph and in parallel branches, and prints each node that starts. Its argument is a node at
which it waits for a line of input, so that it can be killed there.
"""

import operator
import sys
from typing import Annotated, TypedDict

from langchain_core.messages import AIMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, StateGraph, add_messages
from langgraph.types import Send


class State(TypedDict):
    messages: Annotated[list, add_messages]
    packed: Annotated[list, operator.add]


def work(name):
    print(name + "\n", end="", flush=True)
    if name in sys.argv:
        sys.stdin.readline()
    return name


def node(name):
    return lambda state: {"messages": [AIMessage(work(name))]}


billing = StateGraph(State).add_sequence([("bill", node("bill")), ("pay", node("pay"))]).add_edge(START, "bill")
builder = StateGraph(State).add_sequence([("plan", node("plan")), ("billing", billing.compile())])
builder.add_edge(START, "plan").add_conditional_edges("billing", lambda _: [Send("pack", each) for each in "ab"])
builder.add_sequence([("pack", lambda item: {"packed": [work(item)]}), ("ship", node("ship"))])
graph = builder.compile(checkpointer=InMemorySaver())

config = {"configurable": {"thread_id": "order-1"}}
state = graph.invoke(None if graph.get_state(config).values else {"messages": ["order"]}, config)
print([message.content for message in state["messages"]], state["packed"])
