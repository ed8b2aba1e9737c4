"""A no holds if a deploy removes its question from a step."""

from contextlib import suppress

import pytest

import tallystick
from tests.simulated.workflows.harness import happened, killed_afterwards, simulated
from tests.wait import until

pytestmark = pytest.mark.slow

deployed = {}


async def confirm():
    return not deployed["question"] or await tallystick.current_run().agent.ask(deployed["question"])


confirm_in_step = tallystick.step(confirm)


@tallystick.step
async def pay(*, effect_key):
    happened.append(effect_key)


async def pays_after_step():
    return await confirm_in_step() and await pay()


@tallystick.step
async def pays_in_step():
    with suppress(tallystick.Invalid):
        return await confirm() and await pay()


@tallystick.step
async def drops_inner_step():
    return (not deployed["question"] or await confirm_in_step()) and await pay()


@tallystick.step
async def reads_key():
    return await confirm() and happened.append(tallystick.current_run().effect_key)


@tallystick.step
async def reads_key_first():
    key = tallystick.current_run().effect_key
    return await confirm() and happened.append(key)


@tallystick.step
async def takes_key(*, effect_key):
    return await confirm() and happened.append(effect_key)


async def program(_agent):
    return await deployed["body"]()


order = tallystick.workflow(program)


async def answered_without_worker(cluster, client, body, *, answer=False, question=""):
    deployed.update(body=body, question="Pay?")
    async with killed_afterwards(cluster, order):
        run = await client.agent("ann").start(order)
        asked = await until(lambda: anext(client.questions(), None))
    await client.answer(asked.id, answer)
    deployed["question"] = question
    return run


@pytest.mark.parametrize("body", [pays_after_step, pays_in_step, drops_inner_step, reads_key])
@simulated()
async def test_a_strict_run_fails_before_the_effect_until_the_question_is_back(cluster, client, body):
    run = await answered_without_worker(cluster, client, body)
    async with client.worker(order, strict=True):
        for question in ("", "Pay?"):
            with pytest.raises(tallystick.Invalid, match="no longer reaches"):
                await run.result(timeout_s=60)
            deployed["question"] = question
            await run.retry()
        assert await run.result(timeout_s=60) is False
    assert not happened


@pytest.mark.long(keep=3)
@pytest.mark.parametrize(
    ("body", "is_strict", "change", "payments", "warnings"),
    [
        (pays_after_step, False, {}, 1, 1),
        (takes_key, True, {}, 1, 1),
        (reads_key_first, True, {"question": "Pay?"}, 0, 0),
        (takes_key, True, {"question": "Pay?"}, 0, 0),
        (reads_key, True, {"answer": True}, 1, 0),
    ],
)
@simulated()
async def test_other_runs_warn_only_if_they_skip_a_no(cluster, client, body, is_strict, change, payments, warnings):
    run = await answered_without_worker(cluster, client, body, **change)
    async with client.worker(order, strict=is_strict):
        await run.result(timeout_s=60)
    assert (len(happened), len((await run.info()).warnings)) == (payments, warnings)


@simulated()
async def test_a_question_with_another_text_is_asked_after_a_warning(cluster, client):
    run = await answered_without_worker(cluster, client, drops_inner_step, question="Pay now?")
    async with client.worker(order, strict=True):
        await client.answer((await until(lambda: anext(client.questions(), None))).id, value=True)
        await run.result(timeout_s=60)
    assert (len(happened), len((await run.info()).warnings)) == (1, 1)


@simulated()
async def test_a_plain_run_warns(cluster, client, caplog):
    @tallystick.step
    async def may_pay():
        return not deployed["question"] or await tallystick.current_run().agent.ask("Pay?", timeout_s=0)

    deployed.update(body=may_pay, question="Pay?")
    with pytest.raises(TimeoutError):
        await client.agent("ann").run(program)
    await client.answer((await anext(client.questions())).id, value=False)
    deployed["question"] = ""
    assert await client.agent("ann").run(program)
    assert "may_pay no longer reaches" in caplog.text
