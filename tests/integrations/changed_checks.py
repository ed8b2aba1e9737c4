"""A replay repeats a guardrail or validator, after a deploy has changed it or a kill has interrupted it."""

import asyncio

import pytest

import tallystick
from tests.integrations.deploys import is_held, repeat_until_it_goes_on
from tests.integrations.durable_scenario import SCRIPTS, simulate, world
from tests.integrations.loop_checks import PROGRAM, execute
from tests.simulated.workflows.harness import has_status, killed_afterwards, poll, shown_output

CODE = {}


@tallystick.step
async def pay_by_hand(*, effect_key):
    world.bank[effect_key] = "by hand"


@tallystick.step
async def close(outcome, *, effect_key): ...


@tallystick.workflow
async def with_fallback(agent):
    try:
        outcome = await CODE["turn"](agent, CODE["check"], rejects=CODE["rejects"])
    except Exception:  # noqa: BLE001 - each framework has its own errors
        await pay_by_hand()
        outcome = "rejected"
    await agent.receive()
    await close("")
    return outcome


@tallystick.workflow
async def with_cleanup(agent):
    await close("opened")
    try:
        await CODE["checked_turn"](CODE["verdict"])
    finally:
        await pay_by_hand()


def after_kill_in_tool(turn, then):
    """Kill the worker at the very start of a tool, and return `await then(run)` once a check refuses that tool.

    `turn(agent, tool, rejects=...)` runs an agent that calls the tool.
    """

    async def pay(amount: int) -> str:
        """Pay an amount."""
        has_begun.set()
        return await asyncio.sleep(60, f"booked {amount}")

    async def scenario(cluster, client):
        async with killed_afterwards(cluster, with_fallback):
            run = await client.agent("ann").start(with_fallback)
            await client.agent("ann").send("go on")
            await has_begun.wait()
        CODE["rejects"] = True
        async with client.worker(with_fallback):
            return await then(run)

    has_begun = asyncio.Event()
    CODE.update(turn=lambda agent, _check, rejects: turn(agent, pay, rejects=rejects), check="", rejects=False)
    return simulate(scenario)


