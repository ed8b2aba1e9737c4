"""A run records what Pydantic AI sends to its model."""

import pytest
from pydantic_ai import Agent, ApprovalRequired, BinaryContent, ModelResponse, RunContext, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from tallystick.integrations.pydantic_ai import TallystickDurability
from tests.integrations.recorded_requests import RETRIES, check_requests, check_retry_from_reply, look_up, pay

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


@RETRIES
def test_a_retry_from_a_reply_pays_nothing_twice_unasked(amounts, decision, approvals):
    first, second = ([ToolCallPart("refund", {"amount": each})] for each in amounts)
    replies = [first, [TextPart("bad")], second, [TextPart("good")]]

    async def reply(_messages, _info):
        return ModelResponse(replies.pop(0))

    async def refund(ctx: RunContext, amount: int) -> str:
        if amount >= 50 and not ctx.tool_call_approved:
            raise ApprovalRequired
        return await pay(amount)

    async def turn(_agent):
        return (await bot.run("Refund it.")).output

    bot = Agent(FunctionModel(reply), name="bot", tools=[refund], capabilities=[TallystickDurability()])
    check_retry_from_reply(turn, amounts, decision, approvals)
