"""`run_graph` keeps to a person's decision and pays once, whatever a deploy changes during a turn."""

import asyncio
from itertools import pairwise
from types import SimpleNamespace

import pytest
from langchain_core.messages import ToolMessage
from langchain_core.tools import tool
from langgraph.func import task
from langgraph.graph import END, START, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import Command, Send, interrupt

import tallystick
from tallystick.integrations.langgraph import aonce, run_graph
from tests.integrations.deploys import is_held
from tests.integrations.durable_scenario import simulate, world
from tests.integrations.langgraph.graphs import thread
from tests.integrations.langgraph.test_run_graph import (
    Model,
    State,
    answer_next,
    charge,
    deploy,
    job,
    outcome,
    sequence,
)
from tests.simulated.workflows.harness import has_status

pytestmark = pytest.mark.slow


async def pay(_state=None):
    """Pay with the key of the caller."""
    world.bank[tallystick.current_run().effect_key] = 9


async def review(_state):
    return {"log": [interrupt("Go on?")]}


async def idle(_state=None):
    pass


def path(*names, is_cycle=False, **nodes):
    builder, nodes = StateGraph(State), {"pay": pay, "review": review, **nodes}
    for start, end in pairwise([START, *names]):
        builder.add_node(end, nodes.get(end, idle)).add_edge(start, end)
    if is_cycle:
        builder.add_conditional_edges(names[-1], finish, [names[0], END])
    return builder.compile()


async def finish(_state):
    return END


def undeclared(*names, sends=False):
    """Return a path whose nodes name their successors only when they run."""

    def node(name, after):
        async def run(state):
            update = await {"pay": pay, "review": review}.get(name, idle)(state)
            return Command(update=update, goto=Send(after, state) if sends and after != END else after)

        return run

    builder = StateGraph(State).add_edge(START, names[0])
    for name, after in pairwise([*names, END]):
        builder.add_node(name, node(name, after))
    return builder.compile()


def parallel(after, name="pay"):
    """Return a graph that pays after one or both of its parallel nodes."""
    builder = StateGraph(State).add_node(idle).add_node(review).add_node(name, pay)
    return builder.add_edge(START, "idle").add_edge(START, "review").add_edge(after, name).compile()


def invoking(graph):
    async def node(state):
        return await graph.ainvoke(state)

    return path("node", node=node)


def approval(*names):
    configs = [{"action_name": name, "allowed_decisions": ["approve", "edit", "reject"]} for name in names]
    return {"action_requests": [{"name": name, "args": {}} for name in names], "review_configs": configs}


def refused(old, new, error, *, answer=True):
    """Check that a waiting run fails under the new graph, and ends under the old one. Return its `RunCheck`."""

    async def scenario(_cluster, client):
        deploy(old)
        async with client.worker(job):
            await has_status(run := await client.agent("ann").start(job), "waiting")
            assert (await client.check_runs(job))[0].is_unchanged
            deploy(new)
            (check,), paid = await client.check_runs(job), dict(world.bank)
            await answer_next(client, run, answer)
            with pytest.raises(tallystick.Invalid, match=error):
                await run.result(timeout_s=60)
            assert world.bank == paid
            deploy(old)
            await run.retry()
            await run.result(timeout_s=60)
            return check

    return simulate(scenario)


def held(old, new, code, *, answer=False, repeats=False):
    """Check that a waiting run is held under the new graph, and ends under the old one or after `repeat`."""

    async def scenario(_cluster, client):
        deploy(old)
        async with client.worker(job):
            await has_status(run := await client.agent("ann").start(job), "waiting")
            deploy(new)
            paid = dict(world.bank)
            await answer_next(client, run, answer)
            assert ((await is_held(run)).divergence.code, world.bank) == (code, paid)
            if repeats:
                await run.resolve("repeat")
                await answer_next(client, run, answer=True)
            else:
                deploy(old)
                await run.retry()
            await run.result(timeout_s=60)

    simulate(scenario)


