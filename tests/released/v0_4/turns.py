"""Open turns of the three adapters, each with its case. `cases.py` explains the two phases.

In each turn, the model calls the tool `look`, then the tool `refund`, which needs an approval, and then replies. One turn
of each adapter waits for that approval. In another, the worker has died in `refund`. The user's text is the agent's name.

The stored runs depend on the name of this file, and on the names of its workflows, agents, nodes and tools. Do not change them.
"""

from functools import partial

import agents
import pydantic_ai
from agents.testing import assistant_message, function_call
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import interrupt
from pydantic_ai.models.function import FunctionModel

import tallystick
from cases import Case, hang_if_first, is_first, tell
from checking import equal, until
from tallystick.integrations.langgraph import run_graph
from tallystick.integrations.openai_agents import TallystickSessions, run_agent
from tallystick.integrations.pydantic_ai import TallystickConversationStore, TallystickDurability

TOOLS = ("look", "refund")


async def look(order: int) -> str:
    """Look an order up."""
    return tell(tallystick.current_run().agent.name, "look")


async def refund(order: int) -> str:
    """Refund an order."""
    run = tallystick.current_run()
    told = tell(run.agent.name, "refund", run.effect_key)
    await hang_if_first()
    return told


def next_tool(who: str, results: list[str]) -> str | None:
    """Decide as the model of each framework. After the last tool, it replies with the results that it was shown."""
    tell(who, f"model {len(results)}")
    return TOOLS[len(results)] if len(results) < len(TOOLS) else None


# Pydantic AI.


async def pydantic_model(messages, _info):
    parts = [part for message in messages for part in message.parts]
    results = [part.content for part in parts if isinstance(part, pydantic_ai.ToolReturnPart)]
    name = next_tool(parts[0].content, results)
    part = pydantic_ai.ToolCallPart(name, {"order": 7}, name) if name else pydantic_ai.TextPart(", ".join(results))
    return pydantic_ai.ModelResponse(parts=[part])


pydantic_bot = pydantic_ai.Agent(
    FunctionModel(pydantic_model),
    name="support",
    tools=[look, pydantic_ai.Tool(refund, requires_approval=True)],
    capabilities=[TallystickDurability(stream=False)],
)


@tallystick.workflow(strict=True)
async def pydantic_turn(agent):
    store = TallystickConversationStore(agent.client)
    async with store.turn(agent.name) as conversation:
        result = await pydantic_bot.run(agent.name, conversation=conversation)
        await store.save(result)
    return [result.output, len((await store.load(agent.name)).messages)]


# The OpenAI Agents SDK.


class OpenAIModel(agents.Model):
    async def get_response(self, system_instructions, input, *args, **kwargs):
        results = [item["output"] for item in input if item.get("type") == "function_call_output"]
        name = next_tool(input[0]["content"], results)
        item = function_call(name, {"order": 7}, call_id=name) if name else assistant_message(", ".join(results))
        return agents.ModelResponse(output=[item], usage=agents.Usage(), response_id=None)

    def stream_response(self, *args, **kwargs):
        raise NotImplementedError("run_agent doesn't stream")


openai_bot = agents.Agent(
    name="support",
    model=OpenAIModel(),
    tools=[agents.function_tool(look), agents.function_tool(refund, needs_approval=True, failure_error_function=None)],
)


@tallystick.workflow(strict=True)
async def openai_turn(agent):
    session = TallystickSessions(agent.client).session(agent.name)
    result = await run_agent(openai_bot, agent.name, session=session)
    return [result.final_output, len(await session.get_items())]


# LangGraph.


async def graph_model(state):
    results = [message.content for message in state["messages"] if message.type == "tool"]
    name = next_tool(state["messages"][0].content, results)
    return {"messages": [AIMessage("", tool_calls=[{"name": name, "args": {"order": 7}, "id": name}]) if name else AIMessage(", ".join(results))]}


async def approve(state):
    if state["messages"][-1].tool_calls[0]["name"] == "refund":
        assert interrupt("Refund order 7?")


builder = StateGraph(MessagesState).add_node("model", graph_model).add_node("approve", approve)
builder.add_node("tools", ToolNode([tool(look), tool(refund)])).add_edge(START, "model").add_edge("approve", "tools").add_edge("tools", "model")
builder.add_conditional_edges("model", lambda state: "approve" if state["messages"][-1].tool_calls else END, ["approve", END])
graph = builder.compile(name="support")


@tallystick.workflow(strict=True)
async def graph_turn(agent):
    messages = (await run_graph(agent, graph, {"messages": [("user", agent.name)]}))["messages"]
    return [messages[-1].content, len(messages)]


async def has_open_turn(case: Case, workflow, is_killed: bool) -> None:
    async def questions() -> list:
        return [each async for each in case.client.questions(agent=case.name)]

    if is_first():
        await case.start(workflow)
        await case.until_waiting()
        await until(questions, "the turn asks")
    if is_first() == is_killed:
        (question,) = await questions()
        await case.client.answer(question, True)
    if is_first():
        return await case.until_told("refund") if is_killed else None
    first = ["model 0", "look", "model 1", *(["refund"] if is_killed else [])]
    await case.ends(["look (first), refund (later)", 6], first, ["refund", "model 2"])
    equal(await questions(), [])


WORKFLOWS = [pydantic_turn, openai_turn, graph_turn]
BLOCKING_WORKFLOWS = []
CASES = {
    f"{name}-{state}": partial(has_open_turn, workflow=workflow, is_killed=state == "killed")
    for name, workflow in zip(("pydantic-ai", "openai-agents", "langgraph"), WORKFLOWS, strict=True)
    for state in ("asks", "killed")
}
