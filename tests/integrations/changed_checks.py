"""A deploy changes a guardrail or validator while a run waits behind the turn that it has checked."""

import pytest

import tallystick
from tests.integrations.durable_scenario import shown_output, simulate, world
from tests.simulated.workflows.harness import has_status, killed_afterwards
from tests.simulated.workflows.test_deploys import is_held

CODE = {}
CHANGED = "no longer ends as it did before"


@tallystick.step
async def pay_by_hand(*, effect_key):
    world.bank[effect_key] = "by hand"


@tallystick.step
async def close(outcome, *, effect_key): ...


@tallystick.workflow(strict=True)
async def with_fallback(agent):
    try:
        outcome = await CODE["turn"](agent, CODE["check"], rejects=CODE["rejects"])
    except Exception:  # noqa: BLE001 - each framework has its own errors
        await pay_by_hand()
        outcome = "rejected"
    await agent.receive()
    await close("")
    return outcome


class ChangedChecks:
    """A subclass has `turn(agent, check, rejects=...)`, which says "twice", and `conversation`.

    Its fixture `check` names the checks that reject a turn with an error of the framework. "own error" raises its own.
    """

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
            assert not (await client.check_runs(with_fallback))[0].is_safe
            async with client.worker(with_fallback):
                assert CHANGED in (await is_held(run)).detail
                CODE["rejects"] = not rejects  # This is a rollback.
                outcome = await run.result(timeout_s=300)
            assert (world.bank, world.begun) == before
            assert sum(CHANGED in each for each in (await run.info()).warnings) == 1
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
                await is_held(run)
                await run.resolve("repeat")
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
            assert not any("without asking" in each for each in (await run.info()).warnings)
            assert "done: twice" not in [each.text for each in await self.conversation(client, "ann")]

        simulate(scenario)
