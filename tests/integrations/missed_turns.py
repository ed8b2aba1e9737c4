"""Tests of a turn that is retried after its conversation has got another turn."""

import asyncio

import pytest

import tallystick
from tests.integrations.deploys import is_held
from tests.integrations.durable_scenario import simulate, world
from tests.integrations.loop_checks import PROGRAM, replayed
from tests.simulated.workflows.harness import has_status


@tallystick.workflow
async def other(agent, text):
    await PROGRAM["turn"](agent, text)


class MissedTurns:
    """A subclass has `saved_turn(agent, text)`, which continues the conversation of its agent."""

    def _retry_after(self, later, then, deadline_s):
        """A turn that pays twice is cut off, the `later` turns are saved, and `then(run)` follows the retry."""

        async def body(agent):
            async with asyncio.timeout(deadline_s if world.is_down else None):
                await self.saved_turn(agent, "twice")

        async def scenario(_cluster, client):
            async with client.worker(replayed):
                await client.agent("ann").run(other, "hi")
                await has_status(run := await client.agent("ann").start(replayed), "failed")
                world.is_down = False
                for text in later:
                    await client.agent("ann").run(other, text)
                await run.retry()
                await then(run)
                PROGRAM["warnings"] = (await run.info()).warnings

        PROGRAM.update(body=body, turn=self.saved_turn)
        return simulate(scenario)

    @pytest.mark.slow
    @pytest.mark.parametrize("deadline_s", [0.7, 4.5])  # That is during the first reply, or the second payment.
    def test_a_retry_is_held_before_a_call_that_a_later_turn_has_made(self, deadline_s):
        async def check(run):
            assert (await is_held(run)).divergence.code == "missed_turn"
            assert {world.begun[key] for key in world.bank} == {1}
            assert len(world.bank) == (2 if deadline_s < 1 else 4)

        self._retry_after(["twice"], check, deadline_s)

    @pytest.mark.slow
    def test_that_retry_continues_after_a_decision(self):
        async def decide(run):
            await is_held(run)
            await run.resolve("repeat")
            await run.result()

        self._retry_after(["twice"], decide, 0.7)
        assert list(world.bank.values()) == [3, 4, 3, 4]

    @pytest.mark.slow
    @pytest.mark.parametrize("deadline_s", [0.7, 4.5])
    @pytest.mark.parametrize("later", [[], ["hello"]])
    def test_a_retry_that_calls_a_tool_passes_any_other_later_turn(self, later, deadline_s):
        self._retry_after(later, lambda run: run.result(), deadline_s)
        assert sum("keeps the note that a tool call" in each for each in PROGRAM["warnings"]) == (deadline_s > 1)
