"""The option `limit` for the calls of a graph."""

from __future__ import annotations

import asyncio
import threading
import time
from contextlib import suppress
from importlib.metadata import version

import pytest
from langchain_core.language_models import BaseChatModel, FakeListChatModel
from langchain_core.output_parsers import StrOutputParser
from langchain_core.runnables import RunnableLambda
from langchain_core.tools import tool
from langgraph.graph import START, MessagesState, StateGraph

import tallystick
from tallystick.integrations.langgraph import run_graph
from tests.integrations.durable_scenario import simulate
from tests.integrations.langgraph.test_run_graph import Model, own_agent, sequence
from tests.integrations.loop_checks import PROGRAM, replayed
from tests.integrations.subagent_limits import SubagentLimits
from tests.simulated.workflows.harness import has_status, killed_afterwards, simulated
from tests.wait import WITHIN_S, until

pytestmark = pytest.mark.slow

ONE = tallystick.Limit("one", concurrency=1)
MODEL = FakeListChatModel(responses=["hello"])


@tool
async def look_up() -> str:
    """Return a greeting."""
    return "hello"


async def awaits(_state):
    return {"messages": await asyncio.gather(MODEL.ainvoke("one"), MODEL.ainvoke("two"))}


async def uses_tool(_state):
    return {"messages": [await look_up.ainvoke({}) for _ in range(2)]}


@tallystick.step(limit=ONE)
async def ask_sdk():
    return "hello"


async def uses_sdk(_state):
    return {"messages": [await ask_sdk(), await MODEL.ainvoke("one")]}


def on_thread(_state):
    return {"messages": [MODEL.invoke("one"), MODEL.invoke("two")]}


async def blocks_loop(state):
    return on_thread(state)


@tallystick.workflow
async def limited_turn(agent, node):
    graph = StateGraph(MessagesState).add_node(node, globals()[node]).add_edge(START, node).compile()
    state = await run_graph(agent, graph, {"messages": []}, model_calls={"limit": ONE}, tool_calls={"limit": ONE})
    return [each.text for each in state["messages"]]


async def test_the_calls_of_a_graph_wait_for_permits(endpoints, namespace):
    async def all_wait():
        return [each.is_held async for each in client.permits()] == [True] + [False] * len(nodes)

    async def hold(agent):
        async with agent.limit(ONE):
            is_held.set()
            await until(all_wait)

    is_held, nodes = asyncio.Event(), ("awaits", "uses_tool", "uses_sdk", "on_thread")
    async with tallystick.connect(endpoints, namespace=namespace, timeout_s=60) as client, client.worker(limited_turn):
        holder = asyncio.create_task(client.agent("holder").run(hold))
        await is_held.wait()
        runs = [await client.agent(node).start(limited_turn, node) for node in nodes]
        await holder
        assert [await run.result(timeout_s=WITHIN_S) for run in runs] == [["hello", "hello"]] * len(nodes)
        with pytest.raises(tallystick.Invalid, match="couldn't wait for its limit"):
            await client.agent("blocking").run(limited_turn, "blocks_loop")


CHAIN = RunnableLambda(str) | MODEL | StrOutputParser()


async def calls_in_stream(_state):
    async for _ in MODEL.astream("one"):
        await MODEL.ainvoke("two")


async def calls_chain_in_stream_of_chain(_state):
    async for _ in CHAIN.astream("one"):
        await CHAIN.ainvoke("two")


async def calls_step_in_stream(_state):
    async for _ in MODEL.astream("one"):
        await ask_sdk()


def calls_in_blocking_stream(_state):
    for _ in MODEL.stream("one"):
        MODEL.invoke("two")


@pytest.mark.long
async def test_a_call_that_its_own_open_stream_keeps_out_is_refused(endpoints, namespace):
    async with tallystick.connect(endpoints, namespace=namespace, timeout_s=60) as client, client.worker(limited_turn):
        for node in calls_in_stream, calls_chain_in_stream_of_chain, calls_step_in_stream, calls_in_blocking_stream:
            run = await client.agent(node.__name__).start(limited_turn, node.__name__)
            with pytest.raises(tallystick.Conflict, match="stream to its end"):
                await run.result(timeout_s=WITHIN_S)


TWO = tallystick.Limit("two", concurrency=2)


