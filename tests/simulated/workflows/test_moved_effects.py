"""A deploy that gives an effect another form, such as a child run, doesn't repeat it unnoticed."""

import itertools

import pytest

import tallystick
from tallystick import ops
from tests.simulated.workflows.harness import happened, has_status, is_held, note, simulated

pytestmark = pytest.mark.slow

FORMS = ["step", "once", "write", "child"]
deployed = {}


@tallystick.step
async def pay(*, effect_key):
    happened.append("paid")


@tallystick.step(name="pay-once", once_per="order")
async def pay_once(order, *, effect_key):
    happened.append("paid")


@tallystick.workflow
async def pays(agent):
    await pay_once(7)


@tallystick.workflow
async def ticket(agent):
    for form in deployed["forms"]:
        match form:
            case "step":
                await pay()
            case "once":
                await pay_once(7)
            case "write":
                await agent.append(ops.increment("/paid", 1))
            case "child":
                await (await agent.client.agent("order").start(pays)).result()
            case _:
                await note(form)
    if await agent.receive() == "fail":
        raise LookupError
    await agent.receive()


async def after_deploy(cluster, client, old, new, message="go on"):
    deployed["forms"] = old
    run = await client.agent("a").start(ticket)
    await cluster.sleep(60)
    deployed["forms"] = new
    await client.agent("a").send(message)
    return run


@pytest.mark.parametrize(
    ("old", "new"),
    [
        *(([old], [new]) for old, new in itertools.permutations(FORMS, 2) if {old, new} != {"step", "once"}),
        (["draft", "once"], ["child"]),
    ],
)
@simulated()
async def test_a_strict_run_is_held_before_the_new_form(cluster, client, old, new):
    async with client.worker(ticket, pays, strict=True):
        run = await after_deploy(cluster, client, old, new)
        assert "without having asked for its stored call" in (await is_held(run)).detail
        assert happened.count("paid") == ("write" not in old)
        (checked,) = await client.check_runs(ticket, strict=True)
        assert not checked.is_safe
        await run.resolve("repeat")
        await client.agent("a").send("end")
        await run.result(timeout_s=60)


@pytest.mark.parametrize(
    ("old", "new"), [(["draft", "write"], ["step", "draft", "write"]), (["step"], ["step", "child"])]
)
@simulated()
async def test_an_effect_can_be_added_at_another_place(cluster, client, old, new):
    async with client.worker(ticket, pays, strict=True):
        run = await after_deploy(cluster, client, old, new)
        await client.agent("a").send("end")
        await run.result(timeout_s=60)
    assert (await run.info()).warnings == ()


@simulated()
async def test_a_run_that_is_not_strict_warns_even_if_it_fails(cluster, client):
    async with client.worker(ticket, pays):
        run = await after_deploy(cluster, client, ["once", "mail"], ["child", "mail"], "fail")
        await has_status(run, "failed")
    assert "passed over its stored call of pay-once" in str((await run.info()).warnings)


@tallystick.step
async def charge(order, *, effect_key):
    happened.append("paid")


@tallystick.step(identified_by="order")
async def charge_by_order(order, *, effect_key):
    happened.append("paid")


@tallystick.step(name="charge-moved", once_per="order")
async def charge_once(order, *, effect_key):
    happened.append("paid")


CHARGES = {"plain": charge, "identified": charge_by_order, "once": charge_once}


@tallystick.step
async def prepare(kind):
    await CHARGES[kind](7)


@tallystick.workflow(strict=True)
async def charges_later(agent, kind):
    await prepare(kind)
    await CHARGES[kind](await agent.receive())


@pytest.mark.parametrize("order", [7, 8])
@pytest.mark.parametrize("kind", CHARGES)
@simulated()
async def test_a_run_warns_if_an_effect_may_have_moved_out_of_a_finished_step(cluster, client, kind, order):
    async with client.worker(charges_later):
        await has_status(run := await client.agent("a").start(charges_later, kind), "waiting")
        await client.agent("a").send(order)
        await run.result(timeout_s=60)
    is_repeated = order == 7 and kind != "once"
    assert happened.count("paid") == (1 if (order, kind) == (7, "once") else 2)
    assert ["has happened twice" in each for each in (await run.info()).warnings] == [True] * is_repeated
