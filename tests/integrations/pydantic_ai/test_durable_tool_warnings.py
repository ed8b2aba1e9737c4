"""The warnings about what a tool has lost."""

import pytest

from tests.integrations.pydantic_ai.test_durable_made_defaults import sending
from tests.integrations.tool_warnings import ToolWarnings

pytestmark = pytest.mark.slow


class TestWarnings(ToolWarnings):
    async def call(self, tool, context=None, timeout_s=None, **options):
        await sending({}, tools=[tool], tool_timeout=timeout_s, **options).run("go", deps=context)
