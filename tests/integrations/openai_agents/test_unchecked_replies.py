"""Turns that are cut off before their output guardrails have ended."""

import asyncio

import agents

from tallystick.integrations.openai_agents import TallystickSessions, run_agent, run_agent_streamed
from tests.integrations.openai_agents.test_durable import bot
from tests.integrations.unchecked_replies import UncheckedReplies


class TestPlain(UncheckedReplies):
    run = staticmethod(run_agent)

    async def turn(self, agent, text, check_s):
        @agents.output_guardrail
        async def check(*_):
            return await asyncio.sleep(check_s, agents.GuardrailFunctionOutput(None, tripwire_triggered=False))

        session = TallystickSessions(agent.client).session(agent.name)
        await self.run(bot().clone(output_guardrails=[check]), text, session=session)
        return str(await session.get_items())


class TestStreamed(TestPlain):
    run = staticmethod(run_agent_streamed)
