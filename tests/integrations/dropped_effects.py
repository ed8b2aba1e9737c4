"""A tool's later attempt ends before an effect that an earlier one has begun."""

import asyncio
from contextlib import suppress

import pytest

import tallystick
from tests.integrations.durable_scenario import simulate, world
from tests.integrations.loop_checks import PROGRAM, execute, pay_in_step, replayed
from tests.simulated.workflows.harness import killed_afterwards

DROPPED = "tool/pay had begun an effect in an earlier attempt"
ATTEMPTS = {"tool_calls": {"attempts": 3}}


async def with_own_key(amount):
    world.bank[tallystick.current_run().effect_key] = amount


@tallystick.step
async def in_inner_step(amount):
    await pay_in_step(amount)


class DroppedEffects:
    """A subclass has `call(tool, **options)`, which runs an agent that calls this tool once."""

    def _warnings_of(self, pay):
        async def body(_agent):
            with suppress(Exception):  # The frameworks differ in who gets the last error of a tool.
                await self.call(pay, **ATTEMPTS)

        execute(body)
        return [each for each in PROGRAM["warnings"] if "had begun" in each]

    @pytest.mark.long(keep=2)
    @pytest.mark.parametrize("effect", [with_own_key, pay_in_step, in_inner_step])
    @pytest.mark.parametrize("guard", ["returns", "raises", "passes"])
    def test_a_guard_that_stops_a_tool_after_its_payment_gives_a_warning(self, effect, guard):
        async def pay() -> str:
            """Pay, and lose the connection the first time."""
            if world.bank and guard == "returns":
                return "refused"
            if world.bank and guard == "raises":
                raise ValueError("refused")
            is_first = not world.bank
            await effect(5)
            if is_first:
                raise ConnectionError
            return "paid"

        assert [DROPPED in each for each in self._warnings_of(pay)] == [True] * (guard != "passes")
        assert list(world.bank.values()) == [5]

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("second", [pay_in_step, with_own_key])
    def test_so_does_one_that_stops_it_between_two_payments(self, second):
        async def pay() -> str:
            """Pay twice, and lose the connection."""
            await pay_in_step(1)
            if len(world.bank) == 2:
                return "refused"
            await second(2)
            raise ConnectionError

        assert [DROPPED in each for each in self._warnings_of(pay)] == [True]

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("effect", [with_own_key, pay_in_step])
    def test_and_after_a_kill(self, effect):
        async def pay() -> str:
            """Pay, and wait for the receipt."""
            if not world.bank:
                await effect(5)
                await asyncio.Event().wait()
            return "refused"

        async def scenario(cluster, client):
            async with killed_afterwards(cluster, replayed):
                run = await client.agent("ann").start(replayed)
                await cluster.sleep(5)
                assert world.bank
            async with client.worker(replayed):
                await run.result(timeout_s=60)
            return (await run.info()).warnings

        PROGRAM["body"] = lambda _agent: self.call(pay)
        assert [DROPPED in each for each in simulate(scenario)] == [True]

    def test_a_later_attempt_that_reaches_the_effect_withdraws_the_warning(self):
        attempts = []

        async def pay() -> str:
            """Lose the connection after the payment, and then before it."""
            attempts.append(len(attempts))
            if len(attempts) != 2:
                await with_own_key(5)
            if len(attempts) < 3:
                raise ConnectionError
            return "paid"

        assert (self._warnings_of(pay), attempts) == ([], [0, 1, 2])

    @pytest.mark.long
    def test_an_effect_that_handled_an_error_is_not_expected_again(self):
        async def pay() -> str:
            """Report a lost connection with a payment."""
            try:
                if not world.bank:
                    raise ConnectionError  # noqa: TRY301
            except ConnectionError:
                await pay_in_step(1)
                raise
            return "paid"

        assert (self._warnings_of(pay), list(world.bank.values())) == ([], [1])
