"""A deploy changes an output validator while a run is open."""

import pytest
from pydantic_ai import ModelRetry

from tallystick.integrations.pydantic_ai import TallystickConversationStore
from tests.integrations.changed_checks import ChangedChecks
from tests.integrations.pydantic_ai import test_durable
from tests.integrations.pydantic_ai.test_durable import bot

pytestmark = pytest.mark.slow


class TestValidators(ChangedChecks):
    conversation = test_durable.TestScenario.conversation

    @pytest.fixture(params=[0, 1], ids=["no retry", "one retry"])
    def check(self, request):
        return request.param

    async def turn(self, agent, check, *, rejects):
        desk = bot()

        @desk.output_validator
        def validate(text: str) -> str:
            if rejects:
                raise ValueError("no") if check == "own error" else ModelRetry("no")
            return text

        async with (store := TallystickConversationStore(agent.client)).turn(agent.name) as conversation:
            result = await desk.run("twice", conversation=conversation, retries={"output": int(check == 1)})
            await store.save(result)
        return result.output
