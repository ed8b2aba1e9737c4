"""The warnings about what a tool has lost."""

from contextlib import nullcontext

import pytest
from agents import Agent, Runner, UserError, function_tool, handoff

from tests.integrations.dropped_effects import DroppedEffects
from tests.integrations.loop_checks import execute, held, refused
from tests.integrations.openai_agents.test_durable import answer, bot, calling, scripted
from tests.integrations.tool_warnings import ToolWarnings

pytestmark = pytest.mark.slow


class TestWarnings(ToolWarnings, DroppedEffects):
    async def call(self, tool, context=None, timeout_s=None, **options):
        bot = Agent(name="bot", model=calling(tool.__name__), tools=[function_tool(tool, timeout=timeout_s)])
        await answer(bot, context=context, **options)

    def refused_in_tool(self, reason):
        """The SDK wraps each error of a tool."""
        return pytest.raises(UserError, check=lambda error: error.__cause__.reason == reason)


@pytest.mark.parametrize("flights", [[1, 1], [1, 2]])
def test_a_replay_is_held_if_a_handoff_gives_the_context_other_values(flights):
    left, clerk = iter(flights), Agent(name="clerk", model=scripted(["ok"]))
    to_clerk = handoff(clerk, on_handoff=lambda wrapper: wrapper.context.append(next(left)))
    desk = Agent(name="desk", model=calling("transfer_to_clerk"), handoffs=[to_clerk])
    with held("lost_change") if 2 in flights else nullcontext():
        execute(lambda _: answer(desk, context=[]))


def test_a_direct_call_of_the_runner_is_refused():
    async def body(_agent):
        await answer(bot())
        await Runner.run(bot(), "go")

    with refused("NOT_RECORDED"):
        execute(body)


@pytest.mark.parametrize("is_approved", [True, False])
def test_a_retry_asks_for_an_approval_that_was_added_after_the_call_had_failed(is_approved):
    attempts, model = [], calling("pay")

    async def pay() -> None:
        attempts.append(len(attempts))
        if attempts == [0]:
            raise ValueError

    def body(_agent):
        tool = function_tool(pay, needs_approval=bool(attempts), failure_error_function=None)
        return answer(Agent(name="bot", model=model, tools=[tool]))

    assert execute(body, [is_approved], retries=1) == "ok"
    assert attempts == ([0, 1] if is_approved else [0])