def in_tool_call(function):
    @tool
    async def order():
        """Take an order."""
        return await function()

    return order.ainvoke({})


@pytest.mark.long(keep=3)
@pytest.mark.parametrize("around", [lambda function: function(), in_tool_call])
@pytest.mark.parametrize(
    ("effect", "code"),
    [
        (pay, "missing_call"),
        (idle, "missing_call"),
        (lambda: charge(9), "new_call"),
        (lambda: tool(pay).ainvoke({}), "new_call"),
        (lambda: task(pay)(), "new_call"),
        (lambda: aonce("pay", lambda: world.bank.update(once=9)), "new_call"),
        (lambda: path("pay").ainvoke({"log": []}), "new_call"),
    ],
)
def test_a_no_stops_a_task_that_has_lost_its_interrupt(effect, code, around):
    def graph(ask):
        async def node():
            await charge(1)
            return ask("Pay?") and await effect()

        return sequence(lambda: around(node))

    held(graph(interrupt), graph(bool), code)
    assert [*world.bank.values()] == [1]


async def confirm():
    return await tallystick.current_run().agent.ask("Pay?")


def ordering(action):
    async def order():
        await action()

    return sequence(lambda: in_tool_call(order))


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("graph", [ordering, sequence])
@pytest.mark.parametrize(
    ("new", "code"),
    [
        (pay, "missing_call"),
        (idle, "missing_call"),
        (lambda: tallystick.current_run().agent.ask("Send a mail?"), "changed_arguments"),
    ],
)
def test_a_no_stops_a_tool_or_task_that_has_lost_its_own_question(graph, new, code):
    held(graph(confirm), graph(new), code)
    assert not world.bank


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("is_cycle", [False, True])
@pytest.mark.parametrize("at", [0, 1, 2])
def test_a_turn_is_held_before_it_skips_a_node_that_was_added_directly_before_its_place(at, is_cycle):
    names = ["review", "pay"]

    async def scenario(_cluster, client):
        deploy(path(*names, is_cycle=is_cycle))
        async with client.worker(job):
            await has_status(run := await client.agent("ann").start(job), "waiting")
            deploy(path(*names[:at], "guard", *names[at:], is_cycle=is_cycle))
            await answer_next(client, run, answer=True)
            if at == 0:
                assert ((await is_held(run)).divergence.code, world.bank) == ("changed_graph", {})
                await run.resolve("repeat")
            await run.result(timeout_s=60)

    simulate(scenario)
    assert len(world.bank) == 1


def test_a_node_may_be_added_to_a_cycle():
    deploy(path("pay", "review", is_cycle=True))
    outcome(job, answers=[lambda _: deploy(path("pay", "review", "added", is_cycle=True)) or True])
    assert len(world.bank) == 1


def test_a_task_that_skips_its_interrupt_is_held_after_a_yes_too():
    held(path("review", "pay"), path("review", "pay", review=idle), "missing_call", answer=True)
    assert len(world.bank) == 1


def test_an_answer_that_a_finished_step_has_got_is_not_missed():
    @tallystick.step
    async def choose():
        return interrupt("Which?")

    async def node():
        return [await choose(), await tallystick.current_run().agent.ask("Sure?")]

    deploy(sequence(node))
    assert outcome(job, answers=["red", True]).result == [["red", True]]


def asking_about(*names):
    return sequence(lambda: asyncio.sleep(0, interrupt(approval(*names))))


def test_a_question_about_another_tool_does_not_replace_a_rejection():
    held(asking_about("refund"), asking_about("mail"), "changed_interrupt", answer={"decisions": [{"type": "reject"}]})


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("is_restored", [True, False])
def test_another_interrupt_replaces_a_no_only_after_a_decision(is_restored):
    def graph(text):
        async def node():
            return interrupt(text) and await charge(9)

        return sequence(node)

    held(graph("Pay?"), graph("Send a mail?"), "changed_interrupt", repeats=not is_restored)
    assert bool(world.bank) != is_restored


