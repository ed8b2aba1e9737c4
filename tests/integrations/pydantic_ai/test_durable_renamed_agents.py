"""Deploys that make a replay ask the model again for a turn that is already saved."""

import pytest
from pydantic_ai import Agent, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from tallystick.integrations.pydantic_ai import TallystickConversationStore, TallystickDurability
from tests.integrations.loop_checks import PROGRAM, execute

pytestmark = pytest.mark.slow


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("output_type", [str, int])
@pytest.mark.parametrize(
    ("change", "warns"),
    [
        ({"name": "new", "offer": 20}, True),
        ({"key": "new", "offer": 20}, True),
        ({"name": "new"}, False),
        ({"offer": 20}, False),
    ],
)
def test_a_replay_warns_of_another_answer_than_the_saved_one(change, warns, output_type):
    code = {"name": "bot", "key": None, "offer": 10}

    async def offer(_messages, info):
        calls = [ToolCallPart(each.name, {"response": code["offer"]}) for each in info.output_tools]
        return ModelResponse(calls or [TextPart(str(code["offer"]))])

    async def body(agent):
        bot = Agent(
            FunctionModel(offer), output_type=output_type, name=code["name"], capabilities=[TallystickDurability()]
        )
        async with (store := TallystickConversationStore(agent.client)).turn("ann") as conversation:
            result = await bot.run("hi", conversation=conversation, metadata={"tallystick_key": code["key"]})
            await store.save(result)
        await agent.ask("Was that helpful?")
        return int(result.output)

    assert execute(body, [True], lambda: code.update(change)) == (20 if warns else 10)
    assert ["another answer" in each for each in PROGRAM["warnings"]] == [True] * warns
