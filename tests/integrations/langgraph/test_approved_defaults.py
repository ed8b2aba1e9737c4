"""A tool's default changes between the question for its approval and its call."""

import inspect
import math

import pytest
from langchain_core.tools import tool
from langgraph.graph import START, MessagesState, StateGraph
from pydantic import BaseModel, Field, create_model

import tallystick
from tests.integrations.durable_scenario import simulate, world
from tests.integrations.langgraph.test_added_guards import Paying, agents, middleware
from tests.integrations.langgraph.test_run_graph import Model, answer_next, chat, deploy
from tests.simulated.workflows.harness import has_status

pytestmark = pytest.mark.slow

NO_EDITS = {"allowed_decisions": ["approve", "reject"]}
APPROVE = {"type": "approve"}


def edit(**arguments):
    return {"type": "edit", "edited_action": {"name": "pay", "args": arguments}}


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("mode", [{}, {"interrupt_mode": "per_call"}], ids=["batched", "per_call"])
@pytest.mark.parametrize(
    ("new", "review", "decision", "is_nested", "expected"),
    [
        (500, True, APPROVE, False, [10]),
        (500, True, APPROVE, True, [10]),
        (500, True, edit(), False, [10]),
        (500, True, edit(amount=7), False, [7]),
        (500, True, edit(amount=7, tips=[{}, {"amount": 1}]), False, [7, 10, 1]),
        (500, True, {"type": "reject"}, False, []),
        (500, NO_EDITS, APPROVE, True, [500]),
        (10, NO_EDITS, APPROVE, False, [10]),
    ],
)
def test_an_approved_call_gets_its_earlier_default_or_a_warning(mode, new, review, decision, is_nested, expected):
    if mode.keys() - inspect.signature(middleware.HumanInTheLoopMiddleware).parameters.keys():
        pytest.skip("this version of LangChain has only one mode")
    paid = []

    def deploy_with(default):
        class Tip(BaseModel):
            amount: int = default
            at_most: float = 100 if mode else math.inf  # Per call, that would leave the question without a schema.

        async def pay(amount: int = default, tips: list[Tip] | None = None) -> str:
            """Pay."""
            paid.extend([amount, *(each.amount for each in tips or ())])
            return "paid"

        asking = middleware.HumanInTheLoopMiddleware({"pay": review}, **mode)
        graph = agents.create_agent(Paying(), [pay], middleware=[asking])
        outer = StateGraph(MessagesState).add_node("inner", graph).add_edge(START, "inner")
        deploy(outer.compile() if is_nested else graph)

    async def scenario(_cluster, client):
        deploy_with(10)
        async with client.worker(chat):
            await has_status(run := await client.agent("ann").start(chat, "Pay."), "waiting")
        deploy_with(new)
        async with client.worker(chat):
            await answer_next(client, run, decision if mode else {"decisions": [decision]})
            await run.result(timeout_s=60)
        assert paid == expected
        is_passed = [amount == 10 for amount in paid if amount in (10, 500) and new == 500]
        assert ["passes the earlier value" in each for each in (await run.info()).warnings] == is_passed

    simulate(scenario)


@pytest.mark.parametrize("mode", [{}, {"interrupt_mode": "per_call"}], ids=["batched", "per_call"])
@pytest.mark.parametrize("name", ["amount", "euros"])
def test_the_check_reports_an_open_approval_whose_call_no_longer_fits(mode, name):
    if mode.keys() - inspect.signature(middleware.HumanInTheLoopMiddleware).parameters.keys():
        pytest.skip("this version of LangChain has only one mode")
    paid = []

    def deploy_with(**fields):
        async def pay(**given) -> None:
            paid.append(given)

        paying = tool("pay", description="Pay.", args_schema=create_model("Pay", **fields))(pay)
        asking = middleware.HumanInTheLoopMiddleware({"pay": True}, **mode)
        deploy(agents.create_agent(Model(), [paying], middleware=[asking]))

    async def scenario(_cluster, client):
        deploy_with(amount=int)
        world.is_down = False
        async with client.worker(chat):
            await has_status(run := await client.agent("ann").start(chat, "fail"), "waiting")
            assert (await client.check_runs(chat))[0].is_safe
            deploy_with(**{name: (int, Field(0, le=1))})
            assert ("constraints" if name == "amount" else "no longer takes") in str(*await client.check_runs(chat))
            if name == "amount":
                await answer_next(client, run, answer=True)
                await run.result(timeout_s=60)
                assert ["constraints for 'amount'" in each for each in (await run.info()).warnings] == [True]

    simulate(scenario)
    assert not paid


def test_a_call_is_refused_until_its_tool_takes_the_approved_arguments_again():
    paid = []

    def deploy_with(name):
        async def pay(options: create_model("Options", **{name: (bool, False)})) -> None:
            """Pay."""
            paid.append(options.model_dump())

        deploy(agents.create_agent(Paying(), [pay], middleware=[middleware.HumanInTheLoopMiddleware({"pay": True})]))

    async def scenario(_cluster, client):
        deploy_with("dry_run")
        async with client.worker(chat):
            await has_status(run := await client.agent("ann").start(chat, "Pay."), "waiting")
            deploy_with("preview")
            await answer_next(client, run, {"decisions": [edit(options={"dry_run": True})]})
            with pytest.raises(tallystick.Invalid, match="no longer takes 'dry_run'"):
                await run.result(timeout_s=60)
            deploy_with("dry_run")
            await run.retry()
            await run.result(timeout_s=60)

    simulate(scenario)
    assert paid == [{"dry_run": True}]
