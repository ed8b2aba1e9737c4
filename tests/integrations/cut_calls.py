"""Tests for all three adapters: a model call that is cut off is counted, or its run gets a warning."""

import asyncio

import pytest

from tests.integrations.durable_scenario import simulate
from tests.integrations.loop_checks import PROGRAM, replayed
from tests.simulated.workflows.harness import has_status

PRICE = {"input_tokens": 10_000, "output_tokens": 0}


class CutCalls:
    async def say(self, agent, stream, **options):
        """Run an agent whose model streams an event for each number of input tokens that `stream()` yields."""
        raise NotImplementedError

    def outcome(self, cut, tokens, status, *, budget=10, price=PRICE):
        """Return the run's dollars and the number of its warnings of calls that were cut off."""
        has_begun = asyncio.Event()

        async def stream():
            if cut not in ("refused", "silent"):
                yield tokens
            has_begun.set()
            if cut in ("refused", "broken"):
                raise ConnectionError
            await asyncio.sleep(100)

        async def body(agent):
            await self.say(agent, stream, price=price, model_calls={"timeout_s": 5, "attempts": 3})

        async def scenario(_cluster, client):
            async with client.worker(replayed):
                talk = replayed.with_options(budget={"dollars": budget}) if budget else replayed
                run = await client.agent("ann").start(talk)
                await has_begun.wait()
                if cut == "cancel":
                    await run.cancel()
                await has_status(run, status)
                info = await run.info()
                return info.usage.get("dollars", 0), sum("cut off" in each for each in info.warnings)

        PROGRAM["body"] = body
        return simulate(scenario)

    @pytest.mark.parametrize("cut", ["timeout", "broken", "cancel"])
    def test_reported_tokens_count_and_missing_ones_give_one_warning(self, cut):
        status, calls = ("cancelled", 1) if cut == "cancel" else ("failed", 3)
        assert self.outcome(cut, 100, status) == (calls, 0)
        assert self.outcome(cut, 0, status) == (0, 1)

    def test_a_timeout_before_the_first_token_gives_the_warning(self):
        assert self.outcome("silent", 0, "failed") == (0, 1)

    def test_the_budget_stops_the_attempts(self):
        assert self.outcome("timeout", 100, "cancelled", budget=2) == (2, 0)

    def test_there_is_no_warning_if_no_budget_misses_anything(self):
        assert self.outcome("refused", 0, "failed") == (0, 0)
        assert self.outcome("broken", 0, "failed", budget=None) == (0, 0)
        assert self.outcome("broken", 0, "failed", price=dict.fromkeys(PRICE, 0)) == (0, 0)
