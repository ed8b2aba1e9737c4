"""A request for which the provider may call a hosted MCP tool isn't sent twice without a decision."""

from contextlib import suppress

import pytest
from pydantic_ai import Agent, MCPServerTool, ModelHTTPError, capabilities
from pydantic_ai.models.fallback import FallbackModel

from tallystick.integrations.pydantic_ai import TallystickDurability
from tests.integrations.loop_checks import execute, held, refused
from tests.integrations.pydantic_ai.test_durable_jobs import Jobs, last, reply

pytestmark = pytest.mark.slow


class Provider(Jobs):
    """Only the job "batch" is polled."""

    async def request(self, _messages=None, settings=None, _parameters=None):
        self.sdk_retries = (settings or {}).get("max_retries")
        return await super().request()

    def continuation_delay(self, response):
        return 1 if response.provider_response_id == "batch" else None


def turn(model, *more, **options):
    hosted = capabilities.NativeTool(MCPServerTool(id="bank", url="http://127.0.0.1/mcp"))
    bot = Agent(model, name="bot", capabilities=[hosted, *more, TallystickDurability(**options)])

    async def body(_agent):
        return (await bot.run("go")).output

    return body


@pytest.mark.parametrize("is_continued", [False, True])
def test_such_a_request_gets_one_attempt(is_continued):
    model = Provider(*[reply("paused", "One", 3)] * is_continued, None, last("b", "ok"))
    with pytest.raises(ModelHTTPError):
        execute(turn(model, stream=False))
    assert (model.requests, model.sdk_retries) == (1 + is_continued, 0)


@pytest.mark.parametrize("by", ["retry", "RetryOnModelErrors", "ModelFallback"])
def test_the_run_is_held_before_it_is_sent_again(by):
    model, other = Provider(None, last("a", "ok")), Provider(last("a", "ok"))
    more = {
        "RetryOnModelErrors": [capabilities.RetryOnModelErrors(retry_on=ModelHTTPError)],
        "ModelFallback": [capabilities.ModelFallback(other)],
    }
    with held("hosted_call"):
        execute(turn(model, *more.get(by, ()), models={"other": other}), retries=by == "retry")
    assert (model.requests, other.requests) == (1, 0)


def test_a_paused_reply_continues_and_a_poll_keeps_its_attempts():
    model = Provider(reply("paused", "One", 3), reply("batch"), None, last("batch", "ok"))
    assert (execute(turn(model)), model.requests) == ("ok", 4)


def test_a_fallback_model_is_refused_before_its_request():
    with refused("AGENT_NOT_DURABLE"):
        execute(turn(FallbackModel(model := Provider(None), Provider())))
    assert model.requests == 0


@pytest.mark.parametrize(
    ("settings", "requests"),
    [
        ({"openai_native_tools": [{"type": "mcp"}]}, 1),
        ({"extra_body": {"tools": [{"type": "mcp"}]}}, 1),
        ({"extra_body": {"mcp_servers": [{"type": "url"}]}}, 1),
        ({"openai_native_tools": [{"type": "web_search"}]}, 2),
    ],
)
def test_a_hosted_tool_in_the_settings_counts_too(settings, requests):
    model = Provider(None, last("a", "ok"))
    bot = Agent(model, name="bot", model_settings=settings, capabilities=[TallystickDurability(stream=False)])

    async def body(_agent):
        with suppress(ModelHTTPError):
            await bot.run("go")

    execute(body)
    assert model.requests == requests
