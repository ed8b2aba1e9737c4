"""The warnings about what a tool has lost."""

import pytest
from pydantic_ai import Agent, Tool

import tallystick
from tallystick.integrations.pydantic_ai import TallystickDurability
from tests.integrations.dropped_effects import DroppedEffects
from tests.integrations.loop_checks import execute, held
from tests.integrations.pydantic_ai.test_durable_made_defaults import sending
from tests.integrations.tool_warnings import ToolWarnings

pytestmark = pytest.mark.slow


class TestWarnings(ToolWarnings, DroppedEffects):
    async def call(self, tool, context=None, timeout_s=None, **options):
        await sending({}, tools=[tool], tool_timeout=timeout_s, **options).run("go", deps=context)

    async def test_so_does_a_plain_tool(self, endpoints, namespace):
        await self.check_timeout_keeps_permit(endpoints, namespace, lambda push: push)


def test_a_retry_is_held_before_a_call_that_has_taken_its_key_skips_an_added_approval():
    async def pay() -> None:
        keys.append(tallystick.current_run().effect_key)
        if len(keys) == 1:
            raise ConnectionError

    async def body(_agent):
        tools = [Tool(pay, requires_approval=bool(keys))]
        await Agent("test", name="bot", tools=tools, capabilities=[TallystickDurability()]).run("go")

    keys = []
    with held("added_approval"):
        execute(body, retries=1)
    assert len(keys) == 1


def test_a_result_that_cannot_be_stored_is_reported_with_its_tool():
    async def connect() -> object:
        return object()

    async def body(_agent):
        with pytest.raises(Exception, match="the tool 'connect' has finished, but its result can't be stored"):
            await Agent("test", name="bot", tools=[connect], capabilities=[TallystickDurability()]).run("go")
        return "reported"

    assert execute(body) == "reported"
