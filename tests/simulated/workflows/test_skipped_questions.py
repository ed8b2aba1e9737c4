"""A no still counts if a deploy or a rollback makes a workflow skip its question."""

import asyncio
from contextlib import contextmanager, suppress

import pytest

import tallystick
from tallystick.integrations._loops.loop import open_loop
from tallystick.integrations._loops.options import ONE_ATTEMPT
from tallystick.runs.notes import ASKED, Notes
from tallystick.runs.pitfalls import warn_once
from tests.simulated.workflows.harness import happened, has_status, is_held, simulated
from tests.simulated.workflows.test_kept_steps import post
from tests.simulated.workflows.test_replaced_effects import without_origins
from tests.simulated.workflows.test_replaced_steps import (
    answer,
    ask_reviewer,
    give_voucher,
    is_past_question,
    prompt,
    reviews,
    sent,
    waiting,
    write,
)

pytestmark = pytest.mark.slow


@tallystick.workflow
async def asks_about_large_refunds(agent, how):
    is_large = (await write(prompt()) if how == "model" else prompt()[:3]) == "old"
    own_id = "pay" if how == "id" else None
    is_allowed = not is_large or await (ask_reviewer() if how == "step" else agent.ask("Pay?", id=own_id))
    await agent.receive()
    for order in (1, 2) if is_allowed else ():
        await give_voucher(order)
        await agent.sleep(60)
    if not is_allowed:
        await agent.update({"status": "declined"})


async def answered(client, how, *, value=False, is_read=False):
    run = await client.agent("a").start(asks_about_large_refunds, how)
    if is_read:
        await answer(client, value)
        await is_past_question(run)
    await has_status(run, "waiting")
    happened.append("new prompt")
    if not is_read:
        await answer(client, value)
    await client.agent("a").send("now")
    return run


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("repeats", [True, False])
@pytest.mark.parametrize(("how", "is_read"), [("model", False), ("limit", False), ("limit", True), ("step", True)])
@simulated()
async def test_a_strict_run_is_held_before_it_pays_what_a_person_has_declined(cluster, client, how, is_read, repeats):
    async with client.worker(asks_about_large_refunds, strict=True):
        run = await answered(client, how, is_read=is_read)
        assert "other than yes" in (await is_held(run)).detail
        assert not (await client.check_runs(asks_about_large_refunds))[0].is_safe
        if repeats:
            await run.resolve("repeat")
        elif how == "model":
            await run.resolve("keep", call="test_replaced_steps.write")
        else:
            happened.append("old prompt")
        await run.result(timeout_s=600)
    assert sent() == ["voucher 1", "voucher 2"] * repeats


@pytest.mark.parametrize("value", [True, False])
@simulated()
async def test_the_check_reports_a_skipped_no_before_another_wait(cluster, client, value):
    async with client.worker(asks_about_large_refunds):
        run = await waiting(client, asks_about_large_refunds, "limit")
        await answer(client, value)
        await is_past_question(run)
    assert (await client.check_runs(asks_about_large_refunds))[0].is_unchanged
    happened.append("new prompt")
    assert (await client.check_runs(asks_about_large_refunds))[0].is_safe == value


@tallystick.workflow(strict=True)
async def asks_before_voucher(agent, own_id):
    if prompt().startswith("new") or await agent.ask("Pay?", id=own_id):
        await give_voucher(1)


@pytest.mark.parametrize("own_id", [None, "pay"])
@simulated()
async def test_the_check_reports_an_effect_that_skips_an_open_question(cluster, client, own_id):
    async with client.worker(asks_before_voucher):
        await waiting(client, asks_before_voucher, own_id)
    assert (await client.check_runs(asks_before_voucher))[0].is_unchanged
    happened.append("new prompt")
    [check] = await client.check_runs(asks_before_voucher)
    assert not check.is_safe
    assert "its open question" in check.problem


