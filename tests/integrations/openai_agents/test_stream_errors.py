"""An error that the provider sends within a stream gets further attempts only if it may pass."""

import agents
import openai
import pytest
from openai.types.responses import Response, ResponseError, ResponseErrorEvent, ResponseFailedEvent

from tallystick.integrations.openai_agents import run_agent_streamed
from tests.integrations.loop_checks import execute
from tests.integrations.openai_agents.test_hosted_requests import Provider, turn


class Failing(Provider):
    """Fails as OpenAI's client does for a body with an `error`, or as the SDK does after an event."""

    async def stream_response(self, *_, **__):
        self.requests += 1
        form, code = self.replies
        if form == "body":
            with openai.DefaultHttpxClient() as client:
                raise openai.APIError("no reply", client.build_request("POST", "http://provider"), body={"code": code})
        if form == "error":
            yield ResponseErrorEvent.model_construct(type=form, code=code)
        else:
            response = Response.model_construct(error=ResponseError.model_construct(code=code))
            yield ResponseFailedEvent.model_construct(type=form, response=response)
        raise agents.ModelBehaviorError("no reply")


@pytest.mark.parametrize(
    ("form", "code", "requests"),
    [
        ("body", "insufficient_quota", 1),
        ("body", "server_error", 2),
        ("body", "502", 2),
        ("error", "context_length_exceeded", 1),
        ("error", None, 2),
        ("response.failed", "invalid_prompt", 1),
        ("response.failed", "server_error", 2),
    ],
)
def test_its_code_decides(form, code, requests):
    run = turn(model := Failing(form, code), run=run_agent_streamed, model_calls={"attempts": 2})
    with pytest.raises(Exception, check=lambda error: "no reply" in str(error)):  # noqa: B017
        execute(run)
    assert model.requests == requests
