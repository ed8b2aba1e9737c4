"""A call that takes the place of a stored effect is held or reported, and unchanged code raises no alarm."""

import asyncio
from contextlib import contextmanager, nullcontext

import pytest
from tallystick.runs.changes import former_calls

import tallystick
from tallystick.integrations._loops.loop import open_loop
from tallystick.integrations._loops.options import ONE_ATTEMPT
from tallystick.runs.identity import ONCE_PER, STEP_LABELS
from tests.simulated.workflows.harness import has_status, simulated
from tests.simulated.workflows.test_check_runs import checked, repeated, waiting
from tests.simulated.workflows.test_deploys import (
    _first_version,  # noqa: F401 - a fixture
    bank,
    before_deploy,
    code,
    dataclass_with,
    deployed,
    finished,
    is_held,
    killed_in_payment,
    model_with,
    pay,
    paying,
    think,
)

pytestmark = pytest.mark.slow

identified = paying(identified_by="order")


@tallystick.step
async def remember(text, state):
    state.setdefault("texts", []).append(text)


@tallystick.step
async def checkout(prompt):
    return await pay(7, "")


async def kept(client, run):
    async with client.worker(deployed, strict=True):
        await is_held(run)
        await run.resolve("keep")
        await run.result(timeout_s=60)
    assert not (await run.info()).warnings


@simulated()
async def test_a_step_with_state_is_an_effect(cluster, client):
    await kept(client, await before_deploy(client, lambda _: remember(code.prompt)))
    assert await client.agent("a").get_state() == {"texts": ["old"]}


@pytest.mark.parametrize("old_id", [None, "child"])
@simulated()
async def test_a_child_with_an_id_is_an_effect(cluster, client, old_id):
    async def body(agent):
        await client.agent("b").start("other", code.prompt, id=old_id if code.prompt == "old" else "child")

    run = await before_deploy(client, body)
    assert repeated(*await client.check_runs(deployed, prefix="a")) == ["start"]
    await kept(client, run)
    assert len([each async for each in client.runs(prefix="b")]) == 1


@simulated()
async def test_a_step_that_gains_a_name_together_with_once_per_is_held(cluster, client):
    async def charge(order, *, effect_key):
        bank.append(order)

    run = await before_deploy(client, lambda _: tallystick.step(charge)(7))
    STEP_LABELS.remove("test_replaced_effects.charge")
    code.body = lambda _: tallystick.step(name="charge-once", once_per="order")(charge)(7)
    await kept(client, run)
    assert bank == [7]


@simulated()
async def test_an_effect_that_was_never_asked_for_is_reported(cluster, client):
    run = await before_deploy(client, lambda _: identified(code.prompt, ""))
    assert repeated(await checked(client)) == ["pay"]
    await finished(client, run)
    (warning,) = (await run.info()).warnings
    assert "without asking for its stored call of test_deploys.pay" in warning


@simulated()
async def test_a_plain_run_reports_such_an_effect_but_not_its_cleanup(cluster, client, caplog):
    @tallystick.step
    async def apologize(*, effect_key):
        pass

    async def body(agent):
        await identified(code.prompt, "")
        try:
            return {"new": 1}[code.prompt]
        except KeyError:
            await apologize()
            raise

    with pytest.raises(KeyError):
        await client.agent("a").run(body)
    code.prompt = "new"
    await client.agent("a").run(body)
    assert "its stored call of test_deploys.pay. " in caplog.text


@simulated()
async def test_a_call_that_was_kept_inside_a_step_counts_as_part_of_that_step(cluster, client):
    async def body(agent):
        await checkout(code.prompt)
        await agent.receive()
        await agent.sleep(10)
        await pay(8, "")

    run = await before_deploy(client, body)
    await client.agent("a").send("end")
    await kept(client, run)
    assert [order for order, *_ in bank] == [7, 8]


