"""Cached tokens cost what the provider bills for them."""

from decimal import Decimal

import pytest
from pydantic_ai import Agent, ModelResponse, RequestUsage, TextPart
from pydantic_ai.models.function import FunctionModel

import tallystick
from tallystick.integrations._adapter.options import LoopOptions
from tallystick.integrations.pydantic_ai import TallystickDurability
from tests.integrations.loop_checks import PROGRAM, execute

pytestmark = pytest.mark.slow
RATES = {"input_tokens": 3, "output_tokens": 15}
LISTED = "claude-sonnet-4-5"


def dollars_of(price, model=LISTED, cost=None):
    async def reply(_messages, _info):
        cache = {"cache_read_tokens": 100_000, "cache_write_tokens": 10_000}
        return ModelResponse(
            [TextPart("Yes.")], usage=RequestUsage(input_tokens=111_000, output_tokens=100, cost=cost, **cache)
        )

    async def body(_agent):
        await bot.run("hi")

    bot = Agent(FunctionModel(reply, model_name=model), name="bot", capabilities=[TallystickDurability(price=price)])
    execute(body)
    assert PROGRAM["usage"]["input_tokens"] == 111_000
    return PROGRAM["usage"]["dollars"]


@pytest.mark.parametrize(
    ("price", "dollars"),
    [
        (RATES, 0.3345),
        (RATES | {"cached_input_tokens": 0.3}, 0.0645),
        (RATES | {"cached_input_tokens": 0.3, "cache_write_tokens": 3.75}, 0.072),
        ("listed", 0.072),
    ],
)
def test_each_kind_of_token_has_its_price(price, dollars):
    assert dollars_of(price) == pytest.approx(dollars)


def test_the_bill_of_a_gateway_counts_over_the_list():
    assert dollars_of("listed", "unlisted", Decimal("0.5")) == 0.5


def test_a_call_is_priced_by_its_model_if_the_framework_has_no_figure():
    @tallystick.step(name="priced_from_the_list")
    async def call():
        LoopOptions(None, None, "listed").report(LISTED, 111_000, 100, cache=(100_000, 10_000))

    execute(lambda _agent: call())
    assert PROGRAM["usage"]["dollars"] == pytest.approx(0.072)


@pytest.mark.parametrize("price", ["listed", "cheap", {"cached_input_tokens": 1}, RATES | {"cached": 1}])
def test_an_unknown_price_is_refused(price):
    with pytest.raises(tallystick.Invalid, check=lambda error: error.metadata["field"] == "price"):
        dollars_of(price, "unlisted")
