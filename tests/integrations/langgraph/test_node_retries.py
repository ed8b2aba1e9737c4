"""Which errors of a graph's own code get another attempt, and what its checks may miss in that attempt."""

import signal
from contextlib import nullcontext, suppress

import pytest
from langchain_core.language_models import FakeListChatModel
from langchain_core.messages import AIMessage, ToolMessage
from langchain_core.tools import ToolException, tool
from langgraph.errors import NodeError
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import interrupt

import tallystick
from tallystick.integrations.langgraph import run_graph
from tests.integrations.changed_checks import after_kill_in_tool
from tests.integrations.deploys import is_held
from tests.integrations.durable_scenario import simulate
from tests.integrations.langgraph.forks import run_program
from tests.integrations.loop_checks import PROGRAM, execute, held, replayed
from tests.simulated.workflows.harness import has_status

pytestmark = pytest.mark.slow

HI = {"messages": [("user", "hi")]}


def graph_of(node):
    return StateGraph(MessagesState).add_node("node", node).add_edge(START, "node").compile()


@pytest.mark.parametrize(
    ("error", "options", "outcome"),
    [
        (PermissionError, None, "refused"),
        (PermissionError, {"attempts": 3}, "refused"),
        (PermissionError, {"retry_on": PermissionError}, "passed"),
        (TimeoutError, None, "refused"),
        (ConnectionError, {"timeout_s": 5}, "refused"),
        (ConnectionError, {"attempts": 3}, "passed"),
        (ConnectionError, {"backoff": 1}, "passed"),
    ],
)
def test_the_error_of_a_node_is_retried_only_if_the_options_ask_for_it(error, options, outcome):
    errors = [error()]

    async def guard(_state):
        if errors:
            raise errors.pop()

    async def body(agent):
        try:
            await run_graph(agent, graph_of(guard), HI, model_calls=options)
        except error:
            return "refused"
        return "passed"

    assert execute(body) == outcome


@pytest.mark.parametrize("way", ["raised", "wrapped", "passed on by a handler"])
def test_the_transient_error_of_a_model_is_retried_without_options(way):
    errors = [ConnectionError()]

    class Model(FakeListChatModel):
        async def _astream(self, *args, **kwargs):
            if errors:
                raise errors.pop()
            async for each in super()._astream(*args, **kwargs):
                yield each

    async def node(state):
        try:
            return {"messages": [await Model(responses=["ok"]).ainvoke(state["messages"])]}
        except ConnectionError as error:
            if way == "wrapped":
                raise RuntimeError from error
            raise

    async def handler(_state, error: NodeError):
        raise error.error

    async def body(agent):
        options = {"error_handler": handler} if way == "passed on by a handler" else {}
        graph = StateGraph(MessagesState).add_node(node, **options).add_edge(START, "node").compile()
        return (await run_graph(agent, graph, HI))["messages"][-1].content

    assert (execute(body), errors) == ("ok", [])


@pytest.mark.parametrize("is_refused", [False, True])
def test_a_task_that_no_longer_calls_its_tool_is_held(is_refused):
    @tool
    async def pay() -> str:
        """Pay, and lose the connection at the first call."""
        calls.append(tallystick.current_run().effect_key)
        if len(calls) == 1:
            raise ConnectionError
        return "paid"

    async def guarded(_state):
        if not (calls and is_refused):
            await pay.ainvoke({})

    async def body(agent):
        await run_graph(agent, graph_of(guarded), HI)

    calls = []
    with held("missing_call") if is_refused else nullcontext():
        execute(body, retries=1)


@pytest.mark.parametrize("refused", ["a", "b", ""])
def test_so_it_is_if_its_other_calls_are_made_again(refused):
    @tool
    async def mail() -> str:
        """Send the receipt."""
        return "sent"

    @tool
    async def pay(is_last: bool) -> str:
        """Pay, and lose the connection at the first attempt at the last call."""
        if is_last and errors:
            raise errors.pop()
        return "paid"

    async def guard(request, handler):
        if (id_ := request.tool_call["id"]) in refused and not errors:
            return ToolMessage("refused", tool_call_id=id_)
        return await handler(request)

    async def body(agent):
        calls = [("a", "mail", {}), ("b", "pay", {"is_last": False}), ("c", "pay", {"is_last": True})]
        reply = AIMessage("", tool_calls=[{"id": id_, "name": name, "args": args} for id_, name, args in calls])
        await run_graph(agent, graph_of(ToolNode([mail, pay], awrap_tool_call=guard)), {"messages": [reply]})

    errors = [ConnectionError()]
    with held("missing_call") if refused else nullcontext():
        execute(body, retries=1)


