"""A `default_factory` fills a field of an output or of a tool's arguments."""

import json
from datetime import date
from uuid import uuid4

import pytest
from agents import Agent, AgentOutputSchema, function_tool
from agents.testing import ScriptedModel, assistant_message
from pydantic import BaseModel, Field

from tallystick.integrations.openai_agents import run_agent, run_agent_streamed
from tests.integrations.loop_checks import PROGRAM, execute
from tests.integrations.made_defaults import Invoice, OutputDefaults, results_of
from tests.integrations.openai_agents.test_durable import answer, calling

pytestmark = pytest.mark.slow


def sending(sent, kind):
    return Agent(name="bot", model=ScriptedModel([[assistant_message(json.dumps(sent))]]), output_type=kind)


class TestOutput(OutputDefaults):
    async def output(self, kind, sent):
        result = await run_agent(sending(sent, kind), "go")
        assert result.last_agent.output_type is kind
        return result.final_output


def test_a_streamed_output_keeps_its_defaults_after_a_handoff():
    clerk = sending({"n": 1}, AgentOutputSchema(Invoice, strict_json_schema=False))
    desk = Agent(name="desk", model=calling("transfer_to_bot"), handoffs=[clerk])
    first, replayed = results_of(lambda _: run_agent_streamed(desk, "go"))
    assert first.final_output.ref == replayed.final_output.ref


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("given", [{}, {"ref": str(uuid4())}])
def test_an_argument_that_differs_each_time_gives_a_warning(given):
    async def pay(invoice: Invoice) -> None: ...

    bot = Agent(name="bot", model=calling("pay", {"invoice": {"n": 1, **given}}), tools=[function_tool(pay)])
    execute(lambda _: answer(bot))
    assert ["default_factory" in each for each in PROGRAM["warnings"]] == [True] * (not given)


@pytest.mark.parametrize(("factory", "warnings"), [(date.today, [True]), (list, [])])
def test_an_approved_call_is_validated_once_and_warns_of_a_factory(factory, warnings):
    built = []

    class Payment(BaseModel):
        due: date | list[date] = Field(default_factory=factory)

        def model_post_init(self, _context):
            built.append(self)

    async def pay(payment: Payment) -> None: ...

    bot = Agent(name="bot", model=calling("pay", {"payment": {}}), tools=[function_tool(pay, needs_approval=True)])
    execute(lambda _: answer(bot), [True])
    assert (len(built), ["default_factory" in each for each in PROGRAM["warnings"]]) == (1, warnings)
