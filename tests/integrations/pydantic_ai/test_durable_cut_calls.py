"""The usage of model calls that are cut off."""

from contextlib import asynccontextmanager

import pytest
from pydantic_ai import Agent
from pydantic_ai.models.function import FunctionModel

from tallystick.integrations.pydantic_ai import TallystickDurability
from tests.integrations.cut_calls import CutCalls

pytestmark = pytest.mark.slow


class TestCutCalls(CutCalls):
    async def say(self, _agent, stream, **options):
        reported = []

        async def texts(*_):
            async for tokens in stream():
                reported.append(tokens)
                yield ""  # `FunctionModel` would estimate the tokens of any other text.
            yield "Well"

        class Streaming(FunctionModel):
            @asynccontextmanager
            async def request_stream(self, *args):
                async with super().request_stream(*args) as response:
                    response.usage.input_tokens = reported.pop()
                    yield response

        await Agent(Streaming(stream_function=texts), name="bot", capabilities=[TallystickDurability(**options)]).run(
            "go"
        )
