"""Tests of an agent without its adapter, for each pair of the installed frameworks."""

import asyncio
from contextlib import nullcontext
from functools import partial

import pytest

import tallystick
from tallystick.integrations._adapter.loop import open_loop
from tallystick.integrations._adapter.options import ONE_ATTEMPT, LoopOptions
from tests.integrations.durable_scenario import simulate

MODELS = tallystick.Limit("models", concurrency=1)
BUDGET = {"dollars": 100}
_PROGRAM = {}


@tallystick.workflow
async def with_subagent(agent):
    await _PROGRAM["body"]()
    await agent.sleep(5)


def warnings_of(body, budget):
    async def scenario(_cluster, client):
        async with client.worker(with_subagent):
            run = await client.agent("a").start(with_subagent.with_options(budget=budget))
            await run.result(timeout_s=200)
            return (await run.info()).warnings

    _PROGRAM["body"] = body
    return simulate(scenario)


@tallystick.step
async def report_cost():
    tallystick.usage(dollars=1)


@tallystick.step
async def ask_in_step(framework):
    await SUBAGENTS[framework][0]()


@tallystick.step
async def consult(framework, counted_by):
    await SUBAGENTS[framework][0](is_durable=counted_by == "adapter")
    if counted_by == "usage":
        tallystick.usage(dollars=1)


async def ask_pydantic_ai(*, is_durable=False):
    from pydantic_ai import Agent

    from tallystick.integrations.pydantic_ai import TallystickDurability

    await Agent("test", name="sub", capabilities=[TallystickDurability()] * is_durable).run("go")


async def ask_openai(*, is_durable=False):
    from agents import Agent, Runner, Usage
    from agents.testing import ScriptedModel, assistant_message

    from tallystick.integrations.openai_agents import run_agent

    model = ScriptedModel([[assistant_message("ok")]], default_usage=Usage(input_tokens=1, output_tokens=1))
    bot = Agent(name="sub", model=model)
    await (run_agent if is_durable else Runner.run)(bot, "go")


async def ask_langchain(*, is_durable=False):
    from tallystick.integrations.langgraph import run_graph
    from tests.integrations.langgraph.test_run_graph import own_agent

    graph, given = own_agent(), {"messages": [("user", "hello")]}
    if is_durable:
        await run_graph(tallystick.current_run().agent, graph, given)
    else:
        await graph.ainvoke(given, stream_mode="messages")


SUBAGENTS = {
    "pydantic_ai": (ask_pydantic_ai, "TallystickDurability"),
    "agents": (ask_openai, "run_agent"),
    "langgraph": (ask_langchain, "run_graph"),
}


async def call_foreign_tool(_text, pay, *, price, model_calls):
    """Stand in for the adapter of another framework, which may not be installed."""
    with open_loop("foreign", options=LoopOptions(model_calls, None, price)) as loop:
        loop.options.report("model", 1, 1)
        for place in range(2):
            await loop.call("tool/pay", place, partial(pay, 1), ONE_ATTEMPT, is_tool=True)
        loop.unsaved.withdraw()


@pytest.mark.slow
class UncountedCalls:
    """A subclass has `call_tool` as in `SubagentLimits`, and names the `framework` whose subagents it makes durable."""

    framework = ""

    @pytest.fixture(params=SUBAGENTS)
    def inner(self, request):
        module = pytest.importorskip(request.param)
        if request.param == "agents":
            module.set_tracing_disabled(disabled=True)
        elif request.param == "langgraph":
            pytest.importorskip("langchain_core")
        return request.param

    def _warnings(self, inner, work, budget, model_calls):
        async def pay(amount: int) -> None:
            """Pay an amount."""
            await work()
            finished.append(amount)

        finished, call = [], call_foreign_tool if inner == self.framework else self.call_tool
        warnings = warnings_of(partial(call, "twice", pay, price=lambda *_: 1, model_calls=model_calls), budget)
        assert len(finished) == 2
        return warnings

    @pytest.mark.long(keep=2)
    def test_under_a_limit_a_subagent_without_its_adapter_is_refused_if_that_shows_in_time(self, inner):
        ask, adapter = SUBAGENTS[inner]
        assert [adapter in each for each in self._warnings(inner, ask, {}, {"limit": MODELS})] == [True]

    @pytest.mark.long(keep=2)
    def test_under_a_budget_it_is_refused(self, inner):
        with pytest.raises(Exception, match="UNCOUNTED_USAGE"):  # The framework may wrap it.
            self._warnings(inner, SUBAGENTS[inner][0], BUDGET, {})

    @pytest.mark.long(keep=3)
    @pytest.mark.parametrize("why", ["adapter", "usage", "usage in a step", "permit", "no budget"])
    def test_a_subagent_that_escapes_nothing_gets_no_warning(self, inner, why):
        async def work():
            async with tallystick.current_run().agent.limit(MODELS) if why == "permit" else nullcontext():
                await SUBAGENTS[inner][0](is_durable=why == "adapter")
            if why == "usage":
                tallystick.usage(dollars=0)
            elif why == "usage in a step":
                await report_cost()

        budget = {} if why in ("permit", "no budget") else BUDGET
        assert not self._warnings(inner, work, budget, {} if why == "no budget" else {"limit": MODELS})

    @pytest.mark.long(keep=1)
    def test_a_workflow_that_runs_an_agent_without_its_adapter_gets_one_warning(self, inner):
        async def body():
            await report_cost()
            await ask()

        ask, adapter = SUBAGENTS[inner]
        if inner == "pydantic_ai":
            assert [adapter in each for each in warnings_of(body, {})] == [True]
            return
        with pytest.raises(tallystick.Invalid, match=tallystick.Reason.NOT_RECORDED):
            warnings_of(body, {})

    @pytest.mark.long(keep=1)
    def test_an_agent_with_its_adapter_or_in_a_step_gets_no_warning(self, inner):
        assert not warnings_of(partial(SUBAGENTS[inner][0], is_durable=True), {})
        assert not warnings_of(lambda: asyncio.gather(ask_in_step(inner), report_cost()), {})

    @pytest.mark.long(keep=2)
    @pytest.mark.parametrize("counted_by", ["nothing", "usage", "adapter"])
    def test_under_a_budget_a_step_is_refused_if_nothing_counts_its_agent(self, inner, counted_by):
        async def body():
            await report_cost()
            await consult(inner, counted_by)

        refused = pytest.raises(tallystick.TallystickError, match="UNCOUNTED_USAGE")
        with refused if counted_by == "nothing" else nullcontext():
            warnings_of(body, {"input_tokens": 1000})
