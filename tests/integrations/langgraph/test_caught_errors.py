"""A task that has caught the error of a tool, a subgraph or a `@task` gets that error again when it runs again."""

import asyncio
from contextlib import nullcontext, suppress

import pytest
from langchain_core.tools import tool
from langgraph.errors import NodeTimeoutError
from langgraph.func import task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import RetryPolicy, interrupt

import tallystick
from tallystick.integrations.langgraph import run_graph
from tests.integrations.durable_scenario import simulate
from tests.integrations.loop_checks import PROGRAM, execute, refused, replayed
from tests.simulated.workflows.harness import killed_afterwards

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:`durability` has no effect")]

HI = {"messages": [("user", "hi")]}
made = []
failures = []


@pytest.fixture(autouse=True)
def _card_fails_once():
    made.clear()
    failures[:] = [ValueError("declined")]


def graph_of(node, checkpointer=None, **options):
    builder = StateGraph(MessagesState).add_node("node", node, **options).add_edge(START, "node")
    return builder.compile(checkpointer=checkpointer)


def run(node, options=None, **events):
    async def body(agent):
        await run_graph(agent, graph_of(node, **options or {}), HI, model_calls={"attempts": 5})

    execute(body, **events)


def pay_by_card():
    made.append("declined" if failures else "card")
    if failures:
        raise failures.pop()


@tallystick.step(attempts=1)
async def card(*, effect_key):
    pay_by_card()


@tallystick.step
async def invoice(*, effect_key):
    made.append("invoice")


async def charge(_state=None):
    await card()


@tool
async def with_step() -> None:
    """Pay in a step."""
    await card()


@tool
async def with_key() -> None:
    """Pay with the tool's own key."""
    assert tallystick.current_run().effect_key
    pay_by_card()


@tool
async def with_subgraph() -> None:
    """Pay in a subgraph."""
    await graph_of(charge).ainvoke(HI)


@tool
async def with_task() -> None:
    """Pay in a task."""
    await task(charge)()


@tool
async def with_tool() -> None:
    """Pay in another tool."""
    await with_key.ainvoke({})


CALLS = {
    "step": charge,
    "task": lambda: task(charge)(),
    "subgraph": lambda: graph_of(charge).ainvoke(HI),
    "nested subgraph": lambda: graph_of(graph_of(charge)).ainvoke(HI),
    "subgraph without checkpoints": lambda: graph_of(charge, checkpointer=False).ainvoke(HI, durability="async"),
    **{
        f"tool {each.name}": lambda each=each: each.ainvoke({})
        for each in (with_step, with_key, with_subgraph, with_task, with_tool)
    },
}


@pytest.mark.long(keep=8)
@pytest.mark.parametrize("wait", ["interrupt", "ask", "sleep"])
@pytest.mark.parametrize("callee", CALLS)
def test_a_node_that_waits_before_its_fallback_does_not_repeat_the_failed_call(caplog, callee, wait):
    async def checkout(_state):
        agent = tallystick.current_run().agent
        try:
            await CALLS[callee]()
        except ValueError:
            if wait == "sleep":
                await agent.sleep(20)
            else:
                assert interrupt("Invoice?") if wait == "interrupt" else await agent.ask("Invoice?")
            await invoice()

    run(checkout, answers=[] if wait == "sleep" else [True])
    assert (made, PROGRAM["warnings"]) == (["declined", "invoice"], ())
    assert "callback" not in caplog.text


@pytest.mark.parametrize("callee", CALLS)
def test_a_retry_does_not_repeat_a_call_beside_its_fallback(callee):
    errors = [KeyError()]

    async def checkout(_state):
        try:
            await CALLS[callee]()
        except ValueError:
            await invoice()
        if errors:
            raise errors.pop()

    run(checkout, retries=1)
    assert (made, PROGRAM["warnings"]) == (["declined", "invoice"], ())


@pytest.mark.long(keep=6)
@pytest.mark.parametrize("ending", ["the error", "another error", "the error after a wait"])
@pytest.mark.parametrize("callee", CALLS)
def test_a_retry_repeats_a_call_whose_error_has_ended_its_node(callee, ending):
    async def checkout(_state):
        try:
            await CALLS[callee]()
        except ValueError as error:
            if ending == "another error":
                raise KeyError from error
            if ending == "the error after a wait":
                await tallystick.current_run().agent.sleep(20)
            raise

    run(checkout, retries=1)
    assert made == ["declined", "card"]


