"""A run goes back and forth between two prompts, as in a rollback, or while old and new workers take turns."""

import pytest

import tallystick
from tests.simulated.workflows.harness import happened, simulated
from tests.simulated.workflows.test_deploys import is_held
from tests.simulated.workflows.test_replaced_steps import prompt, send, sent, waiting, write

pytestmark = pytest.mark.slow


@tallystick.step(name="alternating_pay", once_per="order")
async def pay_once(order, amount, *, effect_key):
    happened.append(amount)


@tallystick.step
async def pay_by_arguments(amount, *, effect_key):
    happened.append(amount)


@tallystick.step
async def book(amount, *, effect_key):
    happened.append(f"booked {amount}")


PAYMENTS = {"once_per": lambda amount: pay_once(7, amount), "identified_by": send, "plain": pay_by_arguments}


async def refund(agent, how, *, books=True):
    amount = await write(prompt())
    for _ in range(2):
        await agent.sleep(100)
    await PAYMENTS[how](amount)
    await agent.sleep(100)
    if books:
        await book(amount)
    return amount


strict = tallystick.workflow(name="alternating_strict", strict=True)(refund)
lenient = tallystick.workflow(name="alternating_lenient")(refund)


async def continued_by(cluster, client, workflow, prompts, how, **options):
    """Begin a run with the old prompt, and let each of the others take it past one wait."""
    run = await waiting(client, workflow, how, **options)
    for each in prompts.split():
        happened.append(f"{each} prompt")
        await cluster.sleep(110)
    return run


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("how", ["once_per", "identified_by"])
@pytest.mark.parametrize("prompts", ["new new old", "new old new", "old old new", "old new old"])
@simulated()
async def test_a_strict_run_is_held_until_it_has_the_result_that_it_has_paid(cluster, client, prompts, how):
    paid = prompts.split()[1]
    async with client.worker(strict):
        run = await continued_by(cluster, client, strict, prompts, how)
        assert "may disagree" in (await is_held(run)).detail
        happened.append(f"{paid} prompt")
        assert await run.result(timeout_s=600) == paid
    assert (sent(), (await run.info()).warnings) == ([paid, f"booked {paid}"], ())


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("prompts", ["new old old", "old new new", "new new new"])
@simulated()
async def test_a_change_before_the_payment_holds_no_run(cluster, client, prompts):
    async with client.worker(strict):
        run = await continued_by(cluster, client, strict, prompts, "once_per")
        paid = await run.result(timeout_s=60)
    assert (sent(), (await run.info()).warnings) == ([paid, f"booked {paid}"], ())


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("prompts", ["new new old", "new old new"])
@pytest.mark.parametrize(("workflow", "books"), [(strict, False), (lenient, True)])
@simulated()
async def test_a_run_that_is_not_held_gets_a_warning(cluster, client, prompts, workflow, books):
    async with client.worker(workflow):
        run = await continued_by(cluster, client, workflow, prompts, "once_per", books=books)
        assert [await run.result(timeout_s=60)] != sent()[:1]
    assert any("agree" in each for each in (await run.info()).warnings)


@pytest.mark.parametrize("prompts", ["old old new", "new new old"])
@simulated()
async def test_keep_alone_warns_that_later_effects_get_the_other_result(cluster, client, prompts):
    async with client.worker(strict):
        run = await continued_by(cluster, client, strict, prompts, "plain")
        await is_held(run)
        await run.resolve("keep")
        await run.result(timeout_s=600)
    assert ["Check that they agree" in each for each in (await run.info()).warnings] == [True]


@simulated()
async def test_the_check_fails_before_a_rollback_that_contradicts_a_payment(cluster, client):
    async with client.worker(strict):
        await continued_by(cluster, client, strict, "new new", "once_per")
    assert [each.is_safe for each in await client.check_runs(strict)] == [True]
    happened.append("old prompt")
    [check] = await client.check_runs(strict)
    assert "gets its earlier result back" in check.problem