@tallystick.workflow
async def moderated_chat(agent):
    async def node(_state):
        async for _ in MODEL.astream("one"):
            await asyncio.sleep(1)
            await MODEL.ainvoke("two")

    graph = StateGraph(MessagesState).add_node(node).add_edge(START, "node").compile()
    await run_graph(agent, graph, {"messages": []}, model_calls={"limit": TWO})


@simulated()
async def test_one_of_two_runs_fails_if_their_streams_hold_all_permits(cluster, client):
    await client.agent("alone").run(moderated_chat)
    chats = [client.agent(name).run(moderated_chat) for name in "ab"]
    outcomes = await asyncio.wait_for(asyncio.gather(*chats, return_exceptions=True), 60)
    assert [each.reason for each in outcomes if each] == [tallystick.Reason.RUN_CIRCLE]


SLOW_MODEL = FakeListChatModel(responses=["hello"], sleep=2)


async def leaves_stream(_state):
    async for _ in MODEL.astream("one"):
        break
    return {"messages": [await MODEL.ainvoke("two")]}


async def reads_two_streams_in_tasks(_state):
    async def read():
        return "".join([each async for each in (SLOW_MODEL | StrOutputParser()).astream("one")])

    return {"messages": await asyncio.gather(read(), read())}


@pytest.mark.parametrize(("node", "replies"), [("leaves_stream", 1), ("reads_two_streams_in_tasks", 2)])
@simulated()
async def test_a_call_waits_for_a_stream_that_can_end(cluster, client, node, replies):
    assert await client.agent("a").run(limited_turn, node) == ["hello"] * replies


def batches_on_own_loop(_state):
    return {"messages": asyncio.run(BaseChatModel.abatch(MODEL, ["one", "two", "three"]))}


class Patient(FakeListChatModel):
    """Holds its permit until the other calls of a batch have waited longer than a left stream would take to close."""

    def _stream(self, *args, **kwargs):
        time.sleep(3.5)
        return super()._stream(*args, **kwargs)

    batch = BaseChatModel.batch  # The fake's own makes one call after the other.


def batches_chain(_state):
    return {"messages": (RunnableLambda(str) | Patient(responses=["hello"])).batch(["one"] * 3)}


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("node", ["batches_on_own_loop", "batches_chain"])
async def test_the_calls_of_a_batch_on_a_thread_take_turns(endpoints, namespace, node):
    async with tallystick.connect(endpoints, namespace=namespace, timeout_s=60) as client, client.worker(limited_turn):
        run = await client.agent("a").start(limited_turn, node)
        assert await run.result(timeout_s=WITHIN_S) == ["hello"] * 3


@tallystick.step(limit=ONE)
async def occupy(seconds):
    await asyncio.sleep(seconds)


@tool
async def waits_inside(seconds: int) -> str:
    """Call a limited step."""
    await occupy(seconds)
    return "done"


@tallystick.workflow
async def timed_turn(agent, seconds):
    async def node(_state):
        return {"messages": [await waits_inside.ainvoke({"seconds": seconds})]}

    graph = StateGraph(MessagesState).add_node(node).add_edge(START, "node").compile()
    await asyncio.gather(occupy(60), run_graph(agent, graph, {"messages": []}, tool_calls={"timeout_s": 10}))


@simulated()
async def test_the_timeout_of_a_tool_counts_everything_but_a_wait_for_a_permit(cluster, client):
    await client.agent("quick").run(timed_turn, 5)
    with pytest.raises(TimeoutError, match="took longer than 10 s"):
        await client.agent("slow").run(timed_turn, 15)


async def generates(state):
    await MODEL.agenerate([state["messages"]] * 2)


@simulated()
async def test_several_prompts_in_one_call_are_refused(cluster, client):
    with pytest.raises(tallystick.Invalid, match="several prompts"):
        await client.agent("a").run(limited_turn, "generates")


@tallystick.workflow
async def paced_turn(agent):
    graph = StateGraph(MessagesState).add_node(uses_tool).add_edge(START, "uses_tool").compile()
    await run_graph(agent, graph, {"messages": []}, tool_calls={"limit": tallystick.Limit("paced", rate=1, per_s=20)})


@simulated()
async def test_a_stopping_worker_waits_only_for_a_task_that_has_made_a_call(cluster, client):
    for name, status in ("begun", "done"), ("not-begun", "waiting"):
        async with client.worker(paced_turn, grace_s=60):
            run = await client.agent(name).start(paced_turn)
            await cluster.sleep(5)
        assert await run.status() == status
    async with client.worker(paced_turn):
        await run.result(timeout_s=40)