def test_so_it_is_after_a_kill_at_the_start_of_that_tool():
    async def turn(agent, pay, *, rejects):
        async def guarded(_state):
            if not rejects:
                await tool(pay).ainvoke({"amount": 3})

        await run_graph(agent, graph_of(guarded), HI)

    assert after_kill_in_tool(turn, is_held).divergence.stored_call == "tool/pay"


KILLED_ON_A_THREAD = """
import asyncio, os, signal, sys
from langchain_core.tools import ToolException, tool
import tallystick
from tallystick.integrations.langgraph import run_graph
from tallystick.integrations.langgraph.adapter import tasks
from tests.integrations.langgraph.test_node_retries import HI, graph_of

tasks.THREAD_WAITS_S = 60  # A busy machine may need more than a second for the write.

@tool
def pay() -> str:
    "Pay."
    os.kill(os.getpid(), signal.SIGKILL)

def guarded(_state):
    if sys.argv[2] == "allows":
        pay.invoke({})

@tallystick.workflow(name="guarded")
async def turn(agent):
    await run_graph(agent, graph_of(guarded), HI)

async def main():
    async with tallystick.connect(sys.argv[1]) as client:
        try:
            await client.agent("ann").run(turn)
        except tallystick.Conflict:
            print((await anext(client.runs())).divergence.stored_call, flush=True)

asyncio.run(main())
"""


@pytest.mark.long
def test_so_it_is_for_a_tool_on_a_thread(tmp_path):
    assert run_program(KILLED_ON_A_THREAD, str(tmp_path), "allows") == (-signal.SIGKILL, "")
    code, output = run_program(KILLED_ON_A_THREAD, str(tmp_path), "refuses")
    assert (code, output.splitlines()[-1]) == (0, "tool/pay")


def test_a_verdict_on_an_earlier_reply_is_not_used():
    async def judge(_state):
        if errors:
            raise errors.pop()

    async def checked(_state):
        await graph_of(judge).ainvoke({"messages": [await model.ainvoke("hi")]})

    @tallystick.workflow(name="judged")
    async def judged(agent):
        with suppress(tallystick.Invalid):
            return bool(await run_graph(agent, graph_of(checked), HI, model_calls={"attempts": 5}))

    async def scenario(_cluster, client):
        async with client.worker(judged):
            run = await client.agent("ann").start(judged)
            return await run.result()

    errors, model = [ConnectionError()], FakeListChatModel(responses=["first", "second"])
    assert not simulate(scenario)


def test_a_node_keeps_an_error_whose_fallback_a_bad_deploy_has_not_reached():
    made, deploys = [], []

    @tallystick.step(attempts=1)
    async def card(*, effect_key):
        made.append("card")
        if len(made) == 1:
            raise ConnectionError

    @tallystick.step
    async def debit(*, effect_key):
        made.append("debit")

    async def pay(_state):
        try:
            await card()
        except ConnectionError:
            if deploys:
                raise KeyError from None
            await debit()
        interrupt("Is the customer content?")

    async def body(agent):
        await run_graph(agent, graph_of(pay), HI)

    async def scenario(cluster, client):
        async with client.worker(replayed):
            await has_status(run := await client.agent("ann").start(replayed), "waiting")
            await cluster.sleep(30)
            deploys.append("bad")
            (question,) = [each async for each in client.questions()]
            await client.answer(question, "yes")
            await has_status(run, "failed")
            deploys.clear()
            await run.retry()
            await run.result(timeout_s=600)

    PROGRAM["body"] = body
    simulate(scenario)
    assert made == ["card", "debit"]


@pytest.mark.parametrize("handler", ["node", "tool"])
def test_only_the_next_equal_call_of_a_failed_tool_gets_its_key(handler):
    keys = []

    @tool
    async def pay(amount: int) -> str:
        """Pay, and lose the first reply."""
        keys.append(tallystick.current_run().effect_key)
        if len(keys) == 1:
            raise ToolException
        return "paid"

    async def model(_state):
        call = {"name": "pay", "args": {"amount": 2 if len(keys) == 1 else 1}, "id": str(len(keys))}
        return {"messages": [AIMessage("", tool_calls=[call] * (len(keys) < 4))]}

    pay.handle_tool_error = handler == "tool"
    builder = StateGraph(MessagesState).add_node(model).add_node(ToolNode([pay], handle_tool_errors=True))
    graph = builder.add_edge(START, "model").add_conditional_edges("model", tools_condition).add_edge("tools", "model")

    async def body(agent):
        await run_graph(agent, graph.compile(), HI)

    execute(body)
    assert [keys.index(each) for each in keys] == [0, 1, 0, 3]
