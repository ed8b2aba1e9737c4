"""What the run and the next turn learn about a turn of a graph that was cancelled."""

import asyncio

import pytest
from langgraph.types import interrupt

import tallystick
from tallystick.integrations.langgraph import TallystickSaver, run_graph
from tests.integrations.durable_scenario import INPUT_TOKENS, pay, refund, simulate
from tests.integrations.langgraph.graphs import thread
from tests.integrations.langgraph.test_run_graph import Model, chat, deploy
from tests.integrations.late_results import check_effect_after_deadline, check_result_after_deadline
from tests.simulated.workflows.harness import has_status

pytestmark = pytest.mark.slow


def bot(pay=pay):
    agents, middleware = map(pytest.importorskip, ["langchain.agents", "langchain.agents.middleware"])
    approvals = middleware.HumanInTheLoopMiddleware({"refund": True})
    return agents.create_agent(Model(), [pay, refund], name="bot", middleware=[approvals])


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("text", "inner_text", "warning", "result"),
    [
        ("fail", "buy", True, "may or may not have happened"),
        ("buy", "twice", False, "has not been made"),
        ("fail", "wait", True, "may or may not have happened"),
    ],
    ids=["at the subagent's approval", "at an approval after the subagent", "in the subagent's tool"],
)
def test_a_cancel_says_what_may_have_happened(text, inner_text, warning, result):
    async def pay(amount: int) -> str:
        """Let a subagent pay."""
        return (await bot().ainvoke({"messages": [("user", inner_text)]}))["messages"][-1].text

    async def scenario(cluster, client):
        async with client.worker(chat):
            run = await client.agent("ann").start(chat, text)
            await cluster.sleep(40)
            await run.cancel()
            await has_status(run, "cancelled")
            await (await client.agent("ann").start(chat, "hi")).result()
        expected = "a subagent stopped after it had asked for pay."
        assert [expected in each for each in (await run.info()).warnings] == [True] * warning
        state = await graph.copy({"checkpointer": TallystickSaver(client)}).aget_state(thread("ann"))
        assert result in state.values["messages"][-3].text

    deploy(graph := bot(pay))
    simulate(scenario)


@pytest.mark.parametrize("takes_key", [True, False])
def test_the_worker_logs_a_tool_that_had_taken_its_key(caplog, takes_key):
    async def pay(amount: int) -> str:
        """Pay slowly."""
        assert not takes_key or tallystick.current_run().effect_key
        await asyncio.sleep(100)
        return "paid"

    async def scenario(cluster, client):
        async with client.worker(chat):
            run = await client.agent("ann").start(chat, "fail")
            await cluster.sleep(10)
            await run.cancel()
            await has_status(run, "cancelled")

    deploy(bot(pay))
    simulate(scenario)
    assert ("has interrupted tool/pay, so check" in caplog.text) == takes_key


def test_a_cleanup_around_an_interrupt_runs_after_the_answer():
    done = []

    @tallystick.step
    async def do(what):
        done.append(what)

    async def pay(amount: int) -> str:
        """Pay from a reservation."""
        await do("reserve")
        try:
            if interrupt("Use it?"):
                await do("use")
        finally:
            await do("release")
        return "paid"

    async def scenario(_cluster, client):
        async with client.worker(chat):
            await has_status(run := await client.agent("ann").start(chat, "fail"), "waiting")
            async for question in client.questions():
                await client.answer(question.id, value=True)
            await has_status(run, "failed")  # The model fails after the tool.

    deploy(bot(pay))
    simulate(scenario)
    assert done == ["reserve", "use", "release"]


def test_the_next_turn_has_a_reply_that_has_used_up_the_budget():
    async def scenario(_cluster, client):
        async with client.worker(chat):
            for text in "abc":
                run = await client.agent("ann").start(chat.with_options(budget={"input_tokens": INPUT_TOKENS}), text)
                await has_status(run, "cancelled")
            await (await client.agent("ann").start(chat, "d")).result()
        state = await graph.copy({"checkpointer": TallystickSaver(client)}).aget_state(thread("ann"))
        return [each.text for each in state.values["messages"]]

    deploy(graph := bot())
    assert simulate(scenario) == ["a", "done: a", "b", "done: b", "c", "done: c", "d", "done: d"]


def paying(agent, pay):
    return run_graph(agent, bot(pay), {"messages": [("user", "fail")]})


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("has_effect", [True, False])
async def test_an_effect_after_a_deadline_waits_for_a_blocking_tool_with_a_key(tmp_path, has_effect):
    pytest.importorskip("langchain")  # Inside the workflow, a skip would only fail the run.
    await check_effect_after_deadline(tmp_path, paying, has_effect=has_effect)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("then_waits", [False, True])
async def test_a_blocking_tool_that_outlasts_a_deadline_leaves_a_warning(endpoints, namespace, then_waits):
    pytest.importorskip("langchain")  # Inside the workflow, a skip would only fail the run.

    @tallystick.workflow
    async def told(agent):
        return (await run_graph(agent, bot(), {"messages": [("user", "hi")]}))["messages"][-3].text

    await check_result_after_deadline(endpoints, namespace, paying, then_waits=then_waits)
    if not then_waits:
        async with tallystick.connect(endpoints, namespace=namespace) as client, client.worker(told):
            assert "has finished" in await (await client.agent("ann").start(told)).result()


def test_a_cancel_of_a_suspended_tool_ends_its_question_and_warns_of_run_graph():
    async def pay(amount: int) -> str:
        """Ask before paying."""
        return await tallystick.current_run().agent.ask("Sure?", id="sure")

    async def scenario(_cluster, client):
        async with client.worker(chat):
            await has_status(run := await client.agent("ann").start(chat, "fail"), "waiting")
            await run.cancel()
            await has_status(run, "cancelled")
        assert [each async for each in client.questions()] == []
        (warning,) = (await run.info()).warnings
        assert "its call of run_graph, so cleanup inside the graph's nodes and tools may not have run" in warning

    deploy(bot(pay))
    simulate(scenario)