@pytest.mark.parametrize("is_changed", [False, True])
@simulated()
async def test_a_retry_after_a_handler_wrote_is_held_only_if_its_way_has_changed(cluster, client, is_changed):
    async def body(agent):
        await think(is_changed and code.prompt)
        await think("same")
        try:
            await agent.update({"status": {"new": "done"}[code.prompt]})
        except KeyError:
            await agent.update({"status": "failed"})
            raise

    code.body = body
    async with client.worker(deployed, strict=True):
        run = await client.agent("a").start(deployed)
        await has_status(run, "failed")
        code.prompt = "new"
        await run.retry()
        await has_status(run, "waiting")
    assert (await run.info()).is_held == is_changed
    assert await client.agent("a").get_state() == {"status": "failed" if is_changed else "done"}


@pytest.mark.parametrize("refund", [pay, identified], ids=["plain", "identified"])
@pytest.mark.parametrize("end", ["cancel", "error"])
@simulated()
async def test_a_changed_cleanup_is_repeated_with_a_warning_unless_it_is_identified(cluster, client, end, refund):
    async def body(agent):
        try:
            if end == "cancel":
                await agent.sleep(3600)
            elif code.prompt == "old":
                raise ConnectionError
        finally:
            await refund(7, code.prompt)
            if end == "cancel":
                await agent.receive()

    code.body = body
    async with client.worker(deployed, strict=True):
        run = await client.agent("a").start(deployed)
        if end == "cancel":
            await has_status(run, "waiting")
            await run.cancel()
        await has_status(run, "waiting" if end == "cancel" else "failed")
        assert len(bank) == 1
        code.prompt = "new"
        if end == "error":
            await run.retry()
        await client.agent("a").send("end")
        await has_status(run, "cancelled" if end == "cancel" else "done")
    warnings = (await run.info()).warnings
    if refund is identified:  # The retry can't know that this is the same cleanup.
        assert (len(bank), ["one cleanup in `finally`" in each for each in warnings]) == (1, [True] * (end == "error"))
    else:
        assert (len(bank), ["give the steps of a cleanup identified_by" in each for each in warnings]) == (2, [True])


@simulated()
async def test_the_check_has_the_current_run_and_says_where_code_fails(cluster, client):
    await waiting(client, lambda _: think(tallystick.current_run().agent.name))
    assert (await checked(client)).is_unchanged
    code.body = lambda _: 1 / 0
    assert f"ZeroDivisionError at {__file__}:" in (await checked(client)).problem


@simulated()
async def test_new_steps_after_a_replay_are_not_searched_for_defaults(cluster, client, monkeypatch):
    async def body(agent):
        return [await think("before"), await agent.receive(), await think("after")]

    run = await before_deploy(client, body)
    await client.agent("a").send("end")
    monkeypatch.delattr(former_calls, "_defaults")
    assert await finished(client, run) == ["before", "go on", "after"]


def redefined(change):
    """Define a step as a new process would, which knows only one version of it."""
    ONCE_PER.pop("lasting", None)
    STEP_LABELS.discard("lasting")
    return paying(**{"name": "lasting", "once_per": "order"} | (change if code.prompt == "new" else {}))


async def charge():
    bank.append(7)


@tallystick.step
async def with_named_step(name):
    await tallystick.current_run().agent.step(name, charge)


def on_other_agent(name, effect=charge):
    return tallystick.current_run().agent.client.agent("b").step(name, effect)


@tallystick.step
async def with_step_of_other(name):
    await on_other_agent(name)


async def tool_of_renamed_agent(_):
    with open_loop(code.prompt) as loop:
        await loop.call(f"model/{loop.name}", 1, lambda: asyncio.sleep(0), ONE_ATTEMPT)
        await loop.call("tool/charge", 1, charge, ONE_ATTEMPT, is_tool=True)
        loop.unsaved.withdraw()


