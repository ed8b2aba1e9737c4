"""A subagent that stops after a payment leaves a warning, whichever frameworks it and its parent use."""

import asyncio
import itertools
from contextlib import suppress

import pytest

import tallystick
from tallystick.integrations.langgraph import run_graph
from tests.integrations.durable_scenario import INPUT_TOKENS, SCRIPTS, ToolCall, pay, simulate, world
from tests.integrations.langgraph.test_run_graph import answer_next, own_agent, refund
from tests.integrations.loop_checks import PROGRAM, replayed
from tests.simulated.workflows.harness import has_status, killed_afterwards

pydantic_ai, agents = map(pytest.importorskip, ["pydantic_ai", "agents"])
pytestmark = pytest.mark.slow

PAIRS = [
    *itertools.product(["pydantic", "openai", "step"], ["graph", "pydantic", "openai"]),
    *itertools.product(["graph"], ["ainvoke", "pydantic", "openai"]),
    ("openai", "as_tool"),
]
TEXTS = {
    **dict.fromkeys(["caught error", "error", "retry"], "fail"),
    **dict.fromkeys(["turn limit", "budget", "finish"], "twice"),
    **dict.fromkeys(["caught timeout", "tool timeout", "cancel", "kill", "deadline"], "hang"),
}
"""The subagent's message for each ending."""


@pytest.fixture(autouse=True)
def _scripts(monkeypatch):
    monkeypatch.setitem(SCRIPTS, "hang", [[("pay", 0)]])
    monkeypatch.setitem(SCRIPTS, "delegate", [[("delegate", 1)]])


async def talk(kind, tool, text, turns=20, **options):
    from tests.integrations.openai_agents import test_durable as openai
    from tests.integrations.pydantic_ai import test_durable as pydantic

    given = {"messages": [("user", text)]}, {"recursion_limit": 2 * turns}
    if kind == "pydantic":
        await pydantic.bot(tool, **options).run(text, usage_limits=pydantic_ai.UsageLimits(request_limit=turns))
    elif kind == "openai":
        await openai.answer(openai.bot(tool), text, max_turns=turns, **options)
    elif kind == "as_tool":
        clerk = openai.bot(tool).as_tool("clerk", "Pays.", max_turns=turns)
        model = openai.scripted([ToolCall("a", "clerk", {"input": text})])
        boss = agents.Agent(name="boss", model=model, tools=[clerk], tool_use_behavior="stop_on_first_tool")
        await openai.answer(boss, **options)
    elif kind == "graph":
        await run_graph(tallystick.current_run().agent, own_agent(tool), *given, **options)
    elif kind == "ainvoke":
        await own_agent(tool, refund).ainvoke(*given)
    else:
        await tallystick.step(attempts=1, **options["tool_calls"])(tool)(1)


async def warns_of_payment(run):
    with suppress(Exception):
        await run.result()
    assert world.bank
    return any("stopped after it had asked for pay" in each for each in (await run.info()).warnings)


@pytest.mark.long(keep=3)
@pytest.mark.parametrize(("parent", "kind", "ending"), [(*pair, each) for each in TEXTS for pair in PAIRS])
def test_only_a_subagent_whose_calls_are_lost_leaves_a_warning(parent, kind, ending):
    subagent = kind, pay, TEXTS[ending], 1 if ending == "turn limit" else 20

    async def delegate(amount: int) -> str:
        """Let a subagent pay."""
        with suppress(*[Exception] * ending.startswith("caught")):
            async with asyncio.timeout(10 if ending == "caught timeout" else None):
                await talk(*subagent)
        return "over"

    async def body(agent):
        given = subagent if kind == "as_tool" else (parent, delegate, "delegate")
        work = talk(*given, tool_calls={"timeout_s": 10 if ending == "tool timeout" else 100})
        await (agent.first(work=work, late=agent.sleep(10)) if ending == "deadline" else work)

    async def scenario(cluster, client):
        budget = {"input_tokens": INPUT_TOKENS * (2 if parent == "step" else 3)}
        run = await client.agent("ann").start(replayed.with_options(budget=budget) if ending == "budget" else replayed)
        if ending == "kill":
            async with killed_afterwards(cluster, replayed):
                await cluster.sleep(10)
            await run.cancel()
        async with client.worker(replayed):
            if ending == "cancel":
                await cluster.sleep(10)
                await run.cancel()
            if is_retried:
                await has_status(run, "failed")
                world.is_down = False
                await run.retry()
                await run.result()
                assert [*world.bank.values()] == [2]
            return await warns_of_payment(run)

    is_retried = ending == "retry" and parent != "openai"  # That SDK gives a tool's error to the model.
    has_thread = (parent, kind) == ("step", "graph")  # The next turn finds the calls in the agent's own thread.
    PROGRAM["body"] = body
    assert simulate(scenario) == (not (ending == "finish" or is_retried or has_thread))


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("first", ["fail", "400"], ids=["after a payment", "before any tool"])
def test_a_subgraph_that_finishes_does_not_answer_for_one_that_has_failed(first):
    async def delegate(amount: int) -> str:
        """Try two subagents."""
        with suppress(Exception):
            await talk("ainvoke", pay, first)
        await talk("ainvoke", pay, "buy")
        return "over"

    async def body(_agent):
        await talk("graph", delegate, "delegate")

    async def scenario(_cluster, client):
        async with client.worker(replayed):
            run = await client.agent("ann").start(replayed)
            await asyncio.sleep(15)
            await answer_next(client, run, answer=True)
            await run.result()
            return await warns_of_payment(run)

    PROGRAM["body"] = body
    assert simulate(scenario) == (first == "fail")