@contextmanager
def without_names_of_questions():
    """Store questions as 0.3.0 did."""
    add = Notes.add

    def add_empty(notes, kind, key, value, cause=""):
        return add(notes, kind, key, {} if kind == ASKED else value, cause)

    with without_origins(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(Notes, "add", add_empty)
        yield


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("skips", [True, False])
@pytest.mark.parametrize(("how", "is_read"), [("limit", False), ("limit", True), ("id", False), ("step", True)])
@simulated()
async def test_a_no_counts_if_the_last_release_has_asked_the_question(cluster, client, how, is_read, skips):
    with without_names_of_questions():
        async with client.worker(asks_about_large_refunds):
            run = await client.agent("a").start(asks_about_large_refunds, how)
            if is_read:
                await answer(client, value=False)
            await (is_past_question(run) if is_read else has_status(run, "waiting"))
    if not is_read:
        await answer(client, value=False)
    happened.extend(["new prompt"] * skips)
    await client.agent("a").send("now")
    async with client.worker(asks_about_large_refunds, strict=True):
        if skips:
            assert "other than yes" in (await is_held(run)).detail
            await run.resolve("repeat")
        await run.result(timeout_s=600)
    assert (sent(), (await run.info()).warnings) == (["voucher 1", "voucher 2"] * skips, ())


@pytest.mark.parametrize("value", [True, False])
@simulated()
async def test_another_run_warns_once_about_a_skipped_no(cluster, client, value):
    async with client.worker(asks_about_large_refunds):
        run = await answered(client, "limit", value=value)
        await run.result(timeout_s=600)
    assert ["other than yes" in each for each in (await run.info()).warnings] == [True] * (not value)


@pytest.mark.parametrize(("first", "second", "rolls_back"), [(True, False, True), (False, True, False)])
@simulated()
async def test_a_yes_to_another_question_does_not_undo_a_no(cluster, client, first, second, rolls_back):
    async with client.worker(reviews, strict=True):
        run = await waiting(client, reviews, "Send {}?")
        happened.append("new prompt")
        await answer(client, first)
        await has_status(run, "waiting")
        happened.extend(["old prompt"] * rolls_back)
        await answer(client, second)
        assert ("other than yes" in (await is_held(run)).detail, sent()) == (True, [])


@tallystick.workflow(strict=True)
async def asks_for_amount(agent, pays):
    amount = 400 if prompt() == "skipping prompt" else await agent.ask(prompt(), as_type=int)
    if pays:
        await give_voucher(amount)


@pytest.mark.parametrize("pays", [True, False])
@simulated()
async def test_a_skipped_amount_holds_an_effect_and_otherwise_leaves_a_warning(cluster, client, pays):
    async with client.worker(asks_for_amount):
        run = await waiting(client, asks_for_amount, pays)
        happened.append("skipping prompt")
        await answer(client, 1)
        await (is_held(run) if pays else run.result(timeout_s=60))
    assert (sent(), ["ignored a no" in each for each in (await run.info()).warnings]) == ([], [True] * (not pays))


@pytest.mark.parametrize("pays", [True, False])
@simulated()
async def test_the_amount_for_a_reworded_question_replaces_the_earlier_one(cluster, client, pays):
    async with client.worker(asks_for_amount):
        run = await waiting(client, asks_for_amount, pays)
        happened.append("new prompt")
        await answer(client, 1)
        await answer(client, 2)
        await run.result(timeout_s=60)
    assert sent() == ["voucher 2"] * pays
    assert ["newer question" in each for each in (await run.info()).warnings] == [True]


@tallystick.workflow(strict=True)
async def posts_verdict(agent):
    await post("declined" if prompt() == "old prompt" and not await agent.ask("Pay?") else "granted")
    await agent.receive()


@simulated()
async def test_a_call_that_is_held_for_two_reasons_is_made_after_two_decisions(cluster, client):
    async with client.worker(posts_verdict):
        run = await waiting(client, posts_verdict)
        await answer(client, value=False)
        await is_past_question(run)
        happened.append("new prompt")
        await client.agent("a").send("now")
        for reason in ("may happen twice", "other than yes"):
            held = await is_held(run)
            assert reason in held.detail
            await run.resolve("repeat", hold=held.hold)
        await run.result(timeout_s=60)
    assert sent() == ["declined", "granted"]


@tallystick.workflow(strict=True)
async def pays_in_turn(agent):
    if prompt() == "ending prompt":
        return
    if prompt() == "skipping prompt":
        await post("audit")
        await give_voucher(1)
        return
    with open_loop("bot", None, prompt=prompt(), task=asyncio.current_task()) as loop:
        await loop.call("model/bot", 1, lambda: asyncio.sleep(0), ONE_ATTEMPT)
        if await loop.call("approval/pay", 1, lambda: agent.ask("Pay?"), ONE_ATTEMPT, may_suspend=True, only_asks=True):
            await loop.call("tool/pay", 1, lambda: give_voucher(1), ONE_ATTEMPT, is_tool=True)


@simulated()
async def test_a_rollback_does_not_use_the_yes_to_a_turn_whose_repeat_has_got_a_no(cluster, client):
    async with client.worker(pays_in_turn):
        run = await waiting(client, pays_in_turn)
        happened.append("new prompt")
        await answer(client)
        await is_held(run)
        await run.resolve("repeat")
        await has_status(run, "waiting")
        happened.append("old prompt")
        await answer(client, value=False)
        assert ("other than yes" in (await is_held(run)).detail, sent()) == (True, [])


@simulated()
async def test_each_kind_of_effect_is_held_if_the_code_skips_a_turn_with_a_no(cluster, client):
    async with client.worker(pays_in_turn):
        run = await waiting(client, pays_in_turn)
        happened.append("skipping prompt")
        await answer(client, value=False)
        await run.resolve("repeat", hold=(await is_held(run)).hold)
        assert ("calls give-voucher without" in (await is_held(run)).detail, sent()) == (True, ["audit"])


@simulated()
async def test_a_run_warns_if_it_ends_without_a_turn_with_a_no(cluster, client):
    async with client.worker(pays_in_turn):
        run = await waiting(client, pays_in_turn)
        happened.append("ending prompt")
        await answer(client, value=False)
        await run.result(timeout_s=60)
    assert ["ignored a no" in each for each in (await run.info()).warnings] == [True]


@tallystick.workflow(strict=True)
async def races_approvers(agent):
    async def tool():
        await agent.first(a=agent.ask("A?"), b=agent.ask("B?"))
        await agent.ask("Pay anyway?")
        await give_voucher(1)

    with open_loop("bot", None, prompt="", task=asyncio.current_task()) as loop:
        await loop.call("tool/pay", 1, tool, ONE_ATTEMPT, may_suspend=True, is_tool=True)


@simulated()
async def test_a_tool_does_not_need_the_no_that_has_lost_a_race(cluster, client):
    async with client.worker(races_approvers):
        run = await waiting(client, races_approvers)
    for _ in "ab":
        await answer(client, value=False)
    async with client.worker(races_approvers):
        await has_status(run, "waiting")
        await answer(client)
        await run.result(timeout_s=60)
    assert sent() == ["voucher 1"]


@tallystick.workflow(strict=True)
async def pays_unless_declined(agent):
    with suppress(TimeoutError):
        if not await agent.ask(prompt(), timeout_s=50):
            return
    await give_voucher(1)


@simulated()
async def test_a_no_still_counts_if_its_reworded_question_gets_no_answer(cluster, client):
    async with client.worker(pays_unless_declined):
        run = await waiting(client, pays_unless_declined)
        happened.append("new prompt")
        await answer(client, value=False)
        assert ("other than yes" in (await is_held(run)).detail, sent()) == (True, [])


@tallystick.workflow(strict=True)
async def asks_in_parallel(agent, skipped):
    async def refund(order):
        await asyncio.sleep(3 * order)  # In a replay, the first payment comes before the other questions.
        if (order == skipped and prompt() == "new prompt") or await agent.ask(order):
            await give_voucher(order)

    await asyncio.gather(*map(refund, range(3)))


@pytest.mark.parametrize("skipped", [1, None])
@simulated()
async def test_a_no_in_another_task_holds_a_run_only_if_that_task_skips_it(cluster, client, skipped):
    async with client.worker(asks_in_parallel):
        run = await waiting(client, asks_in_parallel, skipped)
    happened.append("new prompt")
    async for question in client.questions():
        await client.answer(question, question.value != 1)
    async with client.worker(asks_in_parallel):
        await (is_held(run) if skipped else run.result(timeout_s=600))
    assert sorted(sent()) == ([] if skipped else ["voucher 0", "voucher 2"])


@tallystick.workflow
async def asks_about_each(agent, texts):
    return [await agent.ask(text, id="review") for text in texts]


@pytest.mark.parametrize(("texts", "answers"), [("aa", 1), ("aba", 3)])
@simulated()
async def test_a_run_warns_if_an_id_lets_one_answer_count_twice(cluster, client, texts, answers):
    async with client.worker(asks_about_each):
        run = await client.agent("a").start(asks_about_each, texts)
        for _ in range(answers):
            await answer(client)
        assert await run.result(timeout_s=60) == [True] * len(texts)
    assert ["counted twice" in each for each in (await run.info()).warnings] == [True] * (answers == 1)


# Retries


@tallystick.step(attempts=1)
async def screen(order):
    if order == 1 and prompt() == "old prompt":
        raise ConnectionError
    return order


async def retried(client, workflow, *args, answer_with):
    """Fail a run after one answer, repair its service, and retry it."""
    run = await waiting(client, workflow, *args)
    await answer(client, answer_with)
    await has_status(run, "failed")
    happened.append("repaired prompt")
    await run.retry()
    return run


@tallystick.workflow(strict=True)
async def asks_if_screening_fails(agent):
    try:
        await screen(1)
    except ConnectionError:
        if not await agent.ask("Pay?"):
            raise
    await give_voucher(1)


@simulated()
async def test_a_retry_warns_if_it_skips_the_no_that_has_followed_its_error(cluster, client):
    async with client.worker(asks_if_screening_fails):
        run = await retried(client, asks_if_screening_fails, answer_with=False)
        await run.result(timeout_s=60)
    assert ["ignored a no" in each for each in (await run.info()).warnings] == [True]


@tallystick.workflow(strict=True)
async def pays_batches(agent, batches, question):
    errors = []
    for batch in batches:
        outcomes = await asyncio.gather(*map(screen, batch), return_exceptions=True)
        errors += [each for each in outcomes if isinstance(each, Exception)]
        if (orders := [each for each in outcomes if each in batch]) and await agent.ask(question.format(orders)):
            for order in orders:
                await give_voucher(order)
    if errors:
        raise ExceptionGroup("some orders have failed", errors)
    await agent.update({"status": "paid"})


@pytest.mark.parametrize(("batches", "question"), [([[1, 2]], "Pay?"), ([[1, 2]], "Pay {}?"), ([[1], [2]], "Pay {}?")])
@simulated()
async def test_a_retry_warns_if_an_old_yes_covers_an_item_that_had_failed(cluster, client, batches, question):
    async with client.worker(pays_batches):
        run = await retried(client, pays_batches, batches, question, answer_with=True)
        if asks_again := "{}" in question:
            await answer(client)
        await run.result(timeout_s=60)
    assert sent() == ["voucher 2", "voucher 1"]
    assert ["older than that result" in each for each in (await run.info()).warnings] == [True] * (not asks_again)


@tallystick.step(identified_by="order")
async def pay_order(order, amount, *, effect_key):
    happened.append(amount)


@tallystick.workflow(strict=True)
async def asks_until_deadline(agent):
    is_approved = True
    if question := happened[0]:
        try:
            is_approved = await agent.ask(question, timeout_s=60)
        except TimeoutError:
            is_approved = False
    if is_approved:
        await pay_order(7, 300)
    await agent.receive()


@pytest.mark.parametrize("question", ["Pay?", "Shall we pay?", ""])
@simulated()
async def test_an_expired_question_counts_as_declined_unless_a_newer_one_has_got_a_yes(cluster, client, question):
    happened.append("Pay?")
    async with client.worker(asks_until_deadline):
        run = await client.agent("a").start(asks_until_deadline)
        await cluster.sleep(200)
        happened[0] = question
        await client.agent("a").send("end")
        if not question:
            assert "has let expire" in (await is_held(run)).detail
        else:
            await cluster.sleep(10)
            for each in [each async for each in client.questions() if each.value == "Shall we pay?"]:
                await client.answer(each, value=True)
            await run.result(timeout_s=600)
    assert happened[1:] == [300] * (question == "Shall we pay?")


@tallystick.workflow(strict=True)
async def asks_with_reminder(agent, reminder_s):
    if happened[0] and (await agent.first(a=agent.ask("Pay?"), b=agent.sleep(reminder_s)))[1] is not True:
        return await agent.receive()
    return await pay_order(7, 300)


@pytest.mark.parametrize("has_lost", [True, False])
@simulated()
async def test_a_skipped_question_holds_the_run_if_it_has_lost_a_race_and_else_warns(cluster, client, has_lost):
    happened.append("asks")
    async with client.worker(asks_with_reminder):
        run = await client.agent("a").start(asks_with_reminder, 60 if has_lost else 300)
        await cluster.sleep(200)
        happened[0] = ""
        await client.agent("a").send("end")
        if has_lost:
            assert "has let expire" in (await is_held(run)).detail
            assert not happened[1:]
        else:
            await run.result(timeout_s=600)
            assert any("to its open question" in each for each in (await run.info()).warnings)


@tallystick.step(name="pay-order-once", once_per="order")
async def pay_order_once(order, amount, *, effect_key):
    happened.append(amount)


@tallystick.workflow(strict=True)
async def pays_fee(agent, is_once):
    await (pay_order_once if is_once else pay_order)(7, happened[0])
    await agent.receive()


@pytest.mark.parametrize("is_once", [False, True])
@pytest.mark.parametrize("fee", [5, 9])
@simulated()
async def test_a_replay_logs_it_if_a_finished_effect_gets_other_arguments(cluster, client, caplog, fee, is_once):
    warn_once.cache_clear()
    happened.append(5)
    async with client.worker(pays_fee):
        run = await client.agent("a").start(pays_fee, is_once)
        await cluster.sleep(60)
        happened[0] = fee
        await client.agent("a").send("end")
        await run.result(timeout_s=600)
    assert ("with which its effect was made" in caplog.text, happened[1:]) == (fee == 9, [5])


@tallystick.step
async def triage(prompt):
    return prompt.startswith("refund")


@tallystick.workflow(strict=True)
async def refunds_after_triage(agent):
    if await triage(happened[0]) and await agent.ask("Refund?"):
        await pay_order(7, 300)


@pytest.mark.parametrize("prompt", ["refund, reworded", "ignore"])
@simulated()
async def test_a_run_warns_if_a_changed_step_makes_it_drop_an_approval(cluster, client, prompt):
    happened.append("refund")
    async with client.worker(refunds_after_triage):
        await has_status(run := await client.agent("a").start(refunds_after_triage), "waiting")
        happened[0] = prompt
        await client.answer(await anext(client.questions()), value=True)
        await run.result(timeout_s=600)
    assert happened[1:] == [300] * (prompt != "ignore")
    assert ["that it hasn't used" in each for each in (await run.info()).warnings] == [True] * (prompt == "ignore")


@tallystick.workflow(strict=True)
async def reminds(agent, races):
    for day in range(5):
        with suppress(TimeoutError):
            if not races:
                return await agent.ask(happened[0], timeout_s=100)
            if (await agent.first(a=agent.ask(happened[0]), b=agent.sleep(100)))[0] == "a":
                return True
        await pay_order(day, "reminder")
    return False


@pytest.mark.parametrize("races", [False, True])
@simulated()
async def test_a_reworded_question_does_not_hold_its_reminders(cluster, client, races):
    happened.append("Pay?")
    async with client.worker(reminds):
        run = await client.agent("a").start(reminds, races)
        await cluster.sleep(150)
        happened[0] = "Shall we pay?"
        assert await run.result(timeout_s=2000) is False
    assert happened[1:] == ["reminder"] * 5


@tallystick.workflow(strict=True)
async def waits_for_veto(agent, asks_again):
    with suppress(TimeoutError):
        await agent.ask("Pay?", timeout_s=60)
    await agent.receive()
    return asks_again and await agent.ask("Pay?")


@pytest.mark.parametrize(("answers", "asks_again"), [(True, False), (True, True), (False, False)])
@simulated()
async def test_the_worker_logs_a_late_answer_that_the_run_has_not_used(cluster, client, caplog, answers, asks_again):
    async with client.worker(waits_for_veto):
        run = await client.agent("a").start(waits_for_veto, asks_again)
        await cluster.sleep(100)
        if answers:
            await client.answer(await anext(client.questions()), value=False)
        await client.agent("a").send("end")
        await run.result(timeout_s=60)
    assert caplog.text.count("answered after its timeout") == (answers > asks_again)
