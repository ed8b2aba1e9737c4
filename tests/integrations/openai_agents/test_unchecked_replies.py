"""Turns that are cut off before their output guardrails have ended."""

import asyncio

import agents
import pytest

from tallystick.integrations.openai_agents import TallystickSessions, run_agent, run_agent_streamed
from tests.integrations.openai_agents import test_durable
from tests.integrations.openai_agents.test_durable import bot
from tests.integrations.unchecked_replies import UncheckedReplies, check_interrupted_prompt


class TestPlain(UncheckedReplies):
    run = staticmethod(run_agent)

    async def turn(self, agent, text, check_s):
        @agents.output_guardrail
        async def check(*_):
            return await asyncio.sleep(check_s, agents.GuardrailFunctionOutput(None, tripwire_triggered=False))

        session = TallystickSessions(agent.client).session(agent.name)
        await self.run(bot().clone(output_guardrails=[check]), text, session=session)
        return str(await session.get_items())

    @pytest.mark.parametrize("check_s", [0, 100])
    def test_an_interrupted_message_is_saved_only_once_its_guardrail_has_passed_it(self, check_s):
        @agents.input_guardrail
        async def check(*_):
            return await asyncio.sleep(check_s, agents.GuardrailFunctionOutput(None, tripwire_triggered=False))

        def turn(agent):
            session = TallystickSessions(agent.client).session(agent.name)
            return self.run(bot().clone(input_guardrails=[check]), "hi", session=session)

        check_interrupted_prompt(turn, test_durable.TestScenario().conversation, is_saved=check_s == 0)


class TestStreamed(TestPlain):
    run = staticmethod(run_agent_streamed)