def test_a_no_stops_a_task_whose_step_has_lost_its_interrupt():
    def graph(ask):
        @tallystick.step
        async def may_pay():
            return ask("Pay?")

        async def node():
            return await may_pay() and await charge(9)

        return sequence(node)

    held(graph(interrupt), graph(bool), "missing_call")
    assert not world.bank


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("calls", [1, 200])
def test_an_edit_cannot_change_the_tool(calls):
    def edit(name):
        return {"decisions": [{"type": "edit", "edited_action": {"name": name, "args": {"order": 9}}}] * calls}

    deploy(asking_about(*["refund"] * calls))
    with pytest.raises(tallystick.Invalid, match="does not fit"):
        outcome(job, answers=[edit("mail")])
    allowed = edit("refund") if calls == 1 else {"decisions": [{"type": "approve"}] * calls}
    assert outcome(job, answers=[allowed]).result == [allowed]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        (path("pay", "review"), path("review", "pay"), "changed places with 'pay'"),
        (path("pay", "review", is_cycle=True), path("review", "pay", is_cycle=True), "changed places"),
        (path("review", "pay"), path("pay"), "no longer has"),
        (path("pay", "review"), path("pay", "review", review=path("review")), "subgraph"),
        (path("review", "pay"), path("pay", "review"), "changed places"),
        (path("a", "review", "pay", is_cycle=True), path("a", "pay", "review", is_cycle=True), "changed places"),
        (path("inner", inner=path("pay", "review")), path("inner", inner=path("review", "pay")), "changed places"),
    ],
)
def test_a_waiting_node_that_has_moved_is_reported_and_refused(old, new, error):
    assert "Invalid" in refused(old, new, error).problem
    assert len(world.bank) == 1


@pytest.mark.long(keep=2)
@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        (undeclared("pay", "review"), undeclared("review", "pay"), "doesn't declare"),
        (undeclared("review", "pay", sends=True), undeclared("pay", "review", sends=True), "doesn't declare"),
        (invoking(path("pay", "review")), invoking(path("review", "pay")), "changed places with 'pay'"),
        (parallel("idle"), parallel("idle", "renamed"), "'pay', which the graph no longer has"),
        (parallel(["idle", "review"]), parallel(["review", "idle"]), "changed join"),
    ],
)
def test_a_change_that_would_repeat_or_lose_a_payment_is_reported_and_refused(old, new, error):
    assert "Invalid" in refused(old, new, error).problem
    assert len(world.bank) == 1


def fanned_out(actions, *names):
    """Return a path that begins with one task for each action, as `create_agent` has one for each tool call."""

    async def send(_state):
        return [Send("tools", number) for number in range(len(actions))]

    async def tools(number):
        await actions[number]()

    builder = StateGraph(State).add_node(tools).add_conditional_edges(START, send, ["tools"])
    for start, end in pairwise(["tools", *names]):
        builder.add_node(end, pay if end == "pay" else idle).add_edge(start, end)
    return builder.compile()


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("around", [lambda graph: graph, lambda graph: path("inner", inner=graph), invoking])
@pytest.mark.parametrize(("old", "new"), [([], ["middleware"]), (["middleware"], [])])
def test_parallel_tasks_do_not_take_the_edges_of_two_graphs(around, old, new):
    graphs = [around(fanned_out([idle, confirm], *names, "pay")) for names in (old, new)]
    assert not refused(*graphs, "the graph no longer has").is_safe
    assert len(world.bank) == 1


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_parallel_tasks_that_all_wait_may_take_a_new_edge_but_not_two(is_rolled_back):
    async def ask():
        interrupt("Go on?")

    async def ask_twice():
        await ask()
        interrupt("Really?")

    async def scenario(_cluster, client):
        async with client.worker(job):
            await has_status(run := await client.agent("ann").start(job), "waiting")
            deploy(new)
            for question in [each async for each in client.questions()]:
                await client.answer(question, "yes")
            await answer_next(client, run, lambda _: deploy(old if is_rolled_back else new) or "yes")
            if is_rolled_back:
                with pytest.raises(tallystick.Invalid, match="the graph no longer has"):
                    await run.result(timeout_s=60)
                assert not world.bank
                deploy(new)
                await run.retry()
            await run.result(timeout_s=60)

    old, new = fanned_out([ask, ask_twice], "pay"), fanned_out([ask, ask_twice], "middleware", "pay")
    deploy(old)
    simulate(scenario)
    assert len(world.bank) == 1


