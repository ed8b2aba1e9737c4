"""Cached tokens, service tiers and web searches cost what the provider bills for them."""

import pytest
from agents import Agent, ModelResponse, ModelSettings, Usage
from agents.testing import ScriptedModel, assistant_message
from agents.usage import deserialize_usage
from openai.types.responses import ResponseFunctionWebSearch, ResponseUsage

import tallystick
from tallystick.integrations.openai_agents import run_agent, run_agent_streamed
from tests.integrations.loop_checks import PROGRAM, execute
from tests.integrations.openai_agents.test_hosted_requests import OK, Provider, turn


class Billing(Provider):
    model = "gpt-5-mini"

    async def get_response(self, **_):
        return ModelResponse(await self._next(), Usage(requests=1, input_tokens=100_000), None)

    async def stream_response(self, *_, **__):
        async for event in super().stream_response():
            event.response.usage = ResponseUsage.model_construct(
                input_tokens=100_000, output_tokens=0, total_tokens=100_000
            )
            yield event


@pytest.mark.parametrize("run", [run_agent, run_agent_streamed])
def test_cached_tokens_have_their_own_price(run):
    usage = deserialize_usage({"requests": 1, "input_tokens": 9, "input_tokens_details": {"cached_tokens": 5}})
    bot = Agent("bot", model=ScriptedModel([[assistant_message("ok")]], default_usage=usage))

    async def body(_agent):
        await run(bot, "go", price={"input_tokens": 1e7, "output_tokens": 0, "cached_input_tokens": 1e6})

    execute(body)
    assert PROGRAM["usage"]["dollars"] == 45


@pytest.mark.parametrize("run", [run_agent, run_agent_streamed])
@pytest.mark.parametrize(
    ("tier", "actions", "searches"), [("flex", [], 0), ("auto", ["search", "open_page", "search"], 2)]
)
def test_a_listed_price_has_the_tier_and_the_searches(run, tier, actions, searches):
    prices = pytest.importorskip("genai_prices")
    search = {"type": "web_search_call", "status": "completed"}
    items = [
        ResponseFunctionWebSearch(id=str(at), action={"type": each, "query": "q"}, **search)
        for at, each in enumerate(actions)
    ]
    model = Billing([*items, *OK])

    execute(turn(model, None, run, ModelSettings(extra_args={"service_tier": tier}), price="listed"))

    used = prices.Usage(input_tokens=100_000, web_searches=searches)
    expected = prices.calc_price(used, model.model, price_context={"service_tier": tier}).total_price
    assert expected != prices.calc_price(prices.Usage(input_tokens=100_000), model.model).total_price
    assert PROGRAM["usage"]["dollars"] == pytest.approx(float(expected))


def test_a_model_that_is_not_listed_is_refused_before_its_request():
    pytest.importorskip("genai_prices")
    (model := Provider(OK)).model = "prod-deployment"
    with pytest.raises(tallystick.Invalid, check=lambda error: error.metadata["field"] == "price"):
        execute(turn(model, price="listed"))
    assert model.requests == 0