@pytest.mark.parametrize("callee", ["subgraph", "tool with_step", "tool with_key", "tool with_subgraph"])
def test_the_retry_policy_of_a_node_repeats_the_failed_call(callee):
    async def checkout(_state):
        await CALLS[callee]()

    gets_new_key = "subgraph" in callee
    with refused("EFFECT_IN_DOUBT") if gets_new_key else nullcontext():
        run(checkout, {"retry_policy": RetryPolicy(retry_on=ValueError)})
    assert made == ["declined", *["card"] * (not gets_new_key)]


@pytest.mark.long(keep=4)
@pytest.mark.parametrize("declines", [2, 3])
@pytest.mark.parametrize("callee", [each for each in CALLS if "subgraph" not in each])  # That would get a new key.
def test_each_attempt_of_a_loop_keeps_its_outcome(callee, declines):
    failures[:] = [ValueError()] * declines

    async def checkout(_state):
        for _ in range(3):
            with suppress(ValueError):
                await CALLS[callee]()
                break
        else:
            await invoice()
        interrupt("Ship?")

    if callee == "tool with_task":  # Each call of the tool begins a new task, which would pay with a new key.
        with refused("EFFECT_IN_DOUBT"):
            run(checkout)
        assert made == ["declined"]
        return
    run(checkout, answers=[True])
    assert [*dict.fromkeys(made[declines:])] == ["card" if declines == 2 else "invoice"]
    assert made[:declines] == ["declined"] * declines


@pytest.mark.parametrize("has_step", [True, False])
def test_a_tool_that_has_interrupted_runs_again_so_that_each_question_gets_its_own_answer(has_step):
    @tool
    async def approved() -> None:
        """Ask, and pay."""
        assert interrupt("Pay by card?") == "card"
        await card() if has_step else pay_by_card()

    async def checkout(_state):
        with suppress(ValueError):
            await approved.ainvoke({})
        assert interrupt("Invoice?") == "invoice"

    run(checkout, answers=["card", "invoice"])
    assert ("card" in made) != has_step
    assert any("has succeeded when its task ran again" in each for each in PROGRAM["warnings"]) != has_step


def test_one_retry_repeats_all_parallel_calls_that_have_failed():
    failures[:] = [ValueError(), ValueError(), ValueError()]

    async def checkout(_state):
        await asyncio.gather(CALLS["subgraph"](), with_key.ainvoke({}), with_step.ainvoke({}))

    run(checkout, retries=1)
    assert made == ["declined"] * 3 + ["card"] * 3


async def send_invoice():
    """Have an effect without a step. `run_killed` kills the worker in the first call."""
    made.append("invoice")
    if (is_sent := PROGRAM["is_sent"]).is_set():
        return
    is_sent.set()
    await asyncio.sleep(60)


def run_killed(graph):
    async def body(agent):
        await run_graph(agent, graph, HI)

    async def scenario(cluster, client):
        async with killed_afterwards(cluster, replayed):
            run = await client.agent("ann").start(replayed)
            await PROGRAM["is_sent"].wait()
        async with client.worker(replayed):
            await run.result()
        PROGRAM["warnings"] = (await run.info()).warnings

    PROGRAM.update(body=body, is_sent=asyncio.Event())
    simulate(scenario)


@pytest.mark.parametrize("callee", CALLS)
def test_an_error_is_stored_before_its_node_can_begin_a_fallback(callee):
    async def checkout(_state):
        try:
            await CALLS[callee]()
        except ValueError:
            await send_invoice()

    run_killed(graph_of(checkout))
    assert (made, PROGRAM["warnings"]) == (["declined", "invoice", "invoice"], ())


@pytest.mark.parametrize("prices", [[100, 100], [100, 101]])
def test_a_run_warns_if_a_task_has_another_result_than_the_one_that_was_acted_on(prices):
    quotes, used = iter(prices), set()

    @task
    async def quote():
        return next(quotes)

    async def checkout(_state):
        used.add(await quote())
        await send_invoice()

    run_killed(graph_of(checkout))
    assert used == set(prices)
    assert ["now has another one" in each for each in PROGRAM["warnings"]] == [True] * (len(used) - 1)