@pytest.mark.parametrize("node", ["awaits", "on_thread"])
async def test_a_model_without_token_counts_is_refused_under_a_budget(tmp_path, node):
    async with tallystick.connect(tmp_path / "store", timeout_s=60) as client:
        with pytest.raises(tallystick.Invalid, match="'FakeListChatModel' has reported no tokens"):
            await client.agent("a").run(limited_turn.with_options(budget={"output_tokens": 100}), node)


@tool
async def confirms(order: int) -> str:
    """Ask a person, and then count the permits that are held."""
    run = tallystick.current_run()
    await run.agent.ask(order)
    return str(sum([each.is_held async for each in run.client.permits()]))


@tool
async def locks(order: int) -> str:
    """Wait under a mutex."""
    agent = tallystick.current_run().agent
    async with agent.limit(ONE, key="account"):
        return await agent.receive()


@tallystick.workflow
async def asks_in_child(_agent):
    return await ask_sdk()


@tool
async def delegates(order: int) -> str:
    """Wait for one child more than the number of the order. Each child needs the tool's own limit."""
    client = tallystick.current_run().client
    children = [await client.agent(f"child/{order}/{n}").start(asks_in_child) for n in range(order + 1)]
    return " ".join(await asyncio.gather(*(each.result() for each in children)))


thread_began, thread_may_end = threading.Event(), threading.Event()


@tool
def blocks(order: int) -> str:
    """Work on a thread."""
    thread_began.set()
    return str(thread_may_end.wait(WITHIN_S))


@tallystick.workflow
async def tools_turn(agent, name, count):
    async def node(_state):
        return {"messages": await asyncio.gather(*(globals()[name].ainvoke({"order": n}) for n in range(count)))}

    graph = StateGraph(MessagesState).add_node(node).add_edge(START, "node").compile()
    try:
        state = await run_graph(agent, graph, {"messages": []}, tool_calls={"limit": ONE})
    except asyncio.CancelledError:
        await agent.client.agent("other").get_state()  # A release would be sent before this is answered.
        held = [each.is_held async for each in agent.client.permits()]
        thread_may_end.set()
        return [*held, await ask_sdk()]
    return [each.text for each in state["messages"]]


@simulated()
async def test_a_tool_has_no_permit_while_it_waits_for_a_person(cluster, client):
    async with client.worker(tools_turn):
        run = await client.agent("a").start(tools_turn, "confirms", 2)
        await cluster.sleep(10)
        assert await run.status() == "waiting"
        for question in [each async for each in client.questions()]:
            await client.answer(question.id, value=True)
        assert await run.result(timeout_s=60) == ["1", "1"]


@simulated()
async def test_a_block_in_a_tool_keeps_its_permit_during_a_wait(cluster, client):
    async with client.worker(tools_turn):
        run = await client.agent("a").start(tools_turn, "locks", 1)
        await cluster.sleep(10)
        assert "account" in [each.key async for each in client.permits() if each.is_held]
        await client.agent("a").send("go")
        assert await run.result() == ["go"]


async def test_a_cancelled_tool_keeps_its_permit_until_its_thread_ends(endpoints, namespace):
    async with tallystick.connect(endpoints, namespace=namespace, timeout_s=60) as client, client.worker(tools_turn):
        run = await client.agent("a").start(tools_turn, "blocks", 1)
        assert await asyncio.to_thread(thread_began.wait, WITHIN_S)
        await run.cancel()
        assert await run.result(timeout_s=WITHIN_S) == [True, "hello"]


@tallystick.workflow
async def turn_with_fallback(agent):
    seen, has_ended = [], threading.Event()

    def node(_state):
        try:
            MODEL.invoke("one")
        except BaseException as error:
            seen.append(type(error).__name__)
            raise
        finally:
            has_ended.set()

    graph = StateGraph(MessagesState).add_node(node).add_edge(START, "node").compile()
    with suppress(asyncio.CancelledError):
        await run_graph(agent, graph, {"messages": []}, model_calls={"limit": ONE})
    assert await asyncio.to_thread(has_ended.wait, WITHIN_S)
    return seen


@tallystick.workflow
async def holds_permit(agent):
    async with agent.limit(ONE):
        await agent.receive()