@pytest.mark.long(keep=2)
@pytest.mark.parametrize(
    "body",
    [
        lambda _: redefined({"name": "lasting-renamed"})(7, "x"),
        lambda _: redefined({"once_per": ["order", "text"]})(7, "x"),
        lambda agent: agent.step(code.prompt, charge),
        lambda _: with_named_step(code.prompt),
        lambda _: on_other_agent(code.prompt),
        lambda _: with_step_of_other(code.prompt),
        tool_of_renamed_agent,
    ],
)
@simulated()
async def test_an_effect_under_another_name_is_reported_and_held(cluster, client, body):
    run = await before_deploy(client, body)
    code.prompt = "old"
    assert (await checked(client)).is_unchanged
    code.prompt = "new"
    assert "may be repeated" in str(await checked(client))
    await kept(client, run)
    assert len(bank) == 1


@pytest.mark.parametrize("change", [{}, {"name": "lasting-renamed"}, {"once_per": ["order", "text"]}])
@simulated()
async def test_a_plain_run_warns_of_a_changed_once_per(cluster, client, caplog, change):
    async def body(agent):
        await redefined(change)(7 if change else code.prompt, "x")
        return {"new": 1}[code.prompt]

    with pytest.raises(KeyError):
        await client.agent("a").run(body)
    code.prompt = "new"
    await client.agent("a").run(body)
    assert ("twice" in caplog.text) == bool(change)


async def with_added_fee(step):
    return [await step(7, text) for text in (["price"] if code.prompt == "old" else ["fee", "price"])]


@simulated()
async def test_an_inserted_counted_effect_is_reported_and_held(cluster, client):
    run = await before_deploy(client, lambda _: with_added_fee(paying(identified_by=())))
    assert repeated(await checked(client)) == ["pay"]
    async with client.worker(deployed, strict=True):
        assert "the stored result of another" in (await is_held(run)).detail
    assert len(bank) == 1


@tallystick.step(identified_by="order")
async def echo(order, text):
    return text


@pytest.mark.parametrize("step", [identified, echo])
@simulated()
async def test_equal_calls_find_their_results_by_their_other_arguments(cluster, client, step):
    async def late(text):
        await asyncio.sleep(0.2 * (text == code.prompt))
        return await step(7, text)

    run = await before_deploy(client, lambda _: asyncio.gather(late("old"), late("new")))
    assert await finished(client, run) == ["old", "new"]
    assert not (await run.info()).warnings


@simulated()
async def test_an_equal_call_that_got_the_result_of_another_is_reported(cluster, client):
    run = await before_deploy(client, lambda _: with_added_fee(echo))
    await finished(client, run)
    assert "the stored result of another" in (await run.info()).warnings[0]


@pytest.mark.parametrize("is_named", [False, True])
@simulated()
async def test_keep_is_withdrawn_if_the_call_was_an_added_one(cluster, client, is_named):
    def body(agent):
        return with_added_fee((lambda _, text: agent.step(text, lambda: bank.append(7) or text)) if is_named else pay)

    run = await before_deploy(client, body)
    async with client.worker(deployed, strict=True):
        await is_held(run)
        await run.resolve("keep")
        held = await is_held(run)
        assert "withdrawn" in held.detail
        await run.resolve("repeat", hold=held.hold)
        assert await run.result(timeout_s=60) == ["fee", "price"]
    assert len(bank) == 2


