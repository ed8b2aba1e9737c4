"""Graphs and direct calls that the tests of the saver share."""

from __future__ import annotations

import operator
from typing import Annotated, TypedDict

from langchain_core.messages import AIMessage
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.graph import START, MessagesState, StateGraph


class Log(TypedDict):
    log: Annotated[list, operator.add]


def thread(thread_id="t", **more):
    return {"configurable": {"thread_id": thread_id, **more}}


def chain(saver, state=Log, **nodes):
    """Compiles a graph whose nodes run one after the other."""
    builder, before = StateGraph(state), START
    for name, node in nodes.items():
        builder.add_node(name, node, input_schema=state).add_edge(before, name)
        before = name
    return builder.compile(checkpointer=saver)


def say(text):
    return lambda state: {"log": [text]}


def chat(saver):
    return chain(saver, MessagesState, model=lambda state: {"messages": [AIMessage("a" * 300)]})


def delta_state(snapshot_frequency):
    def extend(value, writes):
        return [*value, *(item for write in writes for item in write)]

    channel = DeltaChannel(extend, snapshot_frequency=snapshot_frequency)
    return TypedDict("Delta", {"log": Annotated[list, channel]})


def checkpoint_of(values):
    return empty_checkpoint() | {"channel_values": values, "channel_versions": dict.fromkeys(values, 1)}


def put(saver, config, values, **metadata):
    """Stores a child of the checkpoint in `config`, in which all channels have changed."""
    checkpoint = checkpoint_of(values)
    return saver.put(config, checkpoint, {"source": "loop", "step": 0, **metadata}, checkpoint["channel_versions"])


def values_of(saver, config):
    return saver.get_tuple(config).checkpoint["channel_values"]


def everything(client):
    """Returns all that can be read of a namespace's logs and states, as text."""
    found = []
    for info in client.agents():
        agent = client.agent(info.name)
        log = list(agent.log())
        found += [(each.mutation.payload, [operation.value for operation in each.operations]) for each in log]
        found.append(agent.read(seq=log[0].seq - 1).state if log and log[0].seq > 1 else None)
        found.append(agent.read().state)
    return repr(found)
