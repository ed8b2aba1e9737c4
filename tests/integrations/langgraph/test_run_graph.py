"""`run_graph`: the scenario of all adapters, and what is special about graphs."""

from __future__ import annotations

import asyncio
import operator
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Annotated, TypedDict

import pytest
from langchain_core.language_models.chat_models import BaseChatModel
from langchain_core.messages import AIMessage, AIMessageChunk
from langchain_core.outputs import ChatGenerationChunk
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import entrypoint, task
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.runtime import get_runtime
from langgraph.types import Send, interrupt

import tallystick
from tallystick._model.digests import digest_of
from tallystick.integrations.langgraph import TallystickSaver, run_graph
from tests.integrations import durable_scenario as shared
from tests.integrations.deploys import is_held
from tests.integrations.durable_scenario import Message, simulate, world
from tests.integrations.langgraph.graphs import thread
from tests.integrations.loop_checks import execute, refused
from tests.integrations.tool_warnings import (
    KINDS_OF_BINDINGS,
    KINDS_OF_SHOPS,
    Shop,
    adding,
    check_hold_for_other_item,
    check_hold_for_shop,
)
from tests.simulated.workflows.harness import has_status, killed_afterwards, shown_output

pytestmark = pytest.mark.slow

deployed = SimpleNamespace(graph=None, options={})


def deploy(graph, **options):
    deployed.graph, deployed.options = graph, options


@tallystick.workflow
async def chat(agent, text):
    state = await run_graph(agent, deployed.graph, {"messages": [("user", text)]}, **deployed.options)
    return state["messages"][-1].content


@tallystick.workflow
async def job(agent):
    return (await run_graph(agent, deployed.graph, {"log": []}, **deployed.options))["log"]


@tallystick.step(attempts=1)
async def charge(amount, *, effect_key):
    world.begun[effect_key] += 1
    if amount < 0 and world.is_down:
        raise ConnectionError("the bank is down")
    world.bank[effect_key] = amount
    return len(world.bank)


def neutral(messages):
    roles = {"human": "user", "ai": "assistant", "tool": "tool"}
    return [Message(roles[m.type], m.text, len(getattr(m, "tool_calls", ()))) for m in messages if m.type in roles]


class Model(BaseChatModel):
    _llm_type = property(lambda _: "scripted")

    def bind_tools(self, *_args, **_options):
        return self

    def _generate(self, *_args, **_options):
        raise AssertionError("the model wasn't asked to stream")

    async def _astream(self, messages, *_args, **_options):
        async for part in self.parts(neutral(messages)):
            calls = [] if isinstance(part, str) else [{"id": part.id, "name": part.name, "args": part.arguments}]
            yield ChatGenerationChunk(message=AIMessageChunk("" if calls else part, tool_calls=calls))
        used = {"input_tokens": shared.INPUT_TOKENS, "output_tokens": shared.OUTPUT_TOKENS, "total_tokens": 0}
        yield ChatGenerationChunk(message=AIMessageChunk("", usage_metadata=used))

    def parts(self, messages):
        return shared.model(messages)


async def refund(amount: int) -> str:
    """Refund an amount."""
    return await shared.refund(amount) if interrupt(f"May I refund {amount}?") else "declined"


def own_agent(*tools, sends=True):
    async def model(state):
        return {"messages": [await Model().ainvoke([("system", world.prompt), *state["messages"]])]}

    async def one_task_each(state):
        return [Send("tools", [each]) for each in state["messages"][-1].tool_calls] or END

    builder = StateGraph(MessagesState).add_node(model).add_node(ToolNode(tools)).add_edge(START, "model")
    builder.add_conditional_edges("model", one_task_each if sends else tools_condition)
    return builder.add_edge("tools", "model").compile()


class State(TypedDict):
    log: Annotated[list, operator.add]


def sequence(*functions, **options):
    """Return a graph with a node for each function, which logs its result."""

    def node(function):
        async def logged(_state):
            return {"log": [await function()]}

        return logged

    nodes = [(f"n{at}", node(each)) for at, each in enumerate(functions)]
    return StateGraph(State).add_sequence(nodes).add_edge(START, "n0").compile(**options)


