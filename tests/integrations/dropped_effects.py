"""A tool's later attempt ends before an effect that an earlier one has begun, or cleans up after a cancel."""

import asyncio
from contextlib import nullcontext, suppress

import pytest

import tallystick
from tests.integrations.durable_scenario import simulate, world
from tests.integrations.loop_checks import PROGRAM, HeldError, execute, held, outcome_of, pay_in_step, replayed
from tests.simulated.workflows.harness import has_status, killed_afterwards

ATTEMPTS = {"tool_calls": {"attempts": 3}}


async def with_own_key(amount):
    world.bank[tallystick.current_run().effect_key] = amount


@tallystick.step
async def in_inner_step(amount):
    await pay_in_step(amount)


@tallystick.step(name="pay_once_per_amount", once_per="amount")
async def with_once_per(amount, *, effect_key):
    world.bank[effect_key] = amount


async def with_message(amount):
    await tallystick.current_run().agent.client.agent("bank").send(amount)
    world.bank["message"] = amount


@tallystick.step
async def by_card(*, effect_key):
    if not world.bank:
        raise tallystick.GiveUp(ValueError("declined"))
    world.bank[effect_key] = "card"


@tallystick.step
async def fail_slowly():
    await asyncio.sleep(1)
    raise tallystick.GiveUp(ValueError("not found"))


@tallystick.step
async def refund_slowly(*, effect_key):
    await asyncio.sleep(3)
    world.bank[effect_key] = -5


