"""An answer or an effect that has followed one result of a step says nothing about another result."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest

import tallystick
from tests.simulated.workflows.harness import happened, has_status, is_held, poll, simulated
from tests.simulated.workflows.test_turn_inputs import turn

pytestmark = pytest.mark.slow


def prompt():
    return next((each for each in reversed(happened) if each.endswith("prompt")), "old prompt")


def sent():
    return [each for each in happened if not each.endswith("prompt")]


async def sent_by_now():
    return sent()


@tallystick.step
async def write(prompt):
    return prompt.split()[0]


@tallystick.step(identified_by=())
async def send(text, *, effect_key):
    happened.append(text)


@tallystick.workflow
async def reviews(agent, question="Send it?", own_id=None, *, waits=False):
    draft = await write(prompt())
    if await agent.ask(question.format(draft), id=own_id):
        if waits:
            await agent.receive()
        await send(draft)
    await agent.sleep(60)


async def waiting(client, workflow, *args, **options):
    await has_status(run := await client.agent("a").start(workflow, *args, **options), "waiting")
    return run


async def is_past_question(run):
    async def look():
        info = await run.info()
        return info.status == "waiting" and not info.questions

    await poll(look, within_s=100, what="the run is past its question")


async def answer(client, value=True):
    async for question in client.questions(follow=True):
        await client.answer(question, value)
        return question
    return None


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("own_id", [None, "review"])
@pytest.mark.parametrize("decision", ["keep", "yes", "no", "rollback"])
@simulated()
async def test_the_approval_of_one_draft_does_not_send_another(cluster, client, decision, own_id):
    async with client.worker(reviews, strict=True):
        run = await waiting(client, reviews, own_id=own_id)
        assert (await client.check_runs(reviews))[0].is_safe
        happened.append("new prompt")
        assert "comes before its question" in (await client.check_runs(reviews))[0].problem
        await answer(client)
        assert "may be about the earlier result" in (await is_held(run)).detail
        await asyncio.sleep(400)
        assert sent() == []
        if decision == "rollback":
            happened.append("old prompt")
        else:
            await run.resolve("keep" if decision == "keep" else "repeat")
        if decision in ("yes", "no"):
            assert (await answer(client, decision == "yes")).id.startswith(f"{own_id}-" if own_id else "")
        await run.result(timeout_s=600)
    assert (sent(), (await run.info()).warnings) == ({"no": [], "rollback": ["old"]}.get(decision, ["new"]), ())


@pytest.mark.parametrize("waits", [True, False])
@simulated()
async def test_a_stored_approval_counts_until_an_effect_has_followed_it(cluster, client, waits):
    async with client.worker(reviews, strict=True):
        run = await waiting(client, reviews, waits=waits)
        await answer(client)
        await is_past_question(run)
        happened.append("new prompt")
        await client.agent("a").send("now")
        await (is_held(run) if waits else run.result(timeout_s=600))
    assert sent() == ([] if waits else ["old"])


@pytest.mark.parametrize(
    ("changed", "question", "answers", "expected"),
    [
        ("old and longer prompt", "Send it?", [True], ["old"]),
        ("new prompt", "Send it?", [False], []),
        ("new prompt", "Send {}?", [True, True], ["new"]),
    ],
)
@simulated()
async def test_an_answer_that_still_fits_holds_nothing(cluster, client, changed, question, answers, expected):
    async with client.worker(reviews, strict=True):
        run = await waiting(client, reviews, question, "review")
        happened.append(changed)
        for each in answers:
            await answer(client, each)
            await asyncio.sleep(30)
        await run.result(timeout_s=600)
    assert (sent(), (await run.info()).warnings) == (expected, ())


@simulated()
async def test_a_run_that_is_not_strict_warns_about_such_an_answer(cluster, client):
    async with client.worker(reviews):
        run = await waiting(client, reviews)
        happened.append("new prompt")
        await answer(client)
        await run.result(timeout_s=600)
    assert (sent(), ["about the earlier result" in each for each in (await run.info()).warnings]) == (["new"], [True])


@tallystick.step(identified_by=())
async def review(draft):
    return await tallystick.current_run().agent.ask(draft)


async def marks_approved(agent, draft):
    await agent.ask("Send it?")
    await agent.update({"status": "approved"})


BEFORE_SENDING = {
    "write": marks_approved,
    "step": lambda _, draft: review(draft),
    "quote": lambda _, draft: send(draft),
}


@tallystick.workflow(strict=True)
async def sends_later(agent, how):
    draft = await write(prompt())
    await BEFORE_SENDING[how](agent, draft)
    await agent.receive()
    await give_voucher(draft)
    await agent.sleep(60)
    await agent.update({"status": "sent"})


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("repeats", [True, False])
@pytest.mark.parametrize("how", ["write", "step"])
@simulated()
async def test_an_approval_that_the_replay_has_used_holds_the_next_effect(cluster, client, how, repeats):
    async with client.worker(sends_later):
        run = await client.agent("a").start(sends_later, how)
        await answer(client)
        await has_status(run, "waiting")
        happened.append("new prompt")
        await client.agent("a").send("now")
        assert "gave before that change" in (await is_held(run)).detail
        if repeats:
            await run.resolve("repeat")
        else:
            happened.append("old prompt")
        await run.result(timeout_s=600)
    assert (sent(), (await run.info()).warnings) == (["voucher new" if repeats else "voucher old"], ())


@simulated()
async def test_repeat_applies_although_the_held_call_has_changed_again(cluster, client):
    async with client.worker(sends_later):
        run = await client.agent("a").start(sends_later, "write")
        await answer(client)
        await has_status(run, "waiting")
        happened.append("new prompt")
        await client.agent("a").send("now")
        await is_held(run)
        happened.append("newest prompt")
        await run.resolve("repeat")
        await run.result(timeout_s=600)
    assert sent() == ["voucher newest"]


@tallystick.workflow(strict=True)
async def asks_twice(agent):
    await marks_approved(agent, draft := await write(prompt()))
    await agent.ask("Is the office open?")
    await send(draft)


@simulated()
async def test_a_decision_about_one_answer_does_not_cover_another(cluster, client):
    async with client.worker(asks_twice):
        run = await waiting(client, asks_twice)
        await answer(client)
        await asyncio.sleep(30)
        happened.append("new prompt")
        await answer(client)
        await run.resolve("keep", hold=(await is_held(run)).hold)
        await asyncio.sleep(30)
        assert ("gave before that change" in (await is_held(run)).detail, sent()) == (True, [])


@tallystick.workflow(strict=True)
async def fails_after_review(agent):
    await agent.ask(draft := await write(prompt()), id="review")
    if draft == "old":
        raise ValueError
    await send(draft)


@simulated()
async def test_a_retry_can_use_the_id_of_a_question_for_its_new_draft(cluster, client):
    async with client.worker(fails_after_review):
        run = await waiting(client, fails_after_review)
        await answer(client)
        await has_status(run, "failed")
        happened.append("new prompt")
        await run.retry()
        await has_status(run, "waiting")
        await answer(client)
        await run.result(timeout_s=60)
    assert (sent(), (await run.info()).warnings) == (["new"], ())


@simulated()
async def test_two_effects_do_not_get_different_results_of_one_step(cluster, client):
    async with client.worker(sends_later):
        run = await waiting(client, sends_later, "quote")
        happened.append("new prompt")
        await client.agent("a").send("now")
        assert "may disagree" in (await is_held(run)).detail
        await run.resolve("keep", call="test_replaced_steps.write")
        await run.result(timeout_s=600)
    assert (sent(), (await run.info()).warnings) == (["old", "voucher old"], ())


@tallystick.workflow(strict=True)
async def reports_what_it_has_sent(agent):
    await send(draft := await write(prompt()))
    await agent.receive()
    return draft


@tallystick.workflow(strict=True)
async def reports_what_it_has_handed_in(agent):
    draft = await write(prompt())
    await agent.edit_context("plan", lambda plan: plan.list("drafts").append(draft), key="draft")
    await agent.receive()
    return draft


@pytest.mark.parametrize(("changed", "differs"), [("new prompt", True), ("old and longer prompt", False)])
@simulated(contexts=True)
async def test_a_run_warns_if_its_result_may_contradict_a_keyed_edit(cluster, client, changed, differs):
    async with client.worker(reports_what_it_has_handed_in):
        run = await waiting(client, reports_what_it_has_handed_in)
        happened.append(changed)
        await client.agent("a").send("now")
        assert (await run.result(timeout_s=60) != "old") == differs
    assert ["Check that they agree" in each for each in (await run.info()).warnings] == [True] * differs


@pytest.mark.parametrize("changed", ["new prompt", "old and longer prompt"])
@simulated()
async def test_a_run_warns_if_its_result_may_contradict_an_effect(cluster, client, changed):
    async with client.worker(reports_what_it_has_sent):
        run = await waiting(client, reports_what_it_has_sent)
        happened.append(changed)
        await client.agent("a").send("now")
        differs = [await run.result(timeout_s=60)] != sent()
    assert ["Check that they agree" in each for each in (await run.info()).warnings] == [True] * differs


@tallystick.workflow(strict=True)
async def announces(agent, when, is_until):
    end = await agent.now() + timedelta(seconds=600)
    if when == "before the step":
        await tallystick.emit("Writing.")
    draft = await write(prompt())
    if when == "before the wait":
        await tallystick.emit(draft)
    await agent.sleep(end if is_until else 600)
    if when == "after the wait":
        await tallystick.emit(draft)
        await agent.sleep(1)
    await send(draft)


@pytest.mark.parametrize("when", ["before the step", "before the wait", "after the wait"])
@pytest.mark.parametrize("changed", ["new prompt", "old and longer prompt"])
@pytest.mark.parametrize("is_until", [False, True])
@simulated()
async def test_a_run_warns_if_an_effect_may_contradict_its_earlier_output(cluster, client, when, changed, is_until):
    async with client.worker(announces):
        run = await waiting(client, announces, when, is_until)
        happened.append(changed)
        await run.result(timeout_s=6000)
    is_due = when == "before the wait" and sent() == ["new"]
    assert ["has emitted output" in each for each in (await run.info()).warnings] == [True] * is_due


@tallystick.workflow
async def works_on_plan(agent):
    await agent.receive()


@tallystick.workflow(strict=True)
async def hands_out_plan(agent):
    task = await write(prompt())
    await agent.edit_context("plan", lambda plan: plan.list("tasks").append(task), key="tasks")
    await (await agent.client.agent("member").start(works_on_plan)).result()
    return task


@pytest.mark.parametrize("changed", ["new prompt", "old and longer prompt"])
@simulated(contexts=True)
async def test_a_run_warns_if_its_team_has_worked_on_another_plan_than_it_ends_with(cluster, client, changed):
    async with client.worker(hands_out_plan, works_on_plan):
        run = await waiting(client, hands_out_plan)
        happened.append(changed)
        await client.agent("member").send("done")
        differs = await run.result(timeout_s=60) != "old"
    assert ["call of agent.edit_context" in each for each in (await run.info()).warnings] == [True] * differs


@tallystick.workflow(strict=True)
async def reviews_turn(agent):
    draft = await turn(prompt()[:3])
    if await agent.ask("Send it?"):
        await send(draft)


@simulated()
async def test_the_approval_of_a_turn_does_not_cover_the_one_that_repeat_begins(cluster, client):
    async with client.worker(reviews_turn):
        run = await waiting(client, reviews_turn)
        happened.append("new prompt")
        await answer(client)
        for _ in range(2):
            await run.resolve("repeat", hold=(await is_held(run)).hold)
            await asyncio.sleep(30)
        await answer(client, value=False)
        await run.result(timeout_s=600)
    assert sent() == []


REPLIES = {
    "message": lambda agent: agent.receive(),
    "text": lambda agent: agent.ask("Any remarks?", as_type=str),
    "no": lambda agent: agent.ask("Any objections?"),
    "silence": lambda agent: agent.ask("Any objections?", timeout_s=100),
}


@tallystick.workflow(strict=True)
async def waits_for_reply(agent, reply):
    draft = await write(prompt())
    with suppress(TimeoutError):
        await REPLIES[reply](agent)
    await agent.sleep(600)
    await send(draft)


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("changed", ["new prompt", "old and longer prompt"])
@pytest.mark.parametrize("reply", REPLIES)
@simulated()
async def test_a_run_warns_if_another_kind_of_reply_may_have_approved_the_earlier_draft(
    cluster, client, reply, changed
):
    async with client.worker(waits_for_reply):
        run = await waiting(client, waits_for_reply, reply)
        if reply in ("text", "no"):
            await answer(client, reply == "text" and "fine")
            await is_past_question(run)
        happened.append(changed)
        await client.agent("a").send("fine")
        await run.result(timeout_s=900)
    assert ["whether that was an approval" in each for each in (await run.info()).warnings] == [True] * (
        sent() == ["new"]
    )


@simulated()
async def test_a_run_warns_if_a_rollback_gives_the_second_answer_to_the_first_draft(cluster, client):
    async with client.worker(reviews, strict=True):
        run = await waiting(client, reviews)
        happened.append("new prompt")
        await answer(client)
        await is_held(run)
        await run.resolve("repeat")
        await has_status(run, "waiting")
        happened.append("old prompt")
        await answer(client)
        await run.result(timeout_s=600)
    assert ["removed or changed before a question" in each for each in (await run.info()).warnings] == [True]


@tallystick.step
async def write_and_send():
    draft = await write(prompt())
    if await tallystick.current_run().agent.ask("Send it?"):
        await send(draft)


@tallystick.workflow(strict=True)
async def reviews_in_step(agent):
    await write_and_send()


@pytest.mark.parametrize("changed", ["new prompt", "old and longer prompt"])
@simulated()
async def test_an_approval_inside_a_step_does_not_send_another_draft(cluster, client, changed):
    async with client.worker(reviews_in_step):
        run = await client.agent("a").start(reviews_in_step)
        async for _ in client.questions(follow=True):
            break
    happened.append(changed)
    async with client.worker(reviews_in_step):
        await answer(client)
        if changed == "new prompt":
            assert "may be about the earlier result" in (await is_held(run)).detail
            await run.resolve("repeat")
            await answer(client, value=False)
        await run.result(timeout_s=600)
    assert (sent(), (await run.info()).warnings) == ([] if changed == "new prompt" else ["old"], ())


@tallystick.step
async def polish(text):
    return text


@tallystick.step
async def ask_reviewer():
    return await tallystick.current_run().agent.ask("Send it?")


@tallystick.workflow(strict=True)
async def reviews_beside_other_step(agent, asks_in_step):
    draft, _ = await asyncio.gather(write(prompt()), write("unchanged"))
    if await (ask_reviewer() if asks_in_step else agent.ask("Send it?")):
        await send(draft)


@pytest.mark.parametrize("asks_in_step", [True, False])
@simulated()
async def test_an_unchanged_parallel_call_does_not_hide_a_changed_one(cluster, client, asks_in_step):
    async with client.worker(reviews_beside_other_step):
        run = await client.agent("a").start(reviews_beside_other_step, asks_in_step)
        async for _ in client.questions(follow=True):
            break
    happened.append("new prompt")
    async with client.worker(reviews_beside_other_step):
        await answer(client)
        assert ("may be about the earlier result" in (await is_held(run)).detail, sent()) == (True, [])


@tallystick.workflow(strict=True)
async def edits_steps(agent, old, new):
    for name, text in old if prompt() == "old prompt" else new:
        await {"write": write, "polish": polish}[name](text)
    for reminder in range(9):
        with suppress(TimeoutError):
            return await agent.ask("Send it?", timeout_s=100)
        await send(await polish(f"reminder {reminder}"))
    return None


@pytest.mark.long(keep=2)
@pytest.mark.parametrize(
    ("old", "new", "warns"),
    [
        ([], [("write", "a")], True),
        ([("write", "a")], [("write", "a"), ("polish", "b")], True),
        ([("write", "a"), ("write", "b")], [("write", "b")], True),
        ([("write", "a")], [("polish", "b")], True),
        ([("write", "a")], [("polish", "a")], False),
        ([("write", "a")], [("write", "a"), ("polish", None)], False),
        ([("write", "a"), ("polish", "b")], [("polish", "b"), ("write", "a")], False),
    ],
)
@simulated()
async def test_a_run_warns_if_it_comes_to_an_open_question_with_other_results(cluster, client, old, new, warns):
    async with client.worker(edits_steps):
        run = await waiting(client, edits_steps, old, new)
        await poll(sent_by_now, within_s=200, what="the run has sent a reminder")
        await has_status(run, "waiting")
        happened.append("new prompt")
        await answer(client)
        assert await run.result(timeout_s=60)
    assert ["changed before a question" in each for each in (await run.info()).warnings] == [True] * warns


# Effects of another kind


@tallystick.step(name="give-voucher", once_per="order")
async def give_voucher(order, *, effect_key):
    happened.append(f"voucher {order}")


@tallystick.workflow(strict=True)
async def compensates(agent):
    if await write(prompt()) == "old":
        if "longer" in prompt():
            await give_voucher("added")
        await send("refund")
    else:
        await give_voucher(1)
        await agent.sleep(60)
        await give_voucher(2)
    await agent.receive()


@pytest.mark.parametrize("repeats", [True, False])
@simulated()
async def test_a_run_that_has_paid_a_refund_is_held_before_a_voucher(cluster, client, repeats):
    async with client.worker(compensates):
        run = await waiting(client, compensates)
        happened.append("new prompt")
        await client.agent("a").send("thanks")
        assert "If one effect replaces the other" in (await is_held(run)).detail
        with pytest.raises(tallystick.Refused):
            await run.resolve("keep")
        if repeats:
            await run.resolve("repeat")
        else:
            happened.append("old prompt")
        await run.result(timeout_s=600)
    assert sent() == ["refund", *["voucher 1", "voucher 2"] * repeats]


@tallystick.workflow(strict=True)
async def compensates_later(agent):
    choice = await write(prompt())
    await agent.receive()
    await (send("refund") if choice == "old" else give_voucher(1))
    await agent.receive()
    await agent.update({"status": "closed"})


@pytest.mark.parametrize("repeats", [True, False])
@simulated()
async def test_a_rollback_does_not_add_a_refund_to_the_voucher_of_the_newer_code(cluster, client, repeats):
    async with client.worker(compensates_later):
        run = await waiting(client, compensates_later)
        happened.append("new prompt")
        await client.agent("a").send("now")
        await has_status(run, "waiting")
        happened.append("old prompt")
        await client.agent("a").send("thanks")
        assert "a rollback" in (await is_held(run)).detail
        if repeats:
            await run.resolve("repeat")
        else:
            happened.append("new prompt")
        await run.result(timeout_s=600)
    assert sent() == ["voucher 1", *["refund"] * repeats]


@simulated()
async def test_an_effect_can_be_added_after_a_changed_step_with_the_same_result(cluster, client):
    async with client.worker(compensates):
        run = await waiting(client, compensates)
        happened.append("old and longer prompt")
        await client.agent("a").send("thanks")
        await run.result(timeout_s=600)
    assert (sent(), (await run.info()).warnings) == (["refund", "voucher added"], ())


@tallystick.step
async def write_and_give(prompt):
    await give_voucher(await write(prompt))


@tallystick.step(identified_by="order")
async def give_credit(order, *, effect_key):
    happened.append(f"voucher {order}")


@tallystick.workflow(strict=True)
async def gives_to_extracted_id(agent, how):
    if how == "inside a step":
        await write_and_give(prompt())
    else:
        await (give_voucher if how == "once_per" else give_credit)(await write(prompt()))
    await agent.receive()


@pytest.mark.parametrize("how", ["once_per", "identified_by", "inside a step"])
@simulated()
async def test_an_effect_is_held_if_a_changed_step_has_chosen_what_identifies_it(cluster, client, how):
    async with client.worker(gives_to_extracted_id):
        run = await waiting(client, gives_to_extracted_id, how)
        happened.append("new prompt")
        await client.agent("a").send("thanks")
        assert "If one effect replaces the other" in (await is_held(run)).detail
        if how == "inside a step":
            happened.append("old prompt")
        else:
            await run.resolve("keep", call="test_replaced_steps.write")
        await run.result(timeout_s=600)
    assert sent() == ["voucher old"]


# Items that come in another order


@tallystick.step(identified_by=())
async def write_next(name):
    return name


@tallystick.step(identified_by="name")
async def write_for(name):
    return name


@tallystick.workflow(strict=True)
async def serves_customers(agent, is_counted):
    for name in "ab" if prompt() == "old prompt" else "ba":  # A set does this in another process.
        await (write_next if is_counted else write_for)(name)
        await give_voucher(name)
        await agent.sleep(60, key=name)


@pytest.mark.parametrize("is_counted", [True, False])
@simulated()
async def test_only_counted_calls_mind_the_order_of_their_items(cluster, client, is_counted):
    async with client.worker(serves_customers):
        run = await waiting(client, serves_customers, is_counted)
        happened.append("new prompt")
        await run.result(timeout_s=600)
    assert sent() == ["voucher a", "voucher b"]
    assert ["stored result of another" in each for each in (await run.info()).warnings] == [True] * is_counted


@tallystick.workflow(strict=True)
async def answers_customers(agent, later, shows_prompt):
    for name in "abc" if prompt() == "old prompt" else later:
        await write_next(f"{name} {prompt() * shows_prompt}")
    await agent.sleep(60)


@pytest.mark.parametrize(
    ("later", "shows_prompt", "warns"),
    [("bc", False, True), ("bc", True, True), ("ab", False, False), ("abc", True, False)],
)
@simulated()
async def test_a_run_warns_if_a_removed_item_shifts_its_counted_calls(cluster, client, later, shows_prompt, warns):
    async with client.worker(answers_customers):
        run = await waiting(client, answers_customers, later, shows_prompt)
        happened.append("new prompt")
        await run.result(timeout_s=600)
    assert ["result of another" in each for each in (await run.info()).warnings] == [True] * warns


@tallystick.step(attempts=2)
async def sends_each_draft(agent_name):
    happened.append("drafted")
    await tallystick.current_run().client.agent(agent_name).send(f"draft {len(happened)}")
    raise ConnectionError


@tallystick.workflow(strict=True)
async def drafts_in_step(agent):
    await sends_each_draft("b")


@simulated()
async def test_a_hold_in_a_later_attempt_names_the_step_that_runs_again(cluster, client):
    async with client.worker(drafts_in_step):
        detail = (await is_held(await client.agent("a").start(drafts_in_step))).detail
    assert "sends_each_draft, which runs again" in detail


@tallystick.step(attempts=2)
async def sweep(reads_again):
    for name in "b" if happened and reads_again else "ab":
        happened.append(await write_next(name))
        if len(happened) == 1:
            raise ConnectionError


@tallystick.workflow
async def sweeps(agent, reads_again):
    await sweep(reads_again)


@pytest.mark.parametrize("reads_again", [True, False])
@simulated()
async def test_a_step_warns_if_its_next_attempt_gives_a_counted_call_another_item(cluster, client, reads_again):
    async with client.worker(sweeps):
        await has_status(run := await client.agent("a").start(sweeps, reads_again), "done")
    assert ["stored for other arguments" in each for each in (await run.info()).warnings] == [True] * reads_again
