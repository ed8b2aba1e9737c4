"""A retry must not take the calls that followed the error for its own, nor repeat a call that a fallback replaced."""

import asyncio
from contextlib import suppress

import pytest

import tallystick
from tallystick import ops
from tallystick._warnings import WarningCode
from tallystick.runs.retries.after_error import AfterError
from tests.simulated.workflows.harness import codes_of, happened, has_status, is_held, simulated, warning_codes

pytestmark = pytest.mark.slow


def mend(*items):
    happened.extend(f"mended {each}" for each in items)


async def retried(run, status, *mended):
    mend(*mended)
    await run.retry()
    await has_status(run, status)
    return await run.info()


@tallystick.step(attempts=1)
async def reserve(item, state):
    if f"mended {item}" not in happened:
        raise ConnectionError(item)
    state.setdefault("reserved", []).append(item)


@tallystick.step
async def report(reserved):
    happened.append(reserved)
    return reserved


async def reserved_by(agent):
    return (await agent.get_state()).get("reserved", [])


@tallystick.workflow
async def reserves(agent):
    try:
        for item in ("flight", "hotel", "car"):
            await reserve(item)
    except ConnectionError:
        await report(await reserved_by(agent))
        raise
    reserved = await reserved_by(agent)
    await agent.receive()
    return reserved


@simulated()
async def test_each_retry_reads_what_it_has_done_and_replays_agree(cluster, client):
    mend("flight")
    async with client.worker(reserves):
        await has_status(run := await client.agent("a").start(reserves), "failed")
        await retried(run, "failed")
        await retried(run, "failed", "hotel")
        await retried(run, "failed")
        await retried(run, "waiting", "car")
        await client.agent("a").send("end")
        assert await run.result(timeout_s=60) == ["flight", "hotel", "car"]
    assert [each for each in happened if isinstance(each, list)] == [["flight"], ["flight", "hotel"]]
    assert (await run.info()).warnings == ()


@simulated()
async def test_such_a_retry_can_be_cancelled(cluster, client):
    async with client.worker(reserves):
        await has_status(run := await client.agent("a").start(reserves), "failed")
        await retried(run, "waiting", "flight", "hotel", "car")
        began_s = asyncio.get_running_loop().time()
        await run.cancel()
        await has_status(run, "cancelled")
        assert asyncio.get_running_loop().time() - began_s < 10


@tallystick.workflow
async def counts_failures(agent):
    try:
        await reserve("hotel")
    except ConnectionError:
        await agent.append(ops.set("/failures", (await agent.get_state()).get("failures", 0) + 1))
        raise


@simulated()
async def test_a_retry_that_gets_no_further_finds_its_cleanup(cluster, client):
    async with client.worker(counts_failures):
        await has_status(run := await client.agent("a").start(counts_failures), "failed")
        assert (await retried(run, "failed")).warnings == ()
    assert await client.agent("a").get_state() == {"failures": 1}


@tallystick.workflow
async def adds_finding(agent, topic):
    await reserve(topic)
    await agent.edit_context("plan", lambda plan: plan.list("findings").append(topic))


@tallystick.workflow
async def collects_findings(agent, has_report):
    children = [await agent.client.agent(topic).start(adds_finding, topic) for topic in ("prices", "rivals")]
    outcomes = await agent.results(children, return_exceptions=True)
    findings = (await agent.read_context("plan"))["findings"]
    if has_report:
        await report(findings)
    if errors := list(filter(None, outcomes)):
        raise ExceptionGroup("some topics are missing", errors)
    return findings


@pytest.mark.parametrize("has_report", [False, True])
@simulated(contexts=True)
async def test_a_team_reads_its_plan_again_or_warns_if_a_step_has_used_it(cluster, client, has_report):
    mend("prices")
    async with client.worker(collects_findings, adds_finding):
        await has_status(run := await client.agent("a").start(collects_findings, has_report), "failed")
        info = await retried(run, "done", "rivals")
    assert info.result == (["prices"] if has_report else ["prices", "rivals"])
    assert codes_of(info.warnings, about="agent.read_context") == [WarningCode.RESULT_REUSED] * has_report


