"""The guards for deploys also cover the runs that 0.3.0 has begun, which marked no effects and noted no waits."""

from contextlib import contextmanager

import pytest

import tallystick
from tests.simulated.workflows.harness import happened, simulated
from tests.simulated.workflows.test_deploys import before_deploy, code, deployed, finished, is_held, think

pytestmark = pytest.mark.slow


@pytest.fixture(params=["0.3.0", "this version"])
def first_worker(request, monkeypatch):
    code.prompt = "old"

    @contextmanager
    def storing():
        with monkeypatch.context() as patch:
            if request.param == "0.3.0":
                patch.setattr("tallystick.runs.origin.Origin.cause", "")
                patch.setattr("tallystick.workflows.progress.Progress.note_waits", lambda _: None)
            yield

    return storing


@tallystick.step
async def pay_by_bank(*, effect_key):
    happened.append("bank")


@tallystick.step
async def pay_by_card(*, effect_key):
    happened.append("card")


async def switches(_):
    await (pay_by_bank if code.prompt == "old" else pay_by_card)()


def pays_if(prompt):
    async def body(_):
        if await think(code.prompt) == prompt:
            await pay_by_bank()

    return body


@simulated()
async def test_a_run_is_held_if_another_effect_takes_the_place_of_a_stored_one(cluster, client, first_worker):
    with first_worker():
        run = await before_deploy(client, switches)
    async with client.worker(deployed, strict=True):
        assert "If one effect replaces the other, both happen" in (await is_held(run)).detail
        assert happened == ["bank"]
        await run.resolve("repeat")
        await run.result(timeout_s=60)
    assert happened == ["bank", "card"]


@simulated()
async def test_a_run_is_held_before_it_pays_what_it_had_declined(cluster, client, first_worker):
    with first_worker():
        run = await before_deploy(client, pays_if("new"))
    async with client.worker(deployed, strict=True):
        assert "may act on a matter that was settled" in (await is_held(run)).detail
        await run.resolve("keep", call="test_deploys.think")
        await run.result(timeout_s=60)
    assert (happened, (await run.info()).warnings) == ([], ())


@simulated()
async def test_a_run_warns_if_it_declines_what_it_had_paid(cluster, client, first_worker):
    with first_worker():
        run = await before_deploy(client, pays_if("old"))
    await finished(client, run)
    assert ["ended without asking for its stored call" in each for each in (await run.info()).warnings] == [True]


@simulated()
async def test_a_changed_result_may_lead_to_an_effect_after_the_wait(cluster, client, first_worker):
    async def body(agent):
        await think(code.prompt)
        await agent.receive()
        await pay_by_bank()

    with first_worker():
        run = await before_deploy(client, body)
    await client.agent("a").send("end")
    await finished(client, run)
    assert happened == ["bank"]
