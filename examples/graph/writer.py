"""A LangGraph graph as a workflow. If its worker dies, another one continues the thread from its last checkpoint."""

from langgraph.graph import START, MessagesState, StateGraph

import tallystick
from examples import model
from tallystick.integrations.langgraph import TallystickSaver


async def draft(state):
    return {"messages": [("ai", await model.ask(f"Write about {state['messages'][-1].content}"))]}


async def shorten(state):
    return {"messages": [("ai", await model.ask(f"Shorten this. {state['messages'][-1].content}"))]}


builder = StateGraph(MessagesState).add_sequence([draft, shorten]).add_edge(START, "draft")


@tallystick.workflow(strict=True)
async def write(agent, topic):
    @tallystick.step
    async def run_graph(message):
        graph = builder.compile(checkpointer=TallystickSaver(agent.client))
        config = {"configurable": {"thread_id": agent.name}}
        # If the thread has this message already, an earlier worker began the turn, and the input None continues it.
        stored = (await graph.aget_state(config)).values.get("messages", [])
        has_begun = any(each.id == message["id"] for each in stored)
        state = await graph.ainvoke(None if has_begun else {"messages": [message]}, config, durability="sync")
        return state["messages"][-1].content

    return await run_graph({"role": "user", "content": topic, "id": await agent.random_id()})
