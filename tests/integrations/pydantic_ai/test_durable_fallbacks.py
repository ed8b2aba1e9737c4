"""A reply that is rejected in favor of another model has been paid for, so it counts once in the run's usage."""

from contextlib import suppress

import pytest
from pydantic_ai import Agent, ModelResponse, RequestUsage, TextPart, capabilities
from pydantic_ai.exceptions import FallbackExceptionGroup
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel

from tallystick.integrations.pydantic_ai import TallystickDurability
from tests.integrations.loop_checks import PROGRAM, execute

pytestmark = pytest.mark.slow


def saying(text, name):
    async def reply(_messages, _info):
        return ModelResponse(parts=[TextPart(text)], usage=RequestUsage(input_tokens=100, output_tokens=1))

    return FunctionModel(reply, model_name=name)


def is_junk(response: ModelResponse) -> bool:
    return response.text == "junk"


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("is_capability", [False, True])
@pytest.mark.parametrize("second", ["fine", "junk"])
def test_a_rejected_reply_counts_at_the_price_of_its_model(second, is_capability, caplog):
    small, large = saying("junk", "small"), saying(second, "large")
    durability = TallystickDurability(
        price=lambda model, *_: {"small": 1, "large": 10}[model], model_calls={"attempts": 1}, models={"large": large}
    )
    if is_capability:
        bot = Agent(
            small, name="bot", capabilities=[capabilities.ModelFallback(large, fallback_on=is_junk), durability]
        )
    else:
        bot = Agent(FallbackModel(small, large, fallback_on=is_junk), name="bot", capabilities=[durability])

    async def body(_agent):
        with suppress(FallbackExceptionGroup):
            await bot.run("hi")

    execute(body)

    assert PROGRAM["usage"] == {"input_tokens": 200, "output_tokens": 2, "dollars": 11}
    assert sum(":model/bot:" in each.name for each in PROGRAM["steps"]) == 1 + is_capability
    assert PROGRAM["output"] == ["fine"] * (second == "fine")
    assert "from elsewhere" not in caplog.text
