"""Trials of a graph: only live nodes run, and tools and interrupts get the outcomes of the original's equal ones."""

import pytest
from langchain_core.language_models.fake_chat_models import GenericFakeChatModel
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import interrupt

import tallystick
from tallystick.integrations.langgraph import run_graph
from tallystick.testing import replay_run
from tests.simulated.workflows.harness import has_status, simulated

pytestmark = pytest.mark.slow
made, code = [], {}
USED = {"input_tokens": 9, "output_tokens": 1, "total_tokens": 10}


@pytest.fixture(autouse=True)
def _first_release():
    code.clear()
    code.update(prompt="curt", amount=10, tools=[])


@tool
def refund(amount: int) -> str:
    """Pay."""
    made.append("refund")
    return f"paid {made.count('refund')}"


@tallystick.step
async def profile():
    made.append("profile")
    return "gold"


async def think(state):
    made.append("think")
    last, count = state["messages"][-1], len(state["messages"])
    await profile()
    if action := code.get("action"):
        await action()
    calls = [{"id": f"{code['prompt']}{count}", "name": "refund", "args": {"amount": code["amount"]}}]
    text, calls = ("", calls) if last.type == "human" else (f"{code['prompt']} {count}: {last.content}", [])
    model = GenericFakeChatModel(
        messages=iter([AIMessage(text, tool_calls=calls, usage_metadata=USED)]), disable_streaming=True
    )
    return {"messages": [await model.bind(tools=code["tools"]).ainvoke(state["messages"])]}


def review(state):
    made.append("review")
    if code.get("asks") and state["messages"][-1].tool_calls:
        made.append(interrupt(state["messages"][-1].tool_calls[0]["args"]))


builder = StateGraph(MessagesState).add_sequence([think, review]).add_node(ToolNode([refund])).add_edge(START, "think")
graph = builder.add_conditional_edges("review", tools_condition).add_edge("tools", "think").compile(name="clerk")
LIVE = [think, "review"]


@tallystick.workflow
async def ticket(agent, *texts):
    for text in texts:
        state = await run_graph(agent, graph, {"messages": [("user", text)]}, {"configurable": {"thread_id": "ann"}})
    return state["messages"][-1].content


async def finished(client, *texts):
    made.clear()
    run = await client.agent("ann").start(ticket, *texts)
    if code.get("asks"):
        await has_status(run, "waiting")
        await client.answer((await run.info()).questions[0], True)  # noqa: FBT003
    await run.result()
    made.clear()
    return run


@simulated()
async def test_a_fork_continues_a_copy_of_the_thread_at_a_model_call(cluster, client):
    async with client.worker(ticket):
        await finished(client, "Hi.")
        run = await finished(client, "Pay.", "Again.")
        await finished(client, "Later.")
        code["prompt"], models = "kind", [each for each in await run.calls() if each.kind == "model"]
        with pytest.raises(tallystick.Invalid):
            await run.fork(at=models[1], agent="t")
        trial = await run.fork(at=models[1], agent="t", live=LIVE)
        assert await trial.result() == "kind 11: paid 2"
        assert made == ["think", "review"] * 3
        assert (await trial.info()).usage["input_tokens"] == 27
    made.clear()
    revision = (await client.agent("ann").read()).revision
    whole = await replay_run(ticket, run)
    assert (whole.result, whole.difference, made) == ("curt 11: paid 2", "", [])
    trial = await replay_run(ticket, run, live=LIVE)
    assert (trial.result, trial.difference, set(made)) == ("kind 11: paid 2", "", {"think", "review"})
    assert (await replay_run(ticket, run, live=[*LIVE, refund])).result == "kind 11: paid 2"
    assert made.count("refund") == 2
    assert (await client.agent("ann").read()).revision == revision


@simulated()
async def test_what_is_neither_live_nor_equal_stops_the_trial(cluster, client):
    async with client.worker(ticket):
        run = await finished(client, "Pay.")
    assert (await replay_run(ticket, run, live=[think])).error.call == "node/review"
    inner = StateGraph(MessagesState).add_node("pay", lambda _: made.append("refund")).add_edge(START, "pay").compile()
    for change in (
        {"amount": 99},
        {"tools": [{"type": "web_search"}]},
        {"action": lambda: refund.ainvoke({"amount": 10}, {"callbacks": []})},
        {"action": lambda: inner.ainvoke({"messages": []})},
    ):
        code.update({"amount": 10, "tools": [], "action": None} | change)
        assert (await replay_run(ticket, run, live=LIVE)).status == "stopped"
        assert "refund" not in made


class Clerk(GenericFakeChatModel):
    def bind_tools(self, tools, **_options):
        return self


@tallystick.workflow
async def prebuilt(agent):
    from langchain.agents import create_agent
    from langchain.agents.middleware import HumanInTheLoopMiddleware

    model = Clerk(messages=code["replies"], disable_streaming=True)
    bot = create_agent(model, [refund], middleware=[HumanInTheLoopMiddleware({"refund": True})], name="bot")
    return [each.content for each in (await run_graph(agent, bot, {"messages": [("user", "Pay.")]}))["messages"]]


@simulated()
async def test_a_prebuilt_agent_keeps_its_approval_and_its_payment(cluster, client):
    pytest.importorskip("langchain.agents")
    made.clear()
    paying = [AIMessage("", tool_calls=[{"id": each, "name": "refund", "args": {"amount": 10}}]) for each in "ab"]
    code["replies"] = iter([paying[0], "curt", paying[1], "kind"])
    async with client.worker(prebuilt):
        await has_status(run := await client.agent("ann").start(prebuilt), "waiting")
        await client.answer((await run.info()).questions[0], True)  # noqa: FBT003
        await run.result()
    trial = await replay_run(prebuilt, run, live=["model", "after_model"])
    assert (trial.result, trial.difference, made) == (["Pay.", "", "paid 1", "kind"], "", ["refund"])


@simulated()
async def test_an_interrupt_gets_the_answer_to_an_equal_one(cluster, client):
    code["asks"] = True
    async with client.worker(ticket):
        run = await finished(client, "Pay.")
    assert (await replay_run(ticket, run)).result == "curt 3: paid 1"
    code["prompt"] = "kind"
    trial = await replay_run(ticket, run, live=LIVE)
    assert (trial.result, trial.difference, made.count(True)) == ("kind 3: paid 1", "", 1)
    code["amount"] = 99
    assert (await replay_run(ticket, run, live=LIVE)).error.arguments == {"amount": 99}
