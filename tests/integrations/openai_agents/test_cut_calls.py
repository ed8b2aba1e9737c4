"""The usage of model calls that are cut off."""

import pytest
from agents import Agent, Model
from agents.testing import assistant_message
from openai.types.responses import ResponseCompletedEvent, ResponseInProgressEvent

from tallystick.integrations.openai_agents import run_agent_streamed
from tests.integrations.cut_calls import CutCalls

pytestmark = pytest.mark.slow


class TestCutCalls(CutCalls):
    async def say(self, _agent, stream, **options):
        class Streaming(Model):
            get_response = None

            async def stream_response(self, *_args, **_options):
                async for tokens in stream():
                    used = {"input_tokens": tokens, "output_tokens": 0, "total_tokens": tokens}
                    response = {"usage": used if tokens else None}
                    yield ResponseInProgressEvent.model_construct(type="response.in_progress", response=response)
                response["output"] = [assistant_message("Well").model_dump()]
                yield ResponseCompletedEvent.model_construct(type="response.completed", response=response)

        await run_agent_streamed(Agent(name="bot", model=Streaming()), "go", **options)