async def answer_next(client, run, answer):
    await asyncio.sleep(15)
    assert await run.status() == "waiting", await run.result(timeout_s=1)
    (question,) = [each async for each in client.questions(holds=True)]
    await client.answer(question.id, answer(question) if callable(answer) else answer)


def outcome(workflow, *args, answers=()):
    async def scenario(_cluster, client):
        async with client.worker(workflow):
            run = await client.agent("ann").start(workflow, *args)
            for each in answers:
                await answer_next(client, run, each)
            result, info = await run.result(), await run.info()
            output = await shown_output(run)
            return SimpleNamespace(result=result, usage=info.usage, warnings=info.warnings, output=output)

    return simulate(scenario)


def typed(word):
    return lambda _question: word == "yes"


class TestOwnGraph(shared.DurableScenario):
    turn = staticmethod(chat)

    @pytest.fixture(autouse=True)
    def _deployed(self):
        deploy(self.graph())

    def graph(self):
        return own_agent(shared.pay, refund)

    async def conversation(self, client, name):
        graph = deployed.graph.copy({"checkpointer": TallystickSaver(client)})
        return neutral((await graph.aget_state(thread(name))).values["messages"])


@pytest.mark.long
class TestCreateAgent(TestOwnGraph):
    def graph(self):
        agents = pytest.importorskip("langchain.agents")
        approvals = agents.middleware.HumanInTheLoopMiddleware({"refund": True})
        return agents.create_agent(Model(), [shared.pay, shared.refund], middleware=[approvals])

    def answer(self, *, approves):
        return {"decisions": [{"type": "approve" if approves else "reject"}]}


class TestDeepAgent(TestCreateAgent):
    def graph(self, model=Model):
        create = pytest.importorskip("deepagents").create_deep_agent
        return create(model(), [shared.pay, shared.refund], interrupt_on={"refund": True})


def test_a_subagent_asks_and_repeats_nothing():
    class Delegating(Model):
        async def parts(self, messages):
            if messages[0].text == "buy":
                async for part in shared.model(messages):
                    yield part
            elif len(messages) == 1:
                yield shared.ToolCall("1", "task", {"description": "buy", "subagent_type": "general-purpose"})
            else:
                yield messages[-1].text.upper()

    deploy(TestDeepAgent().graph(Delegating), price={"input_tokens": 1e6, "output_tokens": 0})
    ended = outcome(chat, "delegate", answers=[typed("no")])

    assert (ended.result, ended.usage["dollars"]) == ("DONE: BUY", 5 * shared.INPUT_TOKENS)
    assert (list(world.bank.values()), set(world.begun.values())) == ([9, 9], {1})


def test_a_tool_that_asks_suspends_and_keeps_its_key():
    keys = []

    async def refund(amount: int) -> str:
        """Refund an amount."""
        keys.append(tallystick.current_run().effect_key)
        return str(await tallystick.current_run().agent.ask("Refund?") and await charge(amount))

    deploy(own_agent(shared.pay, refund, sends=False))

    assert outcome(chat, "buy", answers=[True]).result == "done: buy"
    assert keys == [keys[0]] * 2
    assert (list(world.bank.values()), set(world.begun.values())) == ([9, 9, 5], {1})


def test_a_question_lets_the_tasks_beside_it_finish():
    async def asks(_state):
        return {"log": [await tallystick.current_run().agent.ask("May I?")]}

    async def works(_state):
        world.begun["work"] += 1
        await asyncio.sleep(8)

    async def handler(_state):
        world.begun["handler"] += 1

    builder = StateGraph(State).add_node(asks, error_handler=handler).add_node(works)
    deploy(builder.add_edge(START, "asks").add_edge(START, "works").compile())

    assert outcome(job, answers=[True]).result == [True]
    assert world.begun == {"work": 1}


async def fails_once():
    world.begun["flaky"] += 1
    tallystick.emit(world.begun["flaky"])
    if world.begun["flaky"] == 1:
        raise ConnectionError("overloaded")