@tallystick.workflow
async def reads_beside(agent):
    async def sibling():
        await agent.sleep(1)
        return await report([await reserved_by(agent), str(await agent.now())])

    error, reported = await asyncio.gather(reserve("hotel"), sibling(), return_exceptions=True)
    if error:
        raise error
    return reported


@simulated()
async def test_a_sibling_keeps_the_reads_that_its_steps_have_used(cluster, client):
    async with client.worker(reads_beside):
        await has_status(run := await client.agent("a").start(reads_beside), "failed")
        info = await retried(run, "done", "hotel")
    assert (happened, info.warnings) == ([info.result, "mended hotel"], ())


@tallystick.workflow
async def takes_time(agent, keys):
    try:
        await reserve("hotel")
    except ConnectionError:
        await agent.now(key=keys[0])
        raise
    await agent.now(key=keys[1])


@pytest.mark.parametrize("keys", [("", ""), ("failed", "done")])
@simulated()
async def test_a_retry_warns_if_it_gets_the_time_of_the_error(cluster, client, keys):
    async with client.worker(takes_time):
        await has_status(run := await client.agent("a").start(takes_time, keys), "failed")
        assert len((await retried(run, "done", "hotel")).warnings) == (not keys[0])


@simulated()
async def test_a_retry_warns_about_the_read_of_a_worker_that_has_noted_nothing(cluster, client, monkeypatch):
    monkeypatch.setattr(AfterError, "note_calls", lambda *_: None)
    async with client.worker(reserves):
        await has_status(run := await client.agent("a").start(reserves), "failed")
        info = await retried(run, "waiting", "flight", "hotel", "car")
    assert codes_of(info.warnings, about="agent.read ") == [WarningCode.RESULT_REUSED]


@tallystick.workflow
async def cleans_up(agent, is_write):
    try:
        await reserve("hotel")
    finally:
        await (agent.update({"reserved": []}) if is_write else report("cleanup"))


@pytest.mark.parametrize(("is_write", "reports"), [(False, 1), (True, 0)])
@simulated()
async def test_a_retry_says_that_its_cleanup_came_before_its_work(cluster, client, is_write, reports):
    async with client.worker(cleans_up):
        await has_status(run := await client.agent("a").start(cleans_up, is_write), "failed")
        assert (await retried(run, "failed")).warnings == ()
        info = await retried(run, "done", "hotel")
    assert (happened.count("cleanup"), codes_of(info.warnings)) == (reports, [WarningCode.RESULT_REUSED])


async def search():
    if "mended search" not in happened:
        mend("search")
        raise ConnectionError
    return "found"


research = tallystick.step(attempts=1)(search)


async def add_note(text):
    await tallystick.current_run().agent.edit_context("plan", lambda plan: plan.list("notes").append(text), key="task")


async def notes_outcome(find=research):
    try:
        await add_note(await find())
    except ConnectionError:
        await add_note("failed")
        raise


@tallystick.step
async def notes_in_step():
    await notes_outcome(search)


async def notes_end():
    try:
        await research()
    finally:
        await add_note("ended")


async def notes_before_raising():
    (outcome,) = await asyncio.gather(research(), return_exceptions=True)
    await add_note(outcome if isinstance(outcome, str) else "failed")
    if isinstance(outcome, Exception):
        raise outcome


NOTING = {
    "except": notes_outcome,
    "step": notes_in_step,
    "finally": notes_end,
    "summary": notes_before_raising,
}


@tallystick.workflow
async def notes_in_plan(agent, how):
    await NOTING[how]()
    await agent.sleep(20)
    return (await agent.read_context("plan"))["notes"]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("how", "notes"),
    [("except", ["failed", "found"]), ("step", ["failed", "found"]), ("finally", ["ended"]), ("summary", ["failed"])],
)
@simulated(contexts=True)
async def test_the_edit_of_a_failure_is_not_taken_for_another_with_its_key(cluster, client, how, notes):
    async with client.worker(notes_in_plan):
        run = await client.agent("a").start(notes_in_plan, how)
        if how != "step":
            await has_status(run, "failed")
            await run.retry()
        assert await run.result(timeout_s=100) == notes
    if how != "step":  # Each further attempt after a cleanup has a warning.
        assert ["its key" in each for each in (await run.info()).warnings] == [True] * (how == "summary")