async def test_a_thread_that_waits_for_a_permit_gets_the_cancel(endpoints, namespace):
    async def has_permits(count):
        return len([each async for each in client.permits()]) == count

    async with (
        tallystick.connect(endpoints, namespace=namespace, timeout_s=60) as client,
        client.worker(turn_with_fallback, holds_permit),
    ):
        await client.agent("holder").start(holds_permit)
        await until(lambda: has_permits(1))
        run = await client.agent("a").start(turn_with_fallback)
        await until(lambda: has_permits(2))
        await run.cancel()
        assert await run.result(timeout_s=WITHIN_S) == ["Cancelled"]


@simulated()
async def test_the_child_of_a_waiting_tool_gets_its_permit(cluster, client):
    async with client.worker(tools_turn, asks_in_child):
        run = await client.agent("a").start(tools_turn, "delegates", 1)
        assert await run.result(timeout_s=60) == ["hello"]


@simulated()
async def test_a_deadlock_of_a_tool_that_gathers_its_children_is_reported(cluster, client):
    async with client.worker(tools_turn, asks_in_child):
        run = await client.agent("a").start(tools_turn, "delegates", 3)
        with pytest.raises(tallystick.Conflict, match="would wait forever"):
            await run.result(timeout_s=60)


@tallystick.workflow
async def asks_later(_agent):
    await asyncio.sleep(10)
    return await ask_sdk()


@tool
async def runs_inline(order: int) -> str:
    """Execute a child that needs the tool's own limit."""
    return await tallystick.current_run().client.agent("child").run(asks_later)


@tool
async def nests(order: int) -> str:
    """Enter a block that needs the tool's own limit."""
    async with tallystick.current_run().agent.limit(ONE):
        return await ask_sdk()


@pytest.mark.parametrize(("name", "is_elsewhere"), [("nests", False), ("runs_inline", False), ("runs_inline", True)])
@simulated()
async def test_a_deadlock_under_the_permit_of_a_tool_is_reported(cluster, client, name, is_elsewhere):
    async with client.worker(tools_turn, asks_later):
        if is_elsewhere:  # As after a crash, the child's worker knows nothing of the tool.
            await has_status(await client.agent("child").start(asks_later), "running")
        run = await client.agent("a").start(tools_turn, name, 1)
        with pytest.raises(tallystick.Conflict, match="would wait forever"):
            await run.result(timeout_s=60)


class TestSubagents(SubagentLimits):
    is_langgraph_1_2 = version("langgraph").startswith("1.2.")

    async def call_tool(self, text, pay, **options):
        graph, given = own_agent(pay), {"messages": [("user", text)]}
        await (run_graph(tallystick.current_run().agent, graph, given, **options) if options else graph.ainvoke(given))


@tool
async def compacts() -> None:
    """Do what a workflow may not do."""
    await tallystick.current_run().agent.compact(before=1)


async def hides_refusal(_state):
    with suppress(Exception):
        await compacts.ainvoke({})


async def hides_deadlock(_state):
    with suppress(Exception):
        await nests.ainvoke({"order": 1})


@simulated()
async def test_a_graph_cannot_hide_a_refusal_in_a_tool(cluster, client, caplog):
    await client.agent("a").run(limited_turn, "hides_refusal")
    assert "tool/compacts was refused, but its task continues" in caplog.text
    with pytest.raises(tallystick.Conflict, match="would wait forever"):
        await client.agent("b").run(limited_turn, "hides_deadlock")


def test_limited_calls_do_not_outrun_the_store():
    """Otherwise, a kill would repeat all the calls whose results were waiting to be stored."""
    calls, has_made_many = [], asyncio.Event()

    class Quick(Model):
        async def parts(self, _messages):
            calls.append("model")
            if len(calls) == 30:
                has_made_many.set()
            yield "hi"

    async def ask():
        await Quick().ainvoke("hi")

    async def body(agent):
        limited = {"limit": tallystick.Limit("provider", concurrency=2)}
        turns = [run_graph(agent, sequence(ask), {"log": []}, key=at, model_calls=limited) for at in range(60)]
        await asyncio.gather(*turns)

    async def scenario(cluster, client):
        async with killed_afterwards(cluster, replayed):
            run = await client.agent("ann").start(replayed)
            await has_made_many.wait()
        async with client.worker(replayed):
            await run.result()

    PROGRAM["body"] = body
    simulate(scenario)
    assert 60 <= len(calls) <= 66