@pytest.mark.filterwarnings("ignore:`durability` has no effect")
@pytest.mark.long(keep=2)
@pytest.mark.parametrize("place", ["graph", "subgraph", "subgraph without checkpoints", "entrypoint"])
def test_equal_payments_in_two_tasks_both_happen_once(place):
    calls = [lambda: charge(9), fails_once, lambda: charge(9)]
    inner = sequence(*calls, checkpointer=False if "without" in place else None)

    async def nested():
        return await inner.ainvoke({"log": []}, durability="async" if "without" in place else None)

    @task
    async def one(at):
        return await calls[at]()

    @entrypoint()
    async def functional(_input):
        return {"log": [await one(at) for at in range(3)]}

    deploy({"graph": inner, "entrypoint": functional}.get(place, sequence(nested)), model_calls={"attempts": 5})
    ended = outcome(job)

    assert "[1, None, 2]" in str(ended.result)
    assert ([world.begun[key] for key in world.bank], ended.output) == ([1, 1], [2])


@pytest.mark.parametrize("is_nested", [False, True])
def test_an_answer_never_counts_for_the_next_interrupt(is_nested):
    async def twice():
        first = interrupt("Pay?")
        await fails_once()
        return [first, interrupt("Pay?")]

    inner = sequence(twice)
    deploy(sequence(lambda: inner.ainvoke({"log": []})) if is_nested else inner, model_calls={"attempts": 2})

    assert "[True, False]" in str(outcome(job, answers=[typed("yes"), typed("no")]).result)


def test_a_step_can_interrupt_its_node_once():
    @tallystick.step
    async def approved():
        return interrupt("Pay?")

    async def twice():
        return [await approved(), await approved()]

    deploy(sequence(approved))
    assert outcome(job, answers=[False]).result == [False]
    deploy(sequence(twice))
    with pytest.raises(tallystick.Invalid, match="interrupts again"):
        outcome(job, answers=[True])


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("options", "attempts"), [({}, 1), ({"attempts": 3}, 3)])
def test_the_attempts_and_the_time_limit_of_a_tool(options, attempts):
    deploy(own_agent(shared.pay), tool_calls={"timeout_s": 5, **options})

    with pytest.raises(TimeoutError, match="tool/pay took longer than 5 s"):
        outcome(chat, "wait")
    assert [world.begun[key] for key in world.bank] == [1, attempts]


def test_the_retry_of_a_tool_keeps_its_key_and_a_second_call_gets_another():
    @tool
    async def pay() -> None:
        """Pay."""
        await shared.pay(1)
        await fails_once()

    async def twice():
        return [await pay.with_retry().ainvoke({}) for _ in range(2)]

    deploy(sequence(twice))
    outcome(job)

    assert [world.begun[key] for key in world.bank] == [2, 1]


def test_a_retried_run_makes_the_failed_step_again():
    async def scenario(_cluster, client):
        async with client.worker(job):
            run = await client.agent("ann").start(job)
            await has_status(run, "failed")
            world.is_down = False
            await run.retry()
            assert await run.result() == [1, 2]

    deploy(sequence(lambda: charge(9), lambda: charge(-9)))
    simulate(scenario)
    assert list(world.begun.values()) == [1, 2]


@tallystick.workflow
async def two_turns(agent):
    outputs = [await run_graph(agent, deployed.graph, {"log": [text]}, thread(agent.name)) for text in "ab"]
    await agent.sleep(60)
    return outputs


def test_a_replay_gets_the_output_of_each_turn_under_pinned_names():
    @tool
    async def pay() -> int:
        """Pay."""
        return await tallystick.step(name="pinned")(shared.pay)(1)

    async def scenario(cluster, client):
        run = await client.agent("ann").start(two_turns)
        async with killed_afterwards(cluster, two_turns):
            await has_status(run, "waiting")
        names = [each.name async for each in client.agent("ann").steps.list()]
        async with client.worker(two_turns):
            assert await run.result() == [{"log": ["a", "booked 1"]}, {"log": ["a", "booked 1", "b", "booked 1"]}]
        return names

    def name(label, inside, identity):
        return f"{run}:{label}:{digest_of([label, inside, identity])}:1"

    deploy(sequence(lambda: pay.ainvoke({})))
    names, loop = simulate(scenario), ["LangGraph", "", 1]
    (run,) = {each.partition(":graph.")[0] for each in names if ":graph." in each}
    node = name("task/n0", digest_of([run, "", loop]), ["n0", 1, ["__pregel_pull", "n0"]])
    assert name("pinned", name("tool/pay", node, "{}"), {"amount": 1}) in names
    assert {name(label, "", {"loop": loop, "place": 0}) for label in ("graph.begin", "graph.run")} < set(names)


