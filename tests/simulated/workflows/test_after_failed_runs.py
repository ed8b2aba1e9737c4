"""What a failed run and the later runs of its agent do to each other."""

import asyncio

import pytest

import tallystick
from tallystick import Mutation, ops
from tallystick._warnings import WarningCode
from tallystick.runs.questions import is_asked_by_tallystick
from tests.simulated.workflows.harness import (
    codes_of,
    happened,
    has_happened,
    has_status,
    is_held,
    killed_afterwards,
    note,
    simulated,
    warning_codes,
)

pytestmark = pytest.mark.slow


@tallystick.workflow
async def saves(agent, text, reads_again):
    state = await agent.get_state()
    if not happened:
        happened.append("failed")
        raise ValueError
    state = await agent.get_state() if reads_again else state
    await agent.save({**state, text: 1})
    await agent.save({**state, text: 2})


@pytest.mark.parametrize("reads_again", [True, False])
@simulated()
async def test_a_retry_saves_only_its_own_changes(cluster, client, reads_again):
    agent = client.agent("a")
    async with client.worker(saves):
        await has_status(run := await agent.start(saves, "first", reads_again), "failed")
        await has_status(await agent.start(saves, "later", reads_again), "done")
        await run.retry()
        await run.result(timeout_s=60)
    assert await agent.get_state() == {"first": 2, "later": 2}


WRITES = {
    "update": lambda agent, total: agent.update({"total": total}),
    "set": lambda agent, total: agent.append(ops.set("/total", total)),
    "save": lambda agent, total: agent.save({"total": total}),
    "patch": lambda agent, total: agent.append(ops.merge("", {"total": total})),
    "many": lambda agent, total: agent.append_many([Mutation.of(ops.set("/total", total))]),
    "delete": lambda agent, total: agent.append(ops.delete("/total") if total == 1 else ops.set("/total", total)),
    "increment": lambda agent, _: agent.append(ops.increment("/total")),
}


@tallystick.step
async def counts_up(amount, state):
    state[f"steps of {amount}"] = 1


@tallystick.workflow
async def adds(agent, write, amount):
    total = (await agent.get_state()).get("total", 0)
    await WRITES[write](agent, total)
    await counts_up(amount)
    if not happened:
        happened.append("failed")
        raise ValueError
    await agent.update({f"steps of {amount}": 2})
    for each in (1, amount):
        await WRITES[write](agent, total + each)


@pytest.mark.long(keep=3)
@pytest.mark.parametrize("is_overtaken", [True, False])
@pytest.mark.parametrize("write", WRITES)
@simulated()
async def test_only_a_write_over_another_runs_value_is_refused(cluster, client, write, is_overtaken):
    async with client.worker(adds):
        await has_status(run := await client.agent("a").start(adds, write, 10), "failed")
        if is_overtaken:
            await has_status(await client.agent("a").start(adds, write, 20), "done")
        await run.retry()
        if is_overtaken and write != "increment":
            await has_status(run, "failed")
            assert "MERGE_CONFLICT" in str((await run.info()).error)
            assert (await client.agent("a").get_state())["total"] == 20
        else:
            await run.result(timeout_s=60)


@tallystick.step(name="pay", once_per="order", attempts=1)
async def pay(order, amount, *, effect_key):
    happened.append(amount)
    if len(happened) == 1:
        raise ConnectionError


@tallystick.workflow
async def pays(agent, amount):
    await pay(7, amount)


async def question_of(client, run):
    await has_status(run, "waiting")
    (question,) = [each async for each in client.questions()]
    assert is_asked_by_tallystick(question)  # So no customer can answer it.
    return question


@pytest.mark.parametrize("answer", [True, False])
@simulated()
async def test_a_run_asks_before_it_uses_the_arguments_of_a_failed_one(cluster, client, answer):
    async with client.worker(pays):
        await has_status(await client.agent("a").start(pays, 500), "failed")
        question = await question_of(client, run := await client.agent("a").start(pays, 50))
        assert happened == [500]
        assert question.value.startswith("Did pay:7 happen?")
        assert "50" not in question.value
        assert [each.is_safe for each in await client.check_runs(pays)] == [True]
        await client.answer(question.id, answer)
        await has_status(run, "done")
    assert happened == [500, 500 if answer else 50]
    assert await warning_codes(run) == [WarningCode.ARGUMENTS_DIFFER] * answer


@tallystick.step(name="mail_once", once_per="order", attempts=1)
async def mail_once(order, text, *, effect_key):
    happened.append(text)
    if "hangs" in text and len(happened) == 1:
        await asyncio.sleep(3600)
    if "refused" in text:
        raise tallystick.GiveUp(ValueError())
    if "fails" in text and "mended" not in happened:
        raise ConnectionError


@tallystick.workflow
async def mails_once(agent, text):
    await mail_once(7, f"{text} {len(happened)}")


@pytest.mark.parametrize("text", ["hangs", "fails"])
@simulated()
async def test_a_run_asks_about_its_own_changed_call_only_after_a_retry(cluster, client, text):
    async with killed_afterwards(cluster, mails_once):
        run = await client.agent("a").start(mails_once, text)
        await (has_status(run, "failed") if text == "fails" else has_happened("hangs 0"))
    if text == "fails":
        happened.append("mended")
        await run.retry()
    async with client.worker(mails_once):
        if text == "fails":
            await client.answer((await question_of(client, run)).id, value=True)
        await has_status(run, "done")
    assert happened[0] == happened[-1] == f"{text} 0"