@contextmanager
def without_origins():
    """Store calls as 0.3.0 did."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("tallystick.runs.origin.Origin.cause", "")
        patch.setattr("tallystick.runs.lasting._Mark.packed", lambda _: b"")
        yield


RENAMED = [
    lambda _: redefined({"name": "lasting-renamed"})(7, "x"),
    lambda _: redefined({"once_per": ["order", "text"]})(7, "x"),
    lambda agent: agent.step(code.prompt, charge),
]


@pytest.mark.parametrize("body", [*RENAMED, lambda _: redefined({"once_per": "text"})(7, "x")])
@simulated()
async def test_a_renamed_lasting_step_of_an_old_run_is_reported_and_held(cluster, client, body):
    with without_origins():
        run = await before_deploy(client, body)
    assert "may be repeated" in str(await checked(client))
    await kept(client, run)
    assert len(bank) == 1


@simulated()
async def test_a_hold_says_that_an_old_effect_may_have_moved_into_a_step(cluster, client):
    with without_origins():
        run = await before_deploy(client, lambda _: pay(7, "") if code.prompt == "old" else checkout("new"))
    async with client.worker(deployed, strict=True):
        assert "within another step" in (await is_held(run)).detail
    assert len(bank) == 1


async def interrupted_once(agent):
    await code.body(agent)
    if code.prompt == "old":
        raise asyncio.CancelledError  # Like a kill, this stores nothing.


@pytest.mark.parametrize(
    ("body", "is_old"),
    [
        *((each, False) for each in RENAMED),
        (RENAMED[0], True),
        (RENAMED[2], True),
        (lambda _: on_other_agent(code.prompt), False),
    ],
)
@simulated()
async def test_a_plain_run_that_has_only_a_lasting_step_warns_of_its_new_name(cluster, client, caplog, body, is_old):
    code.body = body
    with without_origins() if is_old else nullcontext(), pytest.raises(asyncio.CancelledError):
        await client.agent("a").run(interrupted_once)
    code.prompt = "new"
    await client.agent("a").run(interrupted_once)
    assert caplog.text.count("may happen twice") == 1


@simulated()
async def test_nested_named_steps_and_those_of_others_raise_no_alarm(cluster, client, caplog):
    async def body(agent):
        await agent.step("outer", lambda: agent.step("inner", charge))
        for number in range(25 if code.prompt == "old" else 27):
            await with_named_step(f"item-{number}")

    code.body = body
    await client.agent("a").run(with_other_step)
    with pytest.raises(asyncio.CancelledError):
        await client.agent("a").run(interrupted_once)
    await client.agent("a").step("outside", charge)
    code.prompt = "new"
    await client.agent("a").run(interrupted_once)
    assert len(bank) == 30 and "twice" not in caplog.text


@simulated()
async def test_unchanged_steps_on_another_agent_raise_no_alarm(cluster, client, caplog):
    async def body(agent):
        await on_other_agent("outer", lambda: on_other_agent("inner"))
        await asyncio.gather(on_other_agent("twin"), on_other_agent("twin"), with_step_of_other("inside"))
        try:
            await agent.receive()
        finally:
            await on_other_agent("later")

    run = await before_deploy(client, body)
    assert len(bank) == 3 and (await checked(client)).is_unchanged
    await client.agent("a").send("end")
    await finished(client, run)
    assert len(bank) == 4 and not caplog.messages


@tallystick.step(attempts=1)
async def fails_at_first():
    return {"new": 1}[code.prompt]


async def retried_after_upgrade(client, body):
    code.body = body
    async with client.worker(deployed, strict=True):
        with without_origins():
            run = await client.agent("a").start(deployed)
            await has_status(run, "failed")
        code.prompt = "new"
        await run.retry()
        await has_status(run, "waiting")
    return await run.info()


@pytest.mark.parametrize("is_renamed", [False, True])
@pytest.mark.parametrize("is_plain", [False, True])
@simulated()
async def test_an_old_run_that_has_failed_warns_once_of_renamed_steps(cluster, client, caplog, is_plain, is_renamed):
    async def body(agent):
        await agent.step(code.prompt if is_renamed else "same", charge)
        await fails_at_first()
        await agent.step("later", charge)

    with without_origins():
        await client.agent("a").run(with_other_step)
    if is_plain:
        with without_origins(), pytest.raises(KeyError):
            await client.agent("a").run(body)
        code.prompt = "new"
        await client.agent("a").run(body)
    else:
        assert not (await retried_after_upgrade(client, body)).is_held
    assert caplog.text.count("may happen twice") == is_renamed


@pytest.mark.parametrize("is_changed", [False, True])
@simulated()
async def test_the_handler_of_an_old_run_does_not_hold_its_retry(cluster, client, is_changed):
    async def body(agent):
        await checkout("")
        await agent.update({"status": is_changed and code.prompt})
        try:
            await fails_at_first()
        except KeyError:
            await agent.update({"status": "failed"})
            raise
        await agent.sleep(1)
        await agent.update({"status": "done"})

    assert (await retried_after_upgrade(client, body)).is_held == is_changed
    assert await client.agent("a").get_state() == {"status": "failed" if is_changed else "done"}


async def with_other_step(agent):
    await agent.step("other", charge)


@simulated()
async def test_a_lasting_step_costs_no_further_entry_or_listing(cluster, client, called):
    async def body(agent, order):
        await redefined({})(order, "x")

    for order in (1, 2):
        await client.agent("a").run(body, order)
    assert not called["ListSteps"] and called["BeginStep"] == 2
    assert len([each async for each in client.agent("a").steps.list()]) == 4


@simulated()
async def test_a_new_plain_run_looks_for_former_ones_with_one_read(cluster, client, called):
    async def body(agent, order):
        pass

    for number in (1, 2):
        await client.agent("a").run(body, dataclass_with(**dict.fromkeys("abcdefgh", 0))(number))
    assert called["ListSteps"] == 1


@pytest.mark.parametrize("options", [{}, {"name": "retried-once", "once_per": "order"}])
@simulated()
async def test_an_old_run_may_have_an_effect_inside_a_retried_step(cluster, client, options):
    errors = [ConnectionError()]

    @tallystick.step(**options)
    async def flaky(order, *, effect_key):
        await pay(order, "")
        if errors:
            raise errors.pop()

    async def body(agent):
        await pay(6, "")
        await flaky(7)
        await agent.receive()
        await pay(8, "")

    with without_origins():
        run = await before_deploy(client, body)
    assert (await checked(client)).is_unchanged
    await client.agent("a").send("end")
    await finished(client, run)
    assert [order for order, *_ in bank] == [6, 7, 8]


@pytest.mark.parametrize("went_on", [False, True])
@simulated()
async def test_an_inserted_counted_effect_is_noticed_if_the_arguments_change_too(cluster, client, went_on):
    async def body(agent):
        await with_added_fee(lambda order, text: paying(identified_by=())(order, text + code.prompt))
        if went_on:
            await think("later")

    run = await before_deploy(client, body)
    assert repeated(await checked(client)) == ["pay"]
    async with client.worker(deployed, strict=True):
        assert "was inserted" in (await is_held(run)).detail and len(bank) == 1
        await run.resolve("repeat")
        await run.result(timeout_s=60)
    assert len(bank) == 2


@simulated()
async def test_the_warning_of_an_inserted_effect_outlasts_later_replays(cluster, client):
    async def body(agent):
        await with_added_fee(lambda order, text: paying(identified_by=())(order, text + code.prompt))
        await agent.receive()
        await agent.sleep(10)

    run = await before_deploy(client, body)
    await client.agent("a").send("end")
    async with client.worker(deployed):
        await run.result(timeout_s=60)
    assert "was inserted" in (await run.info()).warnings[0]


@simulated()
async def test_counted_effects_may_change_their_arguments_and_continue_after_a_wait(cluster, client):
    async def body(agent):
        await paying(identified_by=())(1, code.prompt)
        await agent.receive()
        await paying(identified_by=())(2, code.prompt)

    run = await before_deploy(client, body)
    await client.agent("a").send("end")
    await finished(client, run)
    assert len(bank) == 2 and not (await run.info()).warnings


async def pays_order(agent, order):
    await pay(7, "")


order_workflow = tallystick.workflow(pays_order)


def order_of(make):
    return (make(size=1) if code.prompt == "old" else make(added=0, size=1))(number=7)


@pytest.mark.parametrize("make", [dataclass_with, model_with])
@simulated()
async def test_new_optional_fields_repeat_no_message_child_or_write(cluster, client, make):
    async def body(agent):
        order, other = order_of(make), client.agent("b")
        await other.send(order)
        await other.start("unserved", order)
        await other.start("unserved", order=order, also=1, id="child")
        await client.agent("c").run(pays_order, order)
        await client.agent("d").run(order_workflow, order)
        await agent.save(order)

    run = await before_deploy(client, body)
    assert (await client.check_runs(deployed, prefix="a"))[0].is_unchanged
    await finished(client, run)
    assert len(bank) == len([each async for each in client.runs(prefix="b")]) == 2
    assert not (await run.info()).warnings


@simulated()
async def test_an_interrupted_child_continues_if_its_argument_has_gained_a_field(cluster, client):
    def body(agent):
        return agent.client.agent("b").run(order_workflow, order_of(dataclass_with))

    await finished(client, await killed_in_payment(cluster, client, body))
    assert bank == [bank[0]] * 2


@pytest.mark.parametrize("method", ["start", "send"])
@simulated()
async def test_a_child_or_message_for_an_agent_of_another_name_is_held(cluster, client, method):
    async def body(_):
        await getattr(client.agent(code.prompt), method)("other")

    await kept(client, await before_deploy(client, body))


@simulated()
async def test_a_cancel_that_stops_a_changed_replay_before_an_effect_is_reported(cluster, client):
    async def body(_):
        await think(code.prompt)
        await pay(7, "")

    run = await before_deploy(client, body)
    await run.cancel()
    async with client.worker(deployed):
        await has_status(run, "cancelled")
    (warning,) = (await run.info()).warnings
    assert "cleanup was skipped" in warning


@tallystick.workflow(strict=True)
async def pays_in_race(agent):
    async def reply():
        await pay(7, code.prompt)
        return await agent.receive()

    return (await agent.first(reply=reply(), late=agent.sleep(40)))[0]


@simulated()
async def test_a_message_that_came_in_time_wins_after_a_hold(cluster, client):
    async with client.worker(pays_in_race):
        run = await client.agent("a").start(pays_in_race)
        await has_status(run, "waiting")
        code.prompt = "new"
        await client.agent("a").send("thanks")
        await cluster.sleep(60)
        await run.resolve("keep")
        assert await run.result() == "reply"


@tallystick.workflow
async def names_its_child_anew(agent):
    await agent.client.agent(code.prompt).start("other")
    await agent.receive()
    await agent.receive()


@simulated()
async def test_a_run_that_is_not_strict_warns_of_a_renamed_child_before_it_ends(cluster, client):
    async with client.worker(names_its_child_anew):
        run = await client.agent("a").start(names_its_child_anew)
        await has_status(run, "waiting")
        code.prompt = "new"
        await client.agent("a").send("go on")
        await cluster.sleep(10)
    (warning,) = (await run.info()).warnings
    assert "for another agent or workflow than before" in warning
    assert "`keep`" not in warning


@tallystick.workflow
async def says_its_name(agent):
    return agent.name


@pytest.mark.parametrize("child_id", [None, "same"])
@simulated()
async def test_a_kept_child_of_another_agent_can_be_awaited(cluster, client, child_id):
    async def body(agent):
        children = [await client.agent(name).start(says_its_name, id=child_id) for name in ("fixed", code.prompt)]
        await agent.receive()
        await agent.sleep(10)
        return await agent.results(children)

    run = await before_deploy(client, body)
    await client.agent("a").send("end")
    async with client.worker(says_its_name):
        await kept(client, run)
    assert await run.result() == ["fixed", "old"]