@pytest.mark.parametrize("options", [{"checkpointer": InMemorySaver()}, {"interrupt_before": ["n0"]}])
def test_a_graph_that_would_not_be_durable_is_refused(options):
    deploy(sequence(fails_once, **options))

    with pytest.raises(tallystick.Invalid, match="run_graph"):
        outcome(job)
    assert not world.begun


@tallystick.workflow
async def without_adapter(agent):
    await deployed.graph.ainvoke({"log": []}, thread(agent.name) if deployed.graph.checkpointer else None)


@pytest.mark.parametrize("has_checkpointer", [False, True])
def test_a_payment_in_a_graph_with_checkpoints_is_refused_without_the_adapter(has_checkpointer):
    deploy(sequence(lambda: charge(9), checkpointer=InMemorySaver() if has_checkpointer else None))
    with pytest.raises(tallystick.Invalid, match="AMBIGUOUS_CALL") if has_checkpointer else nullcontext():
        outcome(without_adapter)


def test_a_subgraph_in_a_step_is_refused():
    @tallystick.step
    async def nested():
        await sequence(fails_once).ainvoke({"log": []})

    deploy(sequence(nested))
    with pytest.raises(tallystick.Invalid, match="Remove @step"):
        outcome(job)
    assert not world.begun


async def test_blocking_nodes_and_subgraphs_with_a_saver_of_ones_own(endpoints, namespace, saver):
    keys = []

    @tallystick.step
    def book(*, effect_key):
        keys.append(effect_key)

    def node(_state):
        book()
        return {"log": [interrupt("Go on?")]}

    inner = StateGraph(State).add_node(node).add_edge(START, "node").compile()
    builder = StateGraph(State).add_node(node).add_node("outer", lambda state: inner.invoke(state))
    deploy(builder.add_edge(START, "node").add_edge(START, "outer").compile(checkpointer=saver))
    async with tallystick.connect(endpoints, namespace=namespace) as client, client.worker(job):
        run = await client.agent("ann").start(job)
        await has_status(run, "waiting")
        for at, question in enumerate([each async for each in client.questions()]):
            await client.answer(question.id, at)
        assert sorted(await run.result(timeout_s=60)) == [0, 1]
    assert len(keys) == len(set(keys)) == 2


def test_a_model_with_the_tag_nostream_is_counted_but_not_shown():
    async def hidden():
        await Model().ainvoke("hello", {"tags": ["nostream"]}, stream=True)

    deploy(sequence(hidden))
    ended = outcome(job)

    assert (ended.output, ended.usage["input_tokens"]) == ([], shared.INPUT_TOKENS)


def test_each_key_has_its_own_thread():
    @tallystick.workflow
    async def keyed(agent):
        return [(await run_graph(agent, deployed.graph, {"log": [key]}, key=key))["log"] for key in "ab"]

    deploy(sequence(lambda: charge(9)))
    assert outcome(keyed).result == [["a", 1], ["b", 2]]


def test_retention_keeps_the_turns_of_a_run_until_it_has_ended():
    async def scenario(_cluster, client):
        async def removed():
            return sum([each.mutations async for each in client.retention.run(prefix="langgraph/ann/graph")])

        await client.retention.set(tallystick.RetentionPolicy(max_mutations=1))
        async with client.worker(two_turns):
            await client.agent("ann").run(two_turns)
            await has_status(run := await client.agent("ann").start(two_turns), "waiting")
            assert await removed() > 0  # These are the turns of the first run.
            assert [each["log"][-2] for each in await run.result()] == ["a", "b"]
        assert await removed() > 0

    deploy(sequence(lambda: charge(9)))
    simulate(scenario)


