"""`run_graph` beside other waits of its run, and as the subagent of another framework."""

import asyncio

import pytest
from langgraph.graph import START, StateGraph

import tallystick
from tallystick.integrations.langgraph import run_graph
from tests.integrations.durable_scenario import simulate
from tests.integrations.langgraph.graphs import thread
from tests.integrations.langgraph.test_run_graph import Model, State, outcome, sequence
from tests.simulated.workflows.harness import shown_output

pytestmark = pytest.mark.slow

PROGRAM = {}


@tallystick.workflow
async def program(agent):
    await PROGRAM["body"](agent)


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("wait", [lambda agent: agent.sleep(600), lambda agent: agent.ask("Stop?")])
@pytest.mark.parametrize("waiter", ["workflow", "same task", "third task"])
def test_an_error_lets_a_busy_task_finish_whatever_else_waits(waiter, wait):
    events = []

    @tallystick.step
    async def send():
        events.append("begun")
        await asyncio.sleep(4)
        events.append("sent")

    async def run_in(place, work):
        agent = tallystick.current_run().agent
        await (agent.first(work=work, stop=wait(agent)) if place == waiter else work)

    async def mail(_state):
        await run_in("same task", send())

    async def third(_state):
        if waiter == "third task":
            await wait(tallystick.current_run().agent)

    async def broken(_state):
        await asyncio.sleep(1)
        raise ConnectionError

    builder = StateGraph(State)
    for node in (mail, third, broken):
        builder.add_node(node).add_edge(START, node.__name__)

    async def mailing(agent):
        with pytest.raises(ConnectionError):
            async with asyncio.timeout(30):
                await run_in("workflow", run_graph(agent, builder.compile(), {"log": []}, model_calls={"attempts": 1}))

    PROGRAM["body"] = mailing
    outcome(program)
    assert events == ["begun", "sent"]


def test_the_refusal_of_a_nested_run_graph_names_the_nesting():
    async def nesting(_):
        await run_graph(tallystick.current_run().agent, graph, {"log": []})

    graph = StateGraph(State).add_node(nesting).add_edge(START, "nesting").compile()
    PROGRAM["body"] = nesting
    with pytest.raises(tallystick.Invalid, match="nested in a node or tool of another graph"):
        outcome(program)


class Researcher(Model):
    async def parts(self, _messages):
        yield "notes"


def delegate_twice(names, **options):
    """Run two turns whose parallel tools call a graph. Return its logs, the output, and what an erasure leaves."""
    pydantic_ai = pytest.importorskip("pydantic_ai")
    from pydantic_ai.models.test import TestModel

    from tallystick.integrations.pydantic_ai import TallystickDurability

    logs = []

    async def research():
        return (await Researcher().ainvoke("go")).text

    async def delegate():
        logs.append(
            (await run_graph(tallystick.current_run().agent, sequence(research), {"log": []}, **options))["log"]
        )

    tools = [pydantic_ai.Tool(delegate, name=name) for name in names]
    model = TestModel(custom_output_text="ok")
    bot = pydantic_ai.Agent(model, name="lead", tools=tools, capabilities=[TallystickDurability()])

    PROGRAM["body"] = lambda _agent: bot.run("go")

    async def scenario(_cluster, client):
        async with client.worker(program):
            for _ in range(2):
                await (run := await client.agent("ann").start(program)).result()
        output = "".join(await shown_output(run))
        await client.agent("ann").erase()
        return logs, output, [each.name async for each in client.agents(prefix="langgraph/")]

    return simulate(scenario)


@pytest.mark.parametrize("key", [None, "part"])
def test_each_call_of_a_subagent_is_silent_and_has_a_thread_that_is_erased_with_the_agent(key):
    assert delegate_twice(["one", "two"], key=key) == ([["notes"]] * 4, "ok", [])


def test_a_subagent_remembers_its_calls_in_an_explicit_thread():
    assert delegate_twice(["one"], config=thread("ann")) == ([["notes"], ["notes", "notes"]], "ok", [])