class DroppedEffects:
    """A subclass has `call(tool, **options)`, which runs an agent that calls this tool once."""

    stops_after_cleanup = True
    """Whether a tool that has called a step after its error gets no further attempt. If it gets one, the run warns."""

    async def call_subagent(self, tool):
        await self.call(tool)

    def _attempt(self, pay, **options):
        async def body(_agent):
            with suppress(Exception):  # The frameworks differ in who gets the last error of a tool.
                await self.call(pay, tool_calls=ATTEMPTS["tool_calls"] | options)

        execute(body)

    @pytest.mark.long(keep=2)
    @pytest.mark.parametrize("effect", [pay_in_step, in_inner_step, with_once_per, with_message])
    @pytest.mark.parametrize("guard", ["returns", "passes"])
    def test_a_guard_that_stops_a_tool_after_its_payment_holds_the_run(self, effect, guard):
        async def pay() -> str:
            """Pay, and lose the connection the first time."""
            if world.bank and guard == "returns":
                return "refused"
            is_first = not world.bank
            await effect(5)
            if is_first:
                raise ConnectionError
            return "paid"

        with nullcontext() if guard == "passes" else held("missing_call"):
            self._attempt(pay)
        assert list(world.bank.values()) == [5]

    def test_so_does_one_that_stops_it_between_two_payments(self):
        async def pay() -> str:
            """Pay twice, and lose the connection."""
            await pay_in_step(1)
            if len(world.bank) == 2:
                return "refused"
            await pay_in_step(2)
            raise ConnectionError

        with held("missing_call"):
            self._attempt(pay)

    def test_and_after_a_kill(self):
        async def pay() -> str:
            """Pay, and wait for the receipt."""
            if not world.bank:
                await pay_in_step(5)
                await asyncio.Event().wait()
            return "refused"

        async def scenario(cluster, client):
            async with killed_afterwards(cluster, replayed):
                run = await client.agent("ann").start(replayed)
                await cluster.sleep(5)
                assert world.bank
            async with client.worker(replayed):
                await outcome_of(run)

        PROGRAM["body"] = lambda _agent: self.call(pay)
        with held("missing_call"):
            simulate(scenario)

    def test_a_later_attempt_may_fail_before_the_effect(self):
        attempts = []

        async def pay() -> str:
            """Lose the connection after the payment, and then before it."""
            attempts.append(len(attempts))
            if len(attempts) != 2:
                await with_own_key(5)
            if len(attempts) < 3:
                raise ConnectionError
            return "paid"

        self._attempt(pay)
        assert attempts == [0, 1, 2]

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

        self._attempt(pay)
        assert list(world.bank.values()) == [1]

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize(("first", "second"), [(with_own_key, pay_in_step), (pay_in_step, with_own_key)])
    def test_another_effect_in_place_of_the_first_is_not_made(self, first, second):
        async def pay() -> None:
            """Pay in another way after a lost connection."""
            await (second if world.bank else first)(5)
            if len(world.bank) == 1:
                raise ConnectionError

        with suppress(HeldError):
            self._attempt(pay)
        assert len(world.bank) == 1

    @pytest.mark.long
    def test_a_skipped_subagent_that_has_paid_holds_the_run(self):
        async def inner() -> None:
            """Pay."""
            await with_own_key(5)

        async def pay() -> None:
            """Let a subagent pay, and lose the connection."""
            if not world.bank:
                await self.call_subagent(inner)
                raise ConnectionError

        with held("missing_call"):
            self._attempt(pay)

    @pytest.mark.long
    def test_an_effect_beside_a_caught_error_is_not_missed(self):
        attempts = []

        async def twice():
            await pay_in_step(1)
            await pay_in_step(2)

        async def pay() -> None:
            """Pay beside a call that fails, and lose the connection the first time."""
            with suppress(ValueError):
                await asyncio.gather(fail_slowly(), twice())
            attempts.append(1)
            if len(attempts) == 1:
                raise ConnectionError

        self._attempt(pay)
        assert list(world.bank.values()) == [1, 2]

    @pytest.mark.long(keep=2)
    @pytest.mark.parametrize("fallback", [pay_in_step, with_own_key])
    def test_a_call_is_not_made_again_beside_its_fallback(self, fallback):
        attempts = []

        async def pay() -> None:
            """Pay by transfer if the card is declined, and lose the connection the first time."""
            attempts.append(1)
            try:
                await by_card()
            except ValueError:
                await fallback("transfer")
                if len(attempts) == 1:
                    raise ConnectionError  # noqa: B904 - it is a new error, and doesn't wrap the card's

        self._attempt(pay)
        is_stopped = self.stops_after_cleanup and fallback is pay_in_step
        assert (list(world.bank.values()), len(attempts)) == (["transfer"], 1 if is_stopped else 2)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("is_undone", [True, False])
    def test_no_attempt_follows_a_cleanup_unnoticed(self, is_undone):
        errors, attempts = [ConnectionError()], []

        async def pay() -> None:
            """Pay, and give the money back after an error."""
            attempts.append(1)
            await pay_in_step(5)
            try:
                if errors:
                    raise errors.pop()
            except ConnectionError:
                if is_undone:
                    await pay_in_step(-5)
                raise

        self._attempt(pay)
        is_stopped = self.stops_after_cleanup and is_undone
        assert (list(world.bank.values()), len(attempts)) == ([5, -5] if is_undone else [5], 1 if is_stopped else 2)
        codes = [each.rpartition(" ")[2] for each in PROGRAM["warnings"]]
        assert codes == (["[TURN_UNSAVED]"] if is_stopped else ["[STEPS_UNDONE]"] * is_undone)

    @pytest.mark.long
    def test_a_call_is_not_made_again_beside_a_fallback_that_has_timed_out(self):
        delays_s = [0, 60]

        async def pay() -> None:
            """Pay by transfer if the card is declined, and be slow the first time."""
            try:
                await by_card()
            except ValueError:
                await pay_in_step("transfer")
                await asyncio.sleep(delays_s.pop())

        self._attempt(pay, timeout_s=10)
        assert (list(world.bank.values()), delays_s) == (["transfer"], [])

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("is_step", [True, False])
    def test_a_cancelled_tool_whose_cleanup_fails_gives_a_warning_and_is_not_called_again(self, is_step):
        async def pay() -> None:
            """Pay, and fail to give the money back after a cancel."""
            world.bank[len(world.bank)] = 5
            try:
                await asyncio.Event().wait()
            finally:
                if is_step:
                    await fail_slowly()
                raise ConnectionError

        async def scenario(cluster, client):
            async with client.worker(replayed):
                run = await client.agent("ann").start(replayed)
                await cluster.sleep(5)
                await run.cancel()
                await has_status(run, "cancelled")
            # The SDK of OpenAI awaits a tool under `asyncio.shield`, which reports this error to the loop too.
            with suppress(ValueError):
                cluster.loop.failures.remove("ConnectionError exception in shielded future: ConnectionError()")
            return (await run.info()).warnings

        PROGRAM["body"] = lambda _agent: self.call(pay, **ATTEMPTS)
        assert sum("a cleanup may be incomplete" in each for each in simulate(scenario)) == 1
        assert list(world.bank.values()) == [5]

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("cut", ["cancel", "race", "timeout"])
    def test_the_cleanup_of_a_workflow_waits_for_that_of_its_tool(self, cut):
        async def pay() -> None:
            """Wait for a payment, and give the money back slowly."""
            try:
                await asyncio.Event().wait()
            finally:
                await refund_slowly()

        async def body(agent):
            try:
                if cut == "race":
                    await agent.first(turn=self.call(pay), late=agent.sleep(2))
                else:
                    with suppress(TimeoutError):
                        await asyncio.wait_for(self.call(pay), 2 if cut == "timeout" else None)
            finally:
                await pay_in_step(1)

        async def scenario(cluster, client):
            async with client.worker(replayed):
                run = await client.agent("ann").start(replayed)
                if cut == "cancel":
                    await cluster.sleep(5)
                    await run.cancel()
                await has_status(run, "cancelled" if cut == "cancel" else "done")

        PROGRAM["body"] = body
        simulate(scenario)
        assert list(world.bank.values()) == [-5, 1]