def test_a_run_is_held_before_its_graph_continues_without_a_change_to_the_context():
    async def add():
        get_runtime().context._cart.append("book")

    async def ask():
        return interrupt("Buy?")

    @tallystick.workflow
    async def shop(agent):
        await run_graph(agent, sequence(add, ask), {"log": []}, context=SimpleNamespace(_cart=[]))

    async def scenario(_cluster, client):
        async with client.worker(shop):
            await answer_next(client, run := await client.agent("ann").start(shop), answer=True)
            assert (await is_held(run)).divergence.code == "lost_change"
            await run.resolve("repeat")
            await run.result(timeout_s=60)

    simulate(scenario)


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("kind", KINDS_OF_SHOPS)
def test_a_run_is_held_if_a_tool_has_changed_its_own_data(kind):
    async def take_order(_state):
        await tallystick.current_run().agent.sleep(60)
        world.bank["order"] = 1

    def graph():
        tools = ToolNode([tool("add", description="Add an item.")(adding(kind, shared_shop))])
        return StateGraph(MessagesState).add_sequence([("t", tools), take_order]).add_edge(START, "t").compile()

    @tallystick.workflow
    async def shop(agent):
        reply = AIMessage("", tool_calls=[{"name": "add", "args": {}, "id": "1"}])
        await run_graph(agent, graph(), {"messages": [reply]})

    shared_shop = Shop()
    simulate(lambda _cluster, client: check_hold_for_shop(client, shop, kind))


async def call_refund(agent, refund):
    tools = ToolNode([tool("refund", description="Refund.")(refund)])
    graph = StateGraph(MessagesState).add_node("t", tools).add_edge(START, "t").compile()
    reply = AIMessage("", tool_calls=[{"name": "refund", "args": {}, "id": "1"}])
    await run_graph(agent, graph, {"messages": [reply]})


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("kind", KINDS_OF_BINDINGS)
def test_a_stored_turn_is_held_if_its_tool_is_bound_to_another_item(kind):
    check_hold_for_other_item(kind, call_refund)


@pytest.mark.parametrize("name", ["items", "cache"])
def test_a_node_that_changes_the_context_is_refused(name):
    async def add(_state, runtime):
        getattr(runtime.context, name).append("book")

    graph = StateGraph(MessagesState).add_sequence([add]).add_edge(START, "add").compile()
    with refused("CHANGED_DEPENDENCIES") if name == "items" else nullcontext():
        execute(lambda agent: run_graph(agent, graph, {}, context=SimpleNamespace(**{name: []})))


def test_a_replay_is_held_if_its_output_was_removed():
    async def scenario(_cluster, client):
        async with client.worker(two_turns):
            run = await client.agent("ann").start(two_turns)
            await has_status(run, "waiting")
            await TallystickSaver(client).adelete_thread("ann")
            divergence = (await is_held(run)).divergence
            assert (divergence.code, "NotFound" in divergence.message) == ("new_error", True)

    deploy(sequence(lambda: charge(9)))
    simulate(scenario)


def test_the_turn_after_a_failure_has_the_results_of_finished_tools():
    async def scenario(_cluster, client):
        async with client.worker(chat):
            await has_status(await client.agent("ann").start(chat, "wait"), "failed")
            await (await client.agent("ann").start(chat, "hello")).result()
        return await TestOwnGraph().conversation(client, "ann")

    deploy(own_agent(shared.pay), tool_calls={"timeout_s": 5})
    assert [each.text.startswith("booked") for each in simulate(scenario) if each.role == "tool"] == [True, False]


@pytest.mark.parametrize("writes", [False, True])
def test_a_node_may_not_write_to_another_agent_although_the_saver_does(writes):
    async def tell_bob():
        if writes:
            await tallystick.current_run().agent.client.agent("bob").update({"told": True})

    deploy(sequence(tell_bob))
    with refused("NOT_RECORDED") if writes else nullcontext():
        outcome(job)


@pytest.mark.parametrize("key", [None, "first try"])
def test_a_failed_turn_warns_of_its_tools_if_its_key_hides_them_from_other_turns(key):
    async def scenario(_cluster, client):
        with pytest.raises(ConnectionError):
            await client.agent("ann").run(chat, "fail")
        info = await client.agent("ann").get_run((await anext(client.runs())).id).info()
        assert ["after it had asked for pay" in each for each in info.warnings] == [True] * bool(key)

    deploy(own_agent(shared.pay), key=key, model_calls={"attempts": 1})
    simulate(scenario)
