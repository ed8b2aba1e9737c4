"""A run goes back and forth between two prompts, as in a rollback, or while old and new workers take turns."""

import pytest

import tallystick
from tests.simulated.workflows.harness import happened, is_held, simulated
from tests.simulated.workflows.test_replaced_steps import answer, prompt, send, sent, waiting, write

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


async def continued_by(cluster, client, workflow, prompts, *args, **options):
    """Begin a run with the old prompt, and let each of the others take it past one wait."""
    run = await waiting(client, workflow, *args, **options)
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


@tallystick.step
async def think(prompt, item):
    return f"{prompt.split()[0]} {item}"


@tallystick.workflow(strict=True)
async def pays_items(agent):
    for item in "ab":
        await pay_by_arguments(await think(prompt(), item))
        await agent.ask(f"Is {item} right?")
        for _ in range(2):
            await agent.sleep(1000)


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("woken_by", ["answer", "sleep"])
@pytest.mark.parametrize("deployed", ["new prompt", "old but reworded prompt"])
@simulated()
async def test_a_result_from_before_a_rollback_is_not_taken_for_that_of_the_next_item(
    cluster, client, deployed, woken_by
):
    async with client.worker(pays_items):
        run = await waiting(client, pays_items)
        if woken_by == "answer":
            happened.append(deployed)
            await answer(client)
        else:
            await answer(client)
            await cluster.sleep(500)
            happened.append(deployed)
            await cluster.sleep(500)
        await cluster.sleep(50)
        happened.append("old prompt")
        await cluster.sleep(2500)
        info = await run.info()
        assert not info.is_held, info.detail
        await answer(client)
        await run.result(timeout_s=2100)
    assert (sent(), (await run.info()).warnings) == (["old a", "old b"], ())


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("last", ["old, third prompt", "old, second prompt"])
@simulated()
async def test_nor_is_a_result_from_between_several_deploys(cluster, client, last):
    async with client.worker(pays_items):
        happened.append("old, first prompt")
        run = await waiting(client, pays_items)
        happened.append("old, second prompt")
        await answer(client)
        await cluster.sleep(500)
        for each in ("old, third prompt", last):
            happened.append(each)
            await cluster.sleep(1000)
        info = await run.info()
        assert not info.is_held, info.detail
        await answer(client)
        await run.result(timeout_s=2100)
    assert (sent(), (await run.info()).warnings) == (["old, a", "old, b"], ())


@simulated()
async def test_a_third_prompt_with_the_first_result_does_not_contradict_a_payment(cluster, client):
    async with client.worker(strict):
        run = await continued_by(cluster, client, strict, "new new", "once_per")
        happened.append("old but reworded prompt")
        await cluster.sleep(110)
        assert "may disagree" in (await is_held(run)).detail
    assert sent() == ["new"]


@tallystick.workflow(strict=True)
async def gains_a_call(agent):
    if prompt() != "old prompt":
        await think(prompt(), "added")
        await agent.sleep(10, key="added")
    await think("old prompt", "first")
    await agent.sleep(100)
    await book(await agent.ask("Book it?"))


@simulated()
async def test_an_added_call_is_not_taken_for_a_rolled_back_one_when_it_changes(cluster, client):
    async with client.worker(gains_a_call):
        run = await continued_by(cluster, client, gains_a_call, "new new")
        happened.append("third prompt")
        await answer(client)
        assert "may be about the earlier result" in (await is_held(run)).detail