@tallystick.step(name="tell-once", once_per="topic")
async def tell_once(topic, text):
    happened.append(text)


@tallystick.workflow
async def sums_up(agent, has_summary):
    errors = []
    for item in ("hotel", "car"):
        try:
            await reserve(item)
            await tell_once(item, "reserved")
        except ConnectionError as error:
            errors.append(error)
    if has_summary:
        await tell_once("summary", f"{len(errors)} failed")
    if errors:
        raise ExceptionGroup("some items are missing", errors)


@pytest.mark.parametrize("has_summary", [False, True])
@simulated()
async def test_a_retry_warns_if_once_per_keeps_the_summary_of_its_failure(cluster, client, has_summary):
    mend("car")
    async with client.worker(sums_up):
        await has_status(run := await client.agent("a").start(sums_up, has_summary), "failed")
        assert (await retried(run, "failed")).warnings == ()
        info = await retried(run, "done", "hotel")
    assert (happened.count("reserved"), "0 failed" in happened) == (2, False)
    assert codes_of(info.warnings, about="tell-once") == [WarningCode.RESULT_REUSED] * has_summary


# Batches


@tallystick.step(attempts=1)
async def find_customer(name):
    if f"mended {name}" not in happened:
        raise ConnectionError(name)


@tallystick.step
async def next_number(state):
    state["number"] = state.get("number", 0) + 1
    return state["number"]


@tallystick.step
async def next_ticket():
    happened.append("ticket")
    return happened.count("ticket")


EQUAL_CALLS = {"step": lambda _: next_ticket(), "receive": lambda agent: agent.receive()}


@tallystick.workflow
async def numbers(agent, kind):
    errors, found = [], {}
    for name in "abcde":
        try:
            await find_customer(name)
            await agent.sleep(0.1)
            found[name] = await {**EQUAL_CALLS, "state": lambda _: next_number()}[kind](agent)
        except ConnectionError as error:
            errors.append(error)
    if errors:
        raise ExceptionGroup("some customers are missing", errors)
    await agent.sleep(60, key="end")
    return found


async def failed_batch(client, kind, *mended):
    mend(*mended)
    for number in range(1, 6):
        await client.agent("a").send(number)
    await has_status(run := await client.agent("a").start(numbers, kind), "failed")
    return run


@pytest.mark.parametrize("kind", [*EQUAL_CALLS, "state"])
@simulated()
async def test_one_repeat_gives_all_failed_items_their_own_calls(cluster, client, kind):
    async with client.worker(numbers):
        run = await failed_batch(client, kind, *"ace")
        mend(*"bd")
        await run.retry()
        assert (await is_held(run)).divergence.code == "skipped_work"
        await run.resolve("repeat")
        assert await run.result(timeout_s=200) == {"a": 1, "c": 2, "e": 3, "b": 4, "d": 5}
    assert (await run.info()).warnings == ()


@simulated()
async def test_an_item_of_a_second_retry_does_not_take_the_call_of_the_first(cluster, client):
    async with client.worker(numbers):
        run = await failed_batch(client, "step", *"ace")
        mend("d")
        await run.retry()
        await is_held(run)
        await run.resolve("repeat")
        await has_status(run, "failed")
        mend("b")
        await run.retry()
        assert await run.result(timeout_s=200) == {"a": 1, "c": 2, "e": 3, "d": 4, "b": 5}


@simulated()
async def test_keep_lets_the_failed_item_take_the_stored_call(cluster, client):
    async with client.worker(numbers):
        run = await failed_batch(client, "step", *"acde")
        mend("b")
        await run.retry()
        await run.resolve("keep", hold=(await is_held(run)).hold)
        assert await run.result(timeout_s=200) == {"a": 1, "b": 2, "c": 3, "d": 4, "e": 5}


@simulated()
async def test_a_retry_of_the_last_item_is_not_held(cluster, client):
    async with client.worker(numbers):
        info = await retried(await failed_batch(client, "step", *"abcd"), "waiting", "e")
    assert (info.is_held, info.warnings, happened.count("ticket")) == (False, (), 5)