class ChangedChecks:
    """A subclass has `turn(agent, check, rejects=...)`, which says "twice", and `conversation`.

    Its fixture `check` names the checks that reject a turn with an error of the framework. "own error" raises its own.
    `checked_turn(verdict)` streams a reply to "hi", and rejects it if `await verdict()` is true. It saves nothing.
    `guarded_turn(verdict)` says "go", and rejects that input in the same way.
    """

    status_after_own_error = "cancelled"

    async def _wait_and_deploy(self, cluster, client, check, *, rejects):
        CODE.update(turn=self.turn, check=check, rejects=not rejects)
        async with killed_afterwards(cluster, with_fallback):
            await has_status(run := await client.agent("ann").start(with_fallback), "waiting")
        CODE["rejects"] = rejects
        await client.agent("ann").send("go on")
        return run

    def _check_hold(self, check, monkeypatch, *, rejects):
        async def scenario(cluster, client):
            run = await self._wait_and_deploy(cluster, client, check, rejects=rejects)
            before = dict(world.bank), dict(world.begun)
            [checked] = await client.check_runs(with_fallback)
            assert not checked.is_safe
            async with client.worker(with_fallback):
                await is_held(run)
                CODE["rejects"] = not rejects  # This is a rollback.
                outcome = await run.result(timeout_s=300)
            assert (world.bank, world.begun) == before
            return outcome, "".join(await shown_output(run))

        monkeypatch.setattr("tallystick.workflows.hold.HOLD_S", 100)
        return simulate(scenario)

    @pytest.mark.long(keep=1)
    def test_a_stricter_check_holds_the_run_before_its_fallback(self, check, monkeypatch):
        assert self._check_hold(check, monkeypatch, rejects=True) == ("done: twice", "done: twice")

    @pytest.mark.long
    def test_so_does_a_check_that_now_raises_its_own_error(self, monkeypatch):
        assert self._check_hold("own error", monkeypatch, rejects=True) == ("done: twice", "done: twice")

    @pytest.mark.long
    def test_so_does_a_check_that_no_longer_raises_its_own_error(self, monkeypatch):
        assert self._check_hold("own error", monkeypatch, rejects=False)[0] == "rejected"

    @pytest.mark.long
    def test_a_person_can_let_the_fallback_happen(self, check):
        async def scenario(cluster, client):
            run = await self._wait_and_deploy(cluster, client, check, rejects=True)
            async with client.worker(with_fallback):
                assert await repeat_until_it_goes_on(run)
                return await run.result(timeout_s=60)

        assert simulate(scenario) == "rejected"
        assert list(world.bank.values()) == [3, 4, "by hand"]

    @pytest.mark.long(keep=1)
    def test_a_relaxed_check_does_not_revive_its_turn(self, check):
        async def scenario(cluster, client):
            run = await self._wait_and_deploy(cluster, client, check, rejects=False)
            before = dict(world.bank), dict(world.begun)
            async with client.worker(with_fallback):
                assert await run.result(timeout_s=30) == "rejected"
            assert (world.bank, world.begun, await shown_output(run)) == (*before, [])
            assert "done: twice" not in [each.text for each in await self.conversation(client, "ann")]

        simulate(scenario)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("delay_s", [0, 5])
    @pytest.mark.parametrize("stop", ["approval", "model call"])
    def test_a_stricter_check_of_the_input_holds_an_open_turn_that_has_paid(self, stop, delay_s, monkeypatch):
        async def has_paid():
            return ("go", 1) in (world.finished if stop == "approval" else world.begun)

        async def turn(_agent, _check, *, rejects):
            async def verdict():
                await asyncio.sleep(delay_s if rejects else 0)
                return rejects

            return await self.guarded_turn(verdict)

        async def scenario(cluster, client):
            async with killed_afterwards(cluster, with_fallback):
                run = await client.agent("ann").start(with_fallback)
                await poll(has_paid, within_s=20, what="the turn has paid")
                if stop == "approval":
                    await has_status(run, "waiting")
                    await client.answer(await anext(client.questions()), value=True)
            CODE["rejects"] = True
            async with client.worker(with_fallback):
                await is_held(run)

        monkeypatch.setitem(SCRIPTS, "go", [[("pay", 3)], [("refund", 4)]])
        CODE.update(turn=turn, check="", rejects=False)
        simulate(scenario)
        assert "by hand" not in world.bank.values()

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("outcome", ["rejects", "passes", "raises"])
    def test_a_cancel_after_a_kill_during_the_check_still_cleans_up(self, outcome):
        checks = []

        async def verdict():
            checks.append(outcome)
            if len(checks) == 1:
                await asyncio.Event().wait()
            if outcome == "raises":
                raise ValueError("no")
            return outcome == "rejects"

        async def is_checking():
            return bool(checks)

        async def scenario(cluster, client):
            async with killed_afterwards(cluster, with_cleanup):
                run = await client.agent("ann").start(with_cleanup)
                await poll(is_checking, within_s=20, what="the check has begun")
                await asyncio.sleep(1)  # This lets the simulated nodes store the output.
            await run.cancel()
            async with client.worker(with_cleanup):
                await has_status(run, self.status_after_own_error if outcome == "raises" else "cancelled")
            return "".join(await shown_output(run)), (await run.info()).warnings

        CODE.update(checked_turn=self.checked_turn, verdict=verdict)
        assert simulate(scenario) == ("done: hi" if outcome == "passes" else "", ())
        assert list(world.bank.values()) == ["by hand"]

    def test_a_reply_that_a_retry_accepts_is_in_the_output_again(self):
        executions = []

        async def verdict():
            return len(executions) == 1

        async def body(_agent):
            executions.append(1)
            await self.checked_turn(verdict)

        execute(body, retries=1)
        assert ("".join(PROGRAM["output"]), PROGRAM["warnings"]) == ("done: hi", ())
