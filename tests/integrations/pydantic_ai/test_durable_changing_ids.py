"""A tool runs again after a wait, and has given an id to a step with `once_per`."""

from itertools import count

import pytest

import tallystick
from tests.integrations.durable_scenario import SCRIPTS, simulate, world
from tests.integrations.loop_checks import PROGRAM, replayed
from tests.integrations.pydantic_ai.test_durable import answer, bot


@tallystick.step(name="charge_line", once_per="line")
async def charge_line(line, *, effect_key):
    world.bank[effect_key] = line


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize("changes", [True, False])
def test_the_run_is_held_if_that_id_changes(changes, monkeypatch):
    monkeypatch.setitem(SCRIPTS, "go", [[("pay", 9)]])
    ids = count(1, int(changes))

    async def pay(amount: int) -> None:
        await charge_line(next(ids))
        await tallystick.current_run().agent.sleep(20)
        await charge_line(amount)

    async def scenario(cluster, client):
        async with client.worker(replayed):
            run = await client.agent("ann").start(replayed)
            await cluster.sleep(90)
            assert (await run.info()).is_held == changes
            if changes:
                await run.resolve("keep")
            await run.result(timeout_s=90)
        assert [*world.bank.values()] == [1, 9]

    PROGRAM["body"] = lambda _agent: answer(bot(pay), "go")
    simulate(scenario)
