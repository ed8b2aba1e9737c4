"""Sessions as people read them."""

from agents import Agent, Runner, function_tool
from agents.testing import ScriptedModel, assistant_message, function_call

from tallystick.integrations._stores import session_items
from tests.integrations.conversations import conversation, lines


async def test_a_run_with_a_tool_is_shown_as_messages(session, client):
    @function_tool
    def refund(order: int) -> str:
        return f"paid {order}"

    model = ScriptedModel([[function_call("refund", {"order": 7}, call_id="c")], [assistant_message("Done.")]])
    await Runner.run(Agent(name="a", model=model, tools=[refund]), "Refund 7", session=session)
    await session_items._make_room(client, session.agent_name)

    shown = [each.replace('": ', '":') for each in await lines(client, session.agent_name)]
    assert shown == ["user: Refund 7", 'tool call (refund): {"order":7}', "tool result: paid 7", "assistant: Done."]
    assert [(await conversation(client, session.agent_name, limit=n)).has_earlier for n in (3, 4)] == [True, False]
