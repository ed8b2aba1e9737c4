"""The warnings about what a tool has lost."""

import pytest
from agents import Agent, function_tool

from tests.integrations.openai_agents.test_durable import answer, calling
from tests.integrations.tool_warnings import ToolWarnings

pytestmark = pytest.mark.slow


class TestWarnings(ToolWarnings):
    async def call(self, tool, context=None, timeout_s=None, **options):
        bot = Agent(name="bot", model=calling(tool.__name__), tools=[function_tool(tool, timeout=timeout_s)])
        await answer(bot, context=context, **options)