# Fallbacks


def attempted(name, error=ConnectionError):
    if f"mended {name}" not in happened:
        raise error
    happened.append(name)


@tallystick.step(attempts=1)
async def by_way_of(name):
    attempted(name)


@tallystick.step(attempts=1)
async def by_keyed_way(name, *, effect_key):
    attempted(name)


@tallystick.step
async def by_refused_way(name, *, effect_key):
    attempted(name, tallystick.GiveUp(ConnectionError()))


async def finishes_then_fails():
    await by_way_of("wallet")
    await asyncio.gather(by_way_of("mail"))


FALLBACKS = {
    "finished": (finishes_then_fails, ["wallet", "mail"]),
    "may have happened": (lambda: by_keyed_way("mail"), ["mail"]),
    "has given up": (lambda: by_refused_way("mail"), ["card"]),
    "has no effect": (lambda: by_way_of("mail"), ["card"]),
}


async def falls_back(agent, kind, wraps):
    try:
        try:
            await by_way_of("card")
        except ConnectionError:
            await FALLBACKS[kind][0]()
    except ConnectionError as error:
        if wraps:
            raise RuntimeError("no payment") from error
        raise


falls_back_in_workflow = tallystick.workflow(name="falls-back")(falls_back)


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("how", ["workflow", "wrapped", "plain"])
@pytest.mark.parametrize("kind", FALLBACKS)
@simulated()
async def test_a_retry_continues_a_fallback_that_has_done_work(cluster, client, kind, how):
    mend("wallet")
    call = falls_back if how == "plain" else falls_back_in_workflow, kind, how == "wrapped"
    with pytest.raises((ConnectionError, RuntimeError)):
        await client.agent("a").run(*call)
    mend("card", "mail")
    async for failed in client.runs():
        await client.agent("a").get_run(failed.id).retry()
    await client.agent("a").run(*call)
    assert [each for each in happened if not each.startswith("mended")] == FALLBACKS[kind][1]


async def wrapped_card():
    try:
        await by_way_of("card")
    except ConnectionError as error:
        raise ValueError from error


async def in_task_group(name):
    async with asyncio.TaskGroup() as group:
        group.create_task(by_way_of(name))


@tallystick.step(attempts=1)
async def fallback_step():
    await finishes_then_fails()


async def fallback_with_group():
    await by_way_of("wallet")
    await in_task_group("mail")


async def fallback_with_own_error():
    await by_way_of("wallet")
    attempted("mail", ValueError)


@tallystick.step
async def by_slow_way():
    await asyncio.sleep(1)


FORMS = {
    "parallel": (lambda: by_way_of("card"), lambda: asyncio.gather(by_slow_way(), by_way_of("mail"))),
    "wrapped": (wrapped_card, finishes_then_fails),
    "group first": (lambda: in_task_group("card"), finishes_then_fails),
    "group last": (lambda: by_way_of("card"), fallback_with_group),
    "step": (lambda: by_way_of("card"), fallback_step),
    "own error": (lambda: by_way_of("card"), fallback_with_own_error),
}


@tallystick.workflow
async def pays_somehow(agent, form):
    try:
        await FORMS[form][0]()
    except OSError, ValueError, ExceptionGroup:
        await FORMS[form][1]()


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("form", FORMS)
@simulated()
async def test_each_form_of_a_fallback_is_continued(cluster, client, form):
    mend("wallet")
    async with client.worker(pays_somehow):
        await has_status(run := await client.agent("a").start(pays_somehow, form), "failed")
        warnings = (await run.info()).warnings
        await retried(run, "done", "card", "mail")
    assert ("card" in happened, warnings) == (False, ())


@tallystick.step(attempts=2, backoff=0)
async def pays_in_step():
    try:
        await by_keyed_way("card")
    except ConnectionError:
        await by_keyed_way("wallet")
    if "mended card" not in happened:
        mend("card")
        raise ValueError


@simulated()
async def test_the_next_attempt_at_a_step_keeps_its_fallback(cluster, client):
    async def body(agent):
        await pays_in_step()

    mend("wallet")
    await client.agent("a").run(body)
    assert happened == ["mended wallet", "wallet", "mended card"]