@pytest.mark.parametrize("callee", ["step", "task", "subgraph", "tool with_step", "tool with_key"])
def test_a_retry_warns_if_the_key_of_a_node_may_have_served_a_fallback(callee):
    async def checkout(_state):
        key = tallystick.current_run().effect_key
        try:
            await CALLS[callee]()
        except ValueError:
            made.append("invoice")
            {}[key]  # The reply to the invoice is lost.

    run(checkout, retries=1)
    assert made == ["declined", "invoice", "card"]
    assert any("both the call and a fallback" in each for each in PROGRAM["warnings"])


@pytest.mark.parametrize("is_caught", [False, True])
def test_the_timeout_of_a_task_is_stored_like_its_error(is_caught):
    @task(timeout=1)
    async def pay():
        made.append("late" if failures else "card")
        if failures and failures.pop():
            await asyncio.sleep(5)

    async def checkout(_state):
        try:
            await pay()
        except NodeTimeoutError:
            if not is_caught:
                raise  # It is transient, so the node gets another attempt.
            interrupt("Invoice?")
            await invoice()

    run(checkout, answers=[True] * is_caught)
    assert (made, PROGRAM["warnings"]) == (["late", "invoice" if is_caught else "card"], ())


@pytest.mark.parametrize("callee", ["subgraph", "tool"])
def test_a_node_that_has_caught_an_interrupt_is_refused(callee):
    async def ask(state: dict) -> None:
        """Ask a person."""
        interrupt("Pay?")

    async def checkout(_state):
        with suppress(Exception):
            await (graph_of(ask).ainvoke(HI) if callee == "subgraph" else tool(ask).ainvoke({"state": {}}))

    with refused("GRAPH_NOT_DURABLE"):
        run(checkout)


def doing(what, node="node", name=None, errors=()):
    async def work(_state):
        assert tallystick.current_run().effect_key
        made.append(what)
        if errors:
            raise errors.pop()

    return StateGraph(MessagesState).add_node(node, work).add_edge(START, node).compile(name=name)


@pytest.mark.parametrize("fails_within", [False, True])
@pytest.mark.parametrize("error", [ConnectionError, KeyError])
def test_a_node_stays_with_a_fallback_that_is_a_subgraph(error, fails_within):
    errors = [error()]

    async def checkout(_state):
        try:
            await CALLS["subgraph"]()
        except ValueError:
            await doing("invoice", errors=errors if fails_within else ()).ainvoke(HI)
            if errors:
                raise errors.pop()  # noqa: B904 - it has nothing to do with the card
        await doing("ship").ainvoke(HI)

    run(checkout, retries=int(error is KeyError))
    assert [*dict.fromkeys(made)] == ["declined", "invoice", "ship"]


@pytest.mark.parametrize("differ_in", ["node", "name"])
@pytest.mark.parametrize("is_declared", [False, True])
def test_a_subgraph_does_not_get_the_result_of_another(differ_in, is_declared):
    choices, declared = ["ship", "invoice"], doing("invoice", **{differ_in: "invoice"})

    async def choose(_state):
        choice = choices.pop()
        with suppress(tallystick.Invalid):
            if choice == "invoice" and is_declared:  # LangGraph finds this one among the variables of the node.
                await declared.ainvoke(HI)
            else:
                await doing(choice, **{differ_in: choice}).ainvoke(HI)
        await tallystick.current_run().agent.sleep(20)

    with pytest.raises(tallystick.Invalid, match="invokes another subgraph than before"):
        run(choose)
    assert made == ["invoice"]


def test_a_failed_subgraph_that_is_invoked_again_gets_no_new_key():
    subgraph = doing("card", errors=failures)

    async def checkout(_state):
        for _ in range(2):
            with suppress(ValueError):
                await subgraph.ainvoke(HI)

    with refused("EFFECT_IN_DOUBT"):
        run(checkout)
    assert made == ["card"]


def test_a_task_in_a_subgraph_does_not_get_the_result_for_another_input():
    invoices = ["second", "first"]

    @task
    async def pay(number):
        made.append(number)

    async def settle(_state):
        await pay(invoices.pop())
        await tallystick.current_run().agent.sleep(20)

    with refused("EFFECT_IN_DOUBT"):
        run(graph_of(settle))
    assert made == ["first"]
