"""Tests for all three adapters: a model call that is cut off or has no price doesn't escape a budget unnoticed."""

import asyncio

import pytest

import tallystick
from tests.integrations.durable_scenario import simulate
from tests.integrations.loop_checks import PROGRAM, replayed
from tests.simulated.workflows.harness import has_status, killed_afterwards

PRICE = {"input_tokens": 10_000, "output_tokens": 0}


@tallystick.workflow
async def leading(agent):
    await (await agent.client.agent("bob").start(replayed)).result()


def _declared(workflow, budget):
    return tallystick.workflow(name=workflow.name, budget=budget)(workflow.function)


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

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("cut", ["timeout", "broken", "cancel"])
    def test_reported_tokens_count_and_missing_ones_give_one_warning(self, cut):
        status, calls = ("cancelled", 1) if cut == "cancel" else ("failed", 3)
        assert self.outcome(cut, 100, status) == (calls, 0)
        assert self.outcome(cut, 0, status) == (0, 1)

    def warnings_after(self, cut, *, budget=10, price=PRICE, is_cancelled=False, after_s=3, **options):
        """Cut off a run's first execution. Return how many warnings of such calls it has once it has ended."""
        has_begun, is_first = asyncio.Event(), True

        async def stream():
            yield 100
            has_begun.set()
            await asyncio.sleep(100 if is_first and cut != "kill after the call" else 1)

        async def body(agent):
            async with asyncio.timeout(2 if is_first and cut == "timeout" else None):
                await self.say(agent, stream, price=price, **options)

        async def scenario(cluster, client):
            nonlocal is_first
            talk = replayed.with_options(budget={"dollars": budget}) if budget else replayed
            async with client.worker(replayed, grace_s=0) if cut == "stop" else killed_afterwards(cluster, replayed):
                run = await client.agent("ann").start(talk)
                await has_begun.wait()
                await cluster.sleep(after_s)
            is_first = False
            if cut == "timeout":
                await run.retry()
            if is_cancelled:
                await run.cancel()
            async with client.worker(replayed):
                await (has_status(run, "cancelled") if is_cancelled else run.result(timeout_s=100))
            return sum("cut off" in each for each in (await run.info()).warnings)

        PROGRAM["body"] = body
        return simulate(scenario)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("cut", ["kill", "stop"])
    def test_a_call_that_was_lost_with_its_worker_gives_the_warning(self, cut):
        assert self.warnings_after(cut) == 1

    def test_it_does_so_if_the_kill_comes_early_in_the_call(self):
        assert self.warnings_after("kill", after_s=0.05) == 1

    def test_it_does_so_even_if_a_cancel_prevents_the_next_attempt(self):
        assert self.warnings_after("kill", is_cancelled=True) == 1

    @pytest.mark.long
    def test_a_later_execution_does_not_warn_if_no_budget_misses_anything(self):
        assert self.warnings_after("kill after the call") == 0
        assert self.warnings_after("timeout") == 0
        assert self.warnings_after("kill", budget=None) == 0
        assert self.warnings_after("kill", price=dict.fromkeys(PRICE, 0)) == 0
        assert self.warnings_after("kill", price=dict.fromkeys(PRICE, 0), is_cancelled=True) == 0

    def test_a_timeout_before_the_first_token_gives_the_warning(self):
        assert self.outcome("silent", 0, "failed") == (0, 1)

    def test_the_budget_stops_the_attempts(self):
        assert self.outcome("timeout", 100, "cancelled", budget=2) == (2, 0)

    @pytest.mark.long
    def test_there_is_no_warning_if_no_budget_misses_anything(self):
        assert self.outcome("refused", 0, "failed") == (0, 0)
        assert self.outcome("broken", 0, "failed", budget=None) == (0, 0)
        assert self.outcome("broken", 0, "failed", price=dict.fromkeys(PRICE, 0)) == (0, 0)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("is_child", [False, True], ids=["own budget", "ancestor's budget"])
    def test_a_check_reports_an_added_budget_for_which_the_model_has_no_price(self, is_child):
        options = {}

        async def stream():
            yield 100

        async def body(agent):
            await self.say(agent, stream, **options)
            await agent.receive()
            await self.say(agent, stream, **options)

        def code(budget):
            return [_declared(leading, budget), replayed] if is_child else [_declared(replayed, budget)]

        async def scenario(cluster, client):
            async def problems(budget):
                return [each.problem for each in await client.check_runs(*code(budget)) if not each.is_safe]

            async with client.worker(leading, replayed):
                run = await client.agent("ann" if is_child else "bob").start(leading if is_child else replayed)
                await cluster.sleep(30)
            assert await problems(None) == await problems({"input_tokens": 1000}) == []
            options["price"] = PRICE
            assert await problems({"dollars": 5}) == []
            options.clear()
            (problem,) = await problems({"dollars": 5})
            assert "has no price" in problem
            async with client.worker(*code({"dollars": 5})):
                await client.agent("bob").send("again")
                with pytest.raises(tallystick.Invalid, match="has no price"):
                    await run.result(timeout_s=100)

        PROGRAM["body"] = body
        simulate(scenario)