@tallystick.workflow
async def reports_error(agent, has_cause):
    try:
        await by_way_of("card")
    except ConnectionError as error:
        await report("failed")
        if has_cause:
            raise ValueError from error
        raise ValueError  # noqa: B904 - the case under test


@pytest.mark.parametrize("has_cause", [True, False])
@simulated()
async def test_a_retry_repeats_the_cause_or_says_that_it_has_done_nothing(cluster, client, caplog, has_cause):
    async with client.worker(reports_error):
        await has_status(run := await client.agent("a").start(reports_error, has_cause), "failed")
        await retried(run, "done" if has_cause else "failed", "card")
    assert (WarningCode.RETRY_INCOMPLETE in codes_of(caplog.messages)) != has_cause


# Batches whose equal calls come first, or inside a step


@tallystick.step(identified_by=(), attempts=1)
async def reply_to(prompt):
    attempted(prompt[-1])
    return f"<{prompt}>"


@tallystick.step(identified_by="name")
async def send_reply(name, text, *, effect_key):
    happened.append((name, text))


async def counted_replies(agent, name):
    await send_reply(name, await reply_to(await reply_to(name) + name))


async def two_messages(agent, name):
    first = await agent.receive()
    await find_customer(name)
    await send_reply(name, [first, await agent.receive()])


async def ticket(agent, name):
    await find_customer(name)
    await send_reply(name, await next_ticket())


async def waits_for_objections(agent, name):
    await find_customer(name)
    began = await agent.now(key=name)
    await agent.sleep(100)
    await send_reply(name, (await agent.now(key=name) - began).total_seconds() >= 100)


ITEMS = {
    "counted": (counted_replies, {"a": "<<a>a>", "b": "<<b>b>", "c": "<<c>c>"}, 1),
    "messages": (two_messages, {"a": [1, 2], "b": [3, 6], "c": [4, 5]}, 1),
    "ticket": (ticket, {"a": 1, "b": 3, "c": 2}, 1),
    "sleep": (waits_for_objections, dict.fromkeys("abc", True), 0),
}


async def each_item(kind):
    errors = []
    for name in "abc":
        try:
            await ITEMS[kind][0](tallystick.current_run().agent, name)
        except ConnectionError as error:
            errors.append(error)
    if errors:
        raise ExceptionGroup("some items have failed", errors)


each_item_in_step = tallystick.step(name="each-item", attempts=1)(each_item)


@tallystick.workflow
async def works_on_items(agent, kind, in_step):
    await (each_item_in_step if in_step else each_item)(kind)
    await agent.ask("Anything else?", as_type=str)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("kind", "in_step"), [*((each, False) for each in ITEMS), ("counted", True), ("ticket", True)])
@simulated()
async def test_each_item_ends_up_with_its_own_outcomes(cluster, client, kind, in_step):
    mend(*"ac")
    for number in range(1, 7):
        await client.agent("a").send(number)
    async with client.worker(works_on_items):
        run = await client.agent("a").start(works_on_items, kind, in_step)
        await asyncio.sleep(300)
        mend("b")
        await run.retry()
        for _ in range(ITEMS[kind][2]):
            await run.resolve("repeat", hold=(await is_held(run)).hold)
        async for question in client.questions(follow=True):
            await has_status(run, "waiting")
            await client.answer(question, "no")
            break
        await run.result(timeout_s=60)
    assert dict(each for each in happened if isinstance(each, tuple)) == ITEMS[kind][1]
    assert (await run.info()).warnings == ()


@tallystick.workflow
async def waits_in_handler(agent):
    try:
        await reserve("hotel")
    except ConnectionError:
        await agent.sleep(1)
        await agent.receive()
        raise
    began_s = asyncio.get_running_loop().time()
    await agent.sleep(1.5)
    happened.append(round(asyncio.get_running_loop().time() - began_s, 1))
    await agent.receive()


