"""Turns that a deploy or a retry gives to another call."""

import pytest

from tallystick.integrations.langgraph import run_graph
from tests.integrations.durable_scenario import pay
from tests.integrations.langgraph import test_run_graph
from tests.integrations.shifted_turns import ShiftedTurns, check_skipped_item


class TestGraph(ShiftedTurns):
    # Any node may have had an effect, so a graph's cancel is held even before the first tool call.
    test_a_cancel_does_not_save_the_calls_of_a_turn_under_another_prompt = None
    # A graph is itself an effect, so the rules for `repeat` are those of a step.
    test_repeat_for_a_turn_does_not_cover_an_added_effect_of_the_program = None
    test_repeat_for_a_turn_does_not_cover_a_step_that_a_later_deploy_changes = None

    conversation = test_run_graph.TestOwnGraph.conversation

    async def say(self, agent, text, key=None):
        test_run_graph.deploy(graph := test_run_graph.own_agent(pay, test_run_graph.refund))
        return (await run_graph(agent, graph, {"messages": [("user", text)]}, key=key))["messages"][-1].text

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("is_skipped", [True, False])
    @pytest.mark.parametrize("where", ["thread_id", "customer"])
    def test_an_item_outside_the_prompt_gets_a_skipped_turn_only_with_a_warning(self, where, is_skipped):
        async def refund(agent, item):
            test_run_graph.deploy(graph := test_run_graph.own_agent(pay, test_run_graph.refund))
            await run_graph(agent, graph, {"messages": [("user", "R")]}, {"configurable": {where: item}})

        check_skipped_item(refund, is_skipped=is_skipped)