def test_a_node_may_be_added_between_undeclared_edges():
    deploy(undeclared("review", "pay"))
    outcome(job, answers=[lambda _: deploy(undeclared("review", "added", "pay")) or True])
    assert len(world.bank) == 1


def test_the_subgraph_of_a_tool_does_not_skip_its_waiting_node():
    def graph(name):
        return in_tool(path(name, "pay", renamed=review))

    refused(graph("review"), graph("renamed"), "a subgraph of task/n0 .* no longer has")
    assert len(world.bank) == 1


def in_tool_node(graph):
    @tool
    async def order():
        """Take an order."""
        await graph.ainvoke({"log": []})

    async def call(_state):
        return Send("tools", [{"name": "order", "args": {}, "id": "1", "type": "tool_call"}])

    tools = ToolNode([order], handle_tool_errors=True)
    return StateGraph(State).add_node(tools).add_conditional_edges(START, call).compile()


def in_tool(graph):
    return ordering(lambda: graph.ainvoke({"log": []}))


def delegating(*names, hook="abefore_model", goto=()):
    """Return a graph whose tool invokes an agent with middleware. That agent makes two calls at once, and then pays."""
    agents, middleware = map(pytest.importorskip, ["langchain.agents", "langchain.agents.middleware"])

    class Script(Model):
        async def parts(self, messages):
            yield "ok"
            rounds = {0: ["look", "ask"], 1: ["pay"]}
            for name in rounds.get(sum(each.role == "assistant" for each in messages), ()):
                yield SimpleNamespace(id=name, name=name, arguments={})

    async def look():
        """Finish at once."""
        world.begun["look"] += 1

    async def ask():
        """Wait for an answer."""
        await confirm()
        world.begun["ask"] += 1
        return Command(update={"messages": [ToolMessage("yes", tool_call_id="ask")]}, goto=goto)

    async def run_hook(self, state, runtime):
        if is_direct and self.name == "A":
            await pay()

    is_direct = hook == "aafter_agent"
    tools = [tool(each, return_direct=is_direct) for each in (look, ask, pay)]
    hooks = [type(name, (middleware.AgentMiddleware,), {hook: run_hook})() for name in names]
    return ordering(lambda: agents.create_agent(Script(), tools, middleware=hooks).ainvoke({"messages": ["Pay."]}))


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("old", "new", "hook"),
    [
        ("", "A", "abefore_model"),
        ("A", "", "abefore_model"),
        ("AB", "BA", "abefore_model"),
        ("A", "AB", "aafter_agent"),
    ],
)
def test_changed_middleware_does_not_split_the_loop_of_a_subagent(old, new, hook):
    refused(*(delegating(*names, hook=hook) for names in (old, new)), "a subgraph of task/n0.*Deploy the earlier graph")
    assert (len(world.bank), world.begun["look"], world.begun["ask"]) == (1, 1, 1)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("new", "goto"), [("A", ()), ("AB", ()), ("A", "model")])
def test_a_subagent_continues_if_its_tools_keep_their_edge(new, goto):
    deploy(delegating("A", goto=goto))
    outcome(job, answers=[lambda _: deploy(delegating(*new, goto=goto)) or True])
    assert len(world.bank) == 1


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("old", "new"), [([], ["middleware"]), (["middleware"], [])])
def test_the_subgraph_of_a_tool_does_not_take_the_edges_of_two_graphs(old, new):
    refused(*(in_tool(fanned_out([idle, confirm], *names, "pay")) for names in (old, new)), "the graph no longer has")
    assert len(world.bank) == 1


