"""A LangGraph graph as a workflow. If its worker dies, another one continues the thread from its last checkpoint."""

from langgraph.graph import START, MessagesState, StateGraph

import tallystick
from examples import model
from tallystick.integrations.langgraph import run_graph


async def draft(state):
    return {"messages": [("ai", await model.ask(f"Write about {state['messages'][-1].content}"))]}


async def shorten(state):
    return {"messages": [("ai", await model.ask(f"Shorten this. {state['messages'][-1].content}"))]}


builder = StateGraph(MessagesState).add_sequence([draft, shorten]).add_edge(START, "draft")


@tallystick.workflow
async def write(agent, topic):
    state = await run_graph(agent, builder.compile(), {"messages": [("user", topic)]})
    return state["messages"][-1].content