@simulated()
async def test_a_retry_sleeps_again_and_warns_about_the_message_of_its_handler(cluster, client):
    await client.agent("a").send("noted")
    async with client.worker(waits_in_handler):
        await has_status(run := await client.agent("a").start(waits_in_handler), "failed")
        info = await retried(run, "done", "hotel")
    assert (happened[-1], codes_of(info.warnings, about="agent.receive")) == (1.5, [WarningCode.RESULT_REUSED])


@tallystick.step(attempts=1)
async def pay_item(name, *, effect_key):
    if "is slow" in happened:
        happened.append("paying")
        await asyncio.sleep(100)
    attempted(name)


@tallystick.workflow
async def pays_items(agent):
    errors = []
    try:
        for name in "abc":
            try:
                await pay_item(name)
            except ConnectionError as error:
                errors.append(error)
    except asyncio.CancelledError:
        await report("cleanup")
        raise
    if errors:
        raise ExceptionGroup("some payments have failed", errors)


@simulated()
async def test_a_cancel_reaches_the_item_that_a_retry_repeats(cluster, client):
    mend(*"ac")
    async with client.worker(pays_items):
        await has_status(run := await client.agent("a").start(pays_items), "failed")
        happened.append("is slow")
        await retried(run, "running", "b")
        await asyncio.sleep(5)
        await run.cancel()
        await has_status(run, "cancelled")
    assert happened[-2:] == ["paying", "cleanup"]


@tallystick.step(attempts=2, backoff=0)
async def tries_providers():
    for name in ("card", "wallet"):
        with suppress(ConnectionError):
            await by_keyed_way(name)
            break
    if "mended card" not in happened:
        mend("card")
        raise ValueError


@simulated()
async def test_a_step_gets_no_attempt_that_would_repeat_a_call_that_an_effect_has_followed(cluster, client):
    @tallystick.workflow(name="tries-providers")
    async def body(agent):
        await tries_providers()

    mend("wallet")
    async with client.worker(body):
        await has_status(await client.agent("a").start(body), "failed")
    assert happened == ["mended wallet", "wallet", "mended card"]


@pytest.mark.parametrize("wraps", [False, True])
@simulated()
async def test_nor_does_a_step_whose_own_key_may_have_been_that_of_a_fallback(cluster, client, wraps):
    @tallystick.step(name="pays-with-own-key", attempts=2, retry_on=ValueError)
    async def pays_with_own_key(*, effect_key):
        try:
            await by_keyed_way("card")
        except ConnectionError as error:
            mend("card")
            if wraps:
                raise ValueError from error
            raise ValueError  # noqa: B904 - it stands for the error of a payment in this block

    @tallystick.workflow(name="pays-with-own-key")
    async def body(agent):
        await pays_with_own_key()

    async with client.worker(body):
        await has_status(await client.agent("a").start(body), "done" if wraps else "failed")
    assert ("card" in happened) == wraps


@tallystick.step(attempts=1)
async def pays_only_once():
    with suppress(ConnectionError):
        await by_keyed_way("card")
    await by_keyed_way("wallet")
    raise ValueError


@pytest.mark.parametrize("status", ["done", "failed"])
@simulated()
async def test_a_last_attempt_has_that_warning_only_if_a_retry_would_repeat_it(cluster, client, status):
    @tallystick.workflow(name="pays-only-once")
    async def body(agent, status):
        with suppress(ValueError if status == "done" else ()):
            await pays_only_once()

    mend("wallet")
    async with client.worker(body):
        await has_status(run := await client.agent("a").start(body, status), status)
    assert await warning_codes(run) == [WarningCode.FALLBACK_REPEATED] * (status == "failed")


@tallystick.step(identified_by="table")
async def count_rows(table, state):
    state["rows"] = 5


@tallystick.workflow
async def resets_count(agent):
    try:
        await research()
        await count_rows("orders")
    finally:
        await agent.append(tallystick.ops.set("/rows", 0))


@simulated()
async def test_a_retry_warns_if_it_changes_the_state_before_a_stored_cleanup(cluster, client):
    async with client.worker(resets_count):
        await has_status(run := await client.agent("a").start(resets_count), "failed")
        await run.retry()
        await run.result(timeout_s=100)
    assert await warning_codes(run, about="agent.append") == [WarningCode.RESULT_REUSED]