@pytest.mark.parametrize(
    ("workflow", "first", "second", "calls"),
    [(pays, 500, 500, [500, 500]), (mails_once, "refused", "better", ["refused 0", "better 1"])],
)
@simulated()
async def test_a_run_does_not_ask_about_equal_arguments_or_a_call_that_gave_up(
    cluster, client, workflow, first, second, calls
):
    async with client.worker(workflow):
        await has_status(await client.agent("a").start(workflow, first), "failed")
        await has_status(await client.agent("a").start(workflow, second), "done")
    assert happened == calls


@simulated()
async def test_a_retry_asks_if_a_later_run_has_tried_other_arguments(cluster, client):
    async with client.worker(mails_once):
        await has_status(first := await client.agent("a").start(mails_once, "fails first"), "failed")
        later = await client.agent("a").start(mails_once, "fails later")
        await client.answer((await question_of(client, later)).id, value=False)
        await has_status(later, "failed")
        happened.append("mended")
        await first.retry()
        await client.answer((await question_of(client, first)).id, value=False)
        await has_status(first, "done")
    assert happened == ["fails first 0", "fails later 1", "mended", "fails first 3"]


async def pays_in_plain_run(agent, amount):
    await pay(7, amount)


@simulated()
async def test_a_plain_run_says_so_too(cluster, client, caplog):
    with pytest.raises(ConnectionError):
        await client.agent("a").run(pays_in_plain_run, 400)
    await client.agent("a").run(pays_in_plain_run, 40)
    assert happened == [400, 400]
    assert WarningCode.ARGUMENTS_DIFFER in codes_of(caplog.messages)


@tallystick.step(attempts=1)
async def draft(prompt, name):
    if prompt == "old" and name != "bob":
        raise ValueError(name)
    return prompt


@tallystick.step
async def mail(name, text, *, effect_key):
    happened.append(name)


@tallystick.workflow
async def mails(agent, names, changes_prompt):
    errors, is_mended = [], "mended" in happened
    for name in names:
        try:
            prompt = "new" if is_mended and (changes_prompt or name != "bob") else "old"
            await mail(name, await draft(prompt, name))
        except ValueError as error:
            errors.append(error)
    if errors:
        raise ExceptionGroup("some mails have failed", errors)


@simulated()
async def test_one_retry_repeats_all_items_of_a_group_of_errors(cluster, client):
    async with client.worker(mails):
        await has_status(
            run := await client.agent("a").start(mails, ["bob", "ann", "eve"], changes_prompt=False), "failed"
        )
        happened.append("mended")
        await run.retry()
        await run.result(timeout_s=60)
    assert happened == ["bob", "mended", "ann", "eve"]


@simulated()
async def test_a_changed_retry_cannot_keep_the_call_of_another_item_by_mistake(cluster, client):
    async with client.worker(mails):
        await has_status(run := await client.agent("a").start(mails, ["ann", "bob"], changes_prompt=True), "failed")
        happened.append("mended")
        await run.retry()
        assert (await is_held(run)).divergence.code == "retried_call"
        with pytest.raises(tallystick.Invalid):
            await run.resolve("keep")
    assert happened == ["bob", "mended"]


@tallystick.step(identified_by="order")
async def notify(order, text, *, effect_key):
    pass


@tallystick.step(name="refund_once", once_per="order")
async def refund_once(order, *, effect_key):
    pass


@tallystick.step
async def refund_with_read_key(order):
    assert tallystick.current_run().effect_key


@tallystick.step(attempts=1)
async def refund_without_reply(order, *, effect_key):
    raise TimeoutError


CLEANUPS = {
    "once": refund_once,
    "read key": refund_with_read_key,
    "lost reply": refund_without_reply,
    "notice": lambda order: notify(order, "delayed"),
}


@tallystick.workflow
async def ships(agent, cleanup):
    try:
        await draft("new" if "mended" in happened else "old", "ann")
    except ValueError:
        await CLEANUPS[cleanup](7)
        raise
    await notify(7, "confirmed")


@pytest.mark.parametrize("cleanup", CLEANUPS)
@simulated()
async def test_a_retry_knows_of_each_kind_of_cleanup(cluster, client, caplog, cleanup):
    async with client.worker(ships):
        await has_status(run := await client.agent("a").start(ships, cleanup), "failed")
        happened.append("mended")
        await run.retry()
        if cleanup == "lost reply":  # The retry was to continue with the refund, which may have happened.
            assert (await is_held(run)).divergence.code == "changed_arguments"
            await run.resolve("repeat")
        elif cleanup == "notice":  # Only a person knows that the confirmation is another notice than the delay.
            assert (await is_held(run)).divergence.code == "retried_call"
            await run.resolve("repeat")
        await run.result(timeout_s=60)
    assert WarningCode.STEPS_UNDONE in codes_of(caplog.messages)
    assert WarningCode.RESULT_REUSED not in await warning_codes(run)


async def pays_order(agent, order):
    await note(order)
    if "mended" not in happened:
        raise ConnectionError


@simulated()
async def test_a_function_that_has_become_a_workflow_does_not_repeat_its_plain_run(cluster, client):
    agent, workflow = client.agent("a"), tallystick.workflow(strict=True)(pays_order)
    with pytest.raises(ConnectionError):
        await agent.run(pays_order, 1)
    happened.append("mended")
    with pytest.raises(tallystick.Conflict, match="before that function became a workflow"):
        await agent.run(workflow, 1)
    await agent.run(workflow, 2)
    await agent.run(pays_order, 1)
    assert happened == [1, "mended", 2]
    await agent.run(workflow, 1)
    assert happened[-1] == 1