def joined(*names):
    """Return a path that begins after a join."""
    builder = StateGraph(State).add_node("a", idle).add_node("b", idle).add_edge(START, "a").add_edge(START, "b")
    for start, end in pairwise([["a", "b"], *names]):
        builder.add_node(end, pay if end == "pay" else review).add_edge(start, end)
    return builder.compile()


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("around", [lambda graph: graph, in_tool])
@pytest.mark.parametrize("new", [("renamed", "pay"), ("pay", "review")])
def test_a_node_that_waits_after_a_join_is_not_skipped(around, new):
    refused(around(joined("review", "pay")), around(joined(*new)), "has stopped at the node 'review'")
    assert len(world.bank) == 1


def test_the_calls_of_a_subagent_do_not_skip_added_middleware():
    refused(delegating(), delegating("A", hook="aafter_model"), "EFFECT_IN_DOUBT", answer=lambda _: True)


def sending(name):
    async def send(state):
        return Command(goto=Send(name, state))

    builder = StateGraph(State).add_node(send).add_node(review).add_node(name, pay)
    return builder.add_edge(START, "send").add_edge(START, "review").compile()


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("around", "old", "new"),
    [
        (in_tool_node, parallel("idle"), parallel("idle", "renamed")),
        (in_tool, parallel("idle"), parallel("idle", "renamed")),
        (in_tool_node, in_tool_node(path("pay", "review")), in_tool_node(path("pay", "idle"))),
        (in_tool, parallel("review"), path("idle")),
        (in_tool, sending("pay"), sending("renamed")),
    ],
)
def test_a_changed_subgraph_that_code_invokes_is_refused(around, old, new):
    refused(around(old), around(new), "has stopped")
    assert len(world.bank) == 1


def in_two_tools(graph):
    return in_tool(in_tool_node(graph))


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("around", [in_tool, in_tool_node, in_two_tools])
@pytest.mark.parametrize("old", [("pay", "review"), ("review", "pay")])
def test_a_subgraph_that_code_invokes_is_refused_if_its_nodes_have_changed_places(around, old):
    refused(around(path(*old)), around(path(*reversed(old))), "a subgraph of .* changed places with 'pay'")
    assert len(world.bank) == 1


def test_a_subgraph_that_code_invokes_is_compared_with_the_graph_of_its_last_checkpoint():
    def deploying(*names):
        return lambda _: deploy(in_tool(path(*names, again=review))) or "yes"

    deploying("review", "again", "pay")(None)
    with pytest.raises(tallystick.Invalid, match="'again', which has changed places with 'pay'"):
        outcome(job, answers=[deploying("review", "pay", "again"), deploying("review", "again", "pay")])
    assert len(world.bank) == 1


@pytest.mark.long
@pytest.mark.parametrize("around", [in_tool_node, in_tool])
def test_the_coming_nodes_of_a_tools_subgraph_may_change(around):
    deploy(around(path("review", "again", "pay", again=review)))
    outcome(job, answers=[lambda _: deploy(around(path("review", "added", "pay", "again", again=review))) or "a", "b"])
    assert len(world.bank) == 1


@pytest.mark.long
def test_the_subgraph_of_a_tool_does_not_skip_its_join():
    deploy(in_tool(parallel(["idle", "review"])))
    with pytest.raises(tallystick.Invalid, match="join"):
        outcome(job, answers=[lambda _: deploy(in_tool(parallel(["review", "idle"]))) or True])


def routed(target):
    async def route(state):
        return END if len(state["log"]) > 1 else target

    builder = StateGraph(State).add_sequence([pay, review]).add_edge(START, "pay")
    return builder.add_conditional_edges("review", route, ["pay", END]).compile()


