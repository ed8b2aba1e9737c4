"""A turn that is cut off saves the model's replies as a finished turn does."""

import asyncio

import agents
import pytest
from agents.testing import ScriptedModel, assistant_message, function_call
from openai.types.responses import ResponseFunctionWebSearch, ResponseReasoningItem

from tallystick.integrations.openai_agents import TallystickSessions, run_agent, run_agent_streamed
from tests.integrations.loop_checks import execute
from tests.integrations.openai_agents.test_durable import bot

pytestmark = pytest.mark.slow


def item(name, id_):
    if name == "why":
        return ResponseReasoningItem(id=id_, summary=[], type="reasoning", encrypted_content="hm")
    if name == "search":
        action = {"type": "search", "query": "prices"}
        return ResponseFunctionWebSearch(id=id_, action=action, status="completed", type="web_search_call")
    made = assistant_message(id_) if name == "text" else function_call(name, {"amount": 1}, call_id=id_)
    return made.model_copy(update={"id": id_})


def saved(script, ending, run=run_agent, tools=None, **config):
    """Return the session after a turn whose replies are separated by commas."""
    replies = [each.split() for each in f"{script}, text".split(",")]
    model = ScriptedModel([[item(name, f"{name}{at}") for name in names] for at, names in enumerate(replies)])
    desk = bot().clone(model=model, tools=tools or bot().tools, handoffs=[bot().clone(name="clerk", model=model)])
    timeouts_s = iter([20] * (ending == "retry"))

    async def body(agent):
        session = TallystickSessions(agent.client).session("ann")
        turn = run(desk, "go", session=session, run_config=config)
        async with asyncio.timeout(next(timeouts_s, None)):
            await (agent.first(turn=turn, late=agent.sleep(20)) if ending == "cut" else turn)
        return await session.get_items()

    return execute(body, [True] * (ending != "cut"), retries=int(ending == "retry"))


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("run", [run_agent, run_agent_streamed])
@pytest.mark.parametrize(
    ("script", "ids"),
    [
        ("why text refund pay", "preserve"),
        ("why pay refund text", "omit"),
        ("why text pay, why text refund", "preserve"),
        ("why transfer_to_clerk refund", "preserve"),
        ("why text transfer_to_clerk, why refund pay", "preserve"),
        ("why pay pay, why refund", "preserve"),
    ],
)
def test_only_the_results_differ_from_a_finished_turn(script, ids, run):
    finished, cut, retried = (
        [{**each, "output": None} for each in saved(script, ending, run, reasoning_item_id_policy=ids)]
        for ending in ("finish", "cut", "retry")
    )
    assert (cut, retried) == (finished[:-1], finished)


def test_the_calls_of_the_providers_own_tools_are_kept():
    script = "search transfer_to_clerk, search pay, why search refund"
    assert saved(script, "cut")[:-1] == saved(script, "finish")[:-2]


def test_no_id_refers_to_text_that_is_held_back_for_a_guardrail():
    guardrail = agents.OutputGuardrail(lambda *_: agents.GuardrailFunctionOutput(None, tripwire_triggered=False))
    _, *items = saved("why text refund pay", "cut", output_guardrails=[guardrail])
    assert [each["type"] for each in items] == ["reasoning", *["function_call"] * 2, *["function_call_output"] * 2]
    assert not any("id" in each for each in items)


def test_a_call_that_a_guardrail_has_rejected_keeps_that_result():
    pay, refund = bot().tools
    verdict = agents.ToolGuardrailFunctionOutput.reject_content("no funds")
    pay.tool_input_guardrails = [agents.ToolInputGuardrail(lambda _: verdict)]
    assert saved("refund pay", "cut", tools=[pay, refund])[-1]["output"] == "no funds"
