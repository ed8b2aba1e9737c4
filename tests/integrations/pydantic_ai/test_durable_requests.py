"""A run records what Pydantic AI sends to its model."""

import pytest
from pydantic_ai import Agent, BinaryContent, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from tallystick.integrations.pydantic_ai import TallystickDurability
from tests.integrations.recorded_requests import check_requests, look_up

pytestmark = pytest.mark.slow


def test_requests_are_recorded():
    async def reply(messages, _info):
        return ModelResponse([TextPart("It is on its way.") if messages[1:] else ToolCallPart("look_up", {"order": 7})])

    settings = {"temperature": 0.5, "extra_headers": {"X-Trace": "in a header"}}
    options = {"instructions": "Be brief.", "model_settings": settings, "capabilities": [TallystickDurability()]}
    bot = Agent(FunctionModel(reply), name="bot", tools=[look_up], **options)

    async def body(_agent):
        await bot.run(["Where is it?", BinaryContent(b"\xff\xd8", media_type="image/jpeg")])

    calls = check_requests(body)
    assert [each.name for each in calls if each.kind != "store"] == ["model/bot", "tool/look_up", "model/bot"]
    assert calls[0].request["instructions"] == "Be brief."