def deferring():
    builder = StateGraph(State).add_node(pay, defer=True).add_sequence([idle, review, ("last", idle)])
    return builder.add_edge(START, "idle").add_edge("idle", "pay").compile()


@pytest.mark.long
@pytest.mark.parametrize("around", [in_tool_node, in_tool])
@pytest.mark.parametrize(
    ("graph", "rounds"), [(routed("pay"), 2), (deferring(), 1), (sending("pay"), 1), (parallel(["idle", "review"]), 1)]
)
def test_an_unchanged_subgraph_may_loop_defer_send_and_join(around, graph, rounds):
    deploy(around(graph))
    outcome(job, answers=["a"] * rounds)
    assert len(world.bank) == rounds


@tallystick.workflow
async def rerouted_job(agent):
    await run_graph(agent, routed("pay"), {"log": []}, thread("ann"))


@pytest.mark.long
def test_an_open_turn_keeps_its_routing_if_the_new_workflow_has_another_name():
    async def scenario(_cluster, client):
        deploy(routed(END), config=thread("ann"))
        async with client.worker(job):
            await has_status(old := await client.agent("ann").start(job), "waiting")
        async with client.worker(rerouted_job):
            new = await client.agent("ann").start(rerouted_job)
            await answer_next(client, old, "a")
            with pytest.raises(TimeoutError):
                await old.result(timeout_s=60)
            assert len(world.bank) == 1
            async with client.worker(job):
                assert await old.result() == ["a"]
            await answer_next(client, new, "b")
            await new.result()

    simulate(scenario)
    assert len(world.bank) == 2


def test_a_finished_subgraph_with_sends_and_a_deferred_node_is_not_refused():
    inner = StateGraph(State).add_node(pay).add_node(idle, defer=True).add_edge("pay", "idle")

    async def send(state):
        return [Send("pay", state)]

    async def node(state):
        return await review(await graph.ainvoke(state))

    graph = inner.add_conditional_edges(START, send).compile()
    deploy(path("node", node=node))
    assert (outcome(job, answers=["a"]).result, len(world.bank)) == (["a"], 1)


def test_the_nodes_that_are_still_to_come_may_change_places():
    deploy(path("review", "again", "pay", again=review))
    new = path("review", "added", "pay", "again", again=review)
    assert outcome(job, answers=[lambda _: deploy(new) or "a", "b"]).result == ["a", "b"]
    assert len(world.bank) == 1


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("old", "new", "code"),
    [
        (pay, lambda: charge(9), "new_call"),
        (lambda: charge(9), pay, "missing_call"),
        (pay, tallystick.step(name="moved_payment")(pay), "new_call"),
    ],
)
def test_an_effect_with_another_key_holds_the_run(old, new, code):
    def graph(effect):
        @tool
        async def order():
            """Pay and wait."""
            await effect()
            return await tallystick.current_run().agent.ask("Go on?")

        return sequence(lambda: order.ainvoke({}))

    held(graph(old), graph(new), code)
    assert len(world.bank) == 1


def test_the_check_names_the_question_of_an_interrupted_node_as_unchecked():
    async def scenario(_cluster, client):
        async with client.worker(job):
            await has_status(await client.agent("ann").start(job), "waiting")
        (result,) = await client.check_runs(job)
        assert result.is_safe
        assert [each.partition(":")[0] for each in result.unchecked] == ["graph.interrupt"]

    deploy(path("pay", "review"))
    simulate(scenario)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("is_in_tool", [False, True])
@pytest.mark.parametrize("names", [("review", "fulfil"), ("renamed", "review", "ship")])
def test_a_turn_stops_if_another_node_may_have_taken_over_a_finished_one(is_in_tool, names):
    old, new = path("pay", "review", "ship"), path(*names, fulfil=pay, renamed=pay)
    if is_in_tool:
        refused(in_tool(old), in_tool(new), "EFFECT_IN_DOUBT")
    else:
        held(old, new, "changed_graph", answer=True)
    assert len(world.bank) == 1
