"""Budgets stop a run with its descendants, however it was started."""

from __future__ import annotations

import asyncio
import math
from contextlib import nullcontext, suppress
from decimal import Decimal

import pytest

import tallystick
import tallystick.testing
from tallystick._warnings import WarningCode
from tallystick.integrations._adapter.options import LoopOptions
from tallystick_node.core import limits
from tests.simulated.workflows.harness import (
    codes_of,
    happened,
    has_status,
    note,
    raises_reason,
    simulated,
    warning_codes,
)

pytestmark = pytest.mark.slow


@tallystick.step
async def paid_call(dollars):
    await asyncio.sleep(0.1)
    happened.append("paid")
    tallystick.usage(dollars=dollars)


@tallystick.workflow(budget={"dollars": 3})
async def spender(agent, dollars=1, calls=200, fails=False):
    try:
        for _ in range(calls):
            await paid_call(dollars)
    except asyncio.CancelledError:
        await note("cleanup")
        raise
    if fails:
        raise ValueError


@tallystick.workflow(budget={"dollars": 3})
async def spending_team(agent):
    await agent.results([await agent.client.agent(f"m/{n}").start(spender, 0.1) for n in range(8)])


@tallystick.workflow(budget={"dollars": 2})
async def delegator(agent):
    await agent.client.agent("failed").start(spender, calls=0, fails=True, id="r")
    await agent.client.agent("planned").start(spender, at=86400, id="r")
    await agent.client.agent("busy").start(spender, at=5, id="r")


@tallystick.workflow(budget={"dollars": 100})
async def paid_round(agent, number):
    await paid_call(1)
    await agent.start(paid_round.with_options(budget={"dollars": 12}) if number == 3 else paid_round, number + 1, at=20)


@tallystick.step
def blocking_paid_call():
    happened.append("paid")
    tallystick.usage({f"figure{n}": 1 for n in range(32)})
    tallystick.usage(dollars=0.1)


@tallystick.workflow
def blocking_spender(agent):
    for _ in range(20):
        blocking_paid_call()


@simulated(nodes=3)
async def test_a_team_stops_with_at_most_one_more_step_for_each_child(cluster, client):
    async with cluster.connect() as other, other.worker(spender, concurrency=4), client.worker(spending_team, spender):
        run = await client.agent("lead").start(spending_team)
        with pytest.raises(tallystick.RunCancelled, match="its budget of 3 dollars ran out"):
            await run.result()
        await cluster.sleep(2)
    assert 30 <= happened.count("paid") <= 38
    assert happened.count("cleanup") == 8
    assert {each.detail async for each in client.runs(prefix="m/")} == {"an ancestor's budget of 3 dollars ran out"}


@simulated()
async def test_each_kind_of_start_gets_its_budget(cluster, client):
    larger = spender.with_options(budget={"dollars": 4})
    with pytest.raises(tallystick.RunCancelled):
        await client.agent("here").run(larger)
    await client.agent("name").start("spender")
    await client.agent("none").start(spender.with_options(budget={}), calls=6)
    await client.agent("option").start(larger)
    for name, workflow in (("cron", larger), ("reset", larger), ("reset", "spender")):
        await client.agent(name).schedule("s", workflow, cron="* * * * *")
    await cluster.kill("a")
    await cluster.start("a")
    async with client.worker(spender):
        await cluster.sleep(70)
    spent = {each.agent: each.usage["dollars"] async for each in client.runs() if each.status.has_ended}
    assert spent == {"here": 4, "name": 3, "none": 6, "option": 4, "cron": 4, "reset": 3}


@simulated()
async def test_the_budget_of_an_ended_run_stops_planned_runs_and_retries(cluster, client, caplog):
    failed, planned, busy = (client.agent(name).get_run("r") for name in ("failed", "planned", "busy"))
    async with client.worker(delegator, spender):
        run = await client.agent("lead").start(delegator)
        await run.result()
        await has_status(failed, "failed")
        await failed.retry()
        await has_status(busy, "cancelled")
    assert (await run.status(), await planned.status(), happened.count("paid")) == ("done", "cancelled", 2)
    with pytest.raises(tallystick.Conflict, match="budget of 2 dollars ran out"):
        await failed.retry()
    assert WarningCode.BUDGET_UNREPORTED not in codes_of(caplog.messages)


@pytest.mark.long
@simulated(runs_kept_s=30)
async def test_a_budget_in_the_middle_of_a_long_chain_outlasts_expiry(cluster, client, monkeypatch):
    monkeypatch.setattr(limits, "USAGE_ANCESTORS", 1)
    monkeypatch.setattr(limits, "USAGE_FIRST_ANCESTORS", 1)
    async with client.worker(paid_round):
        await client.agent("loop").start(paid_round, 1)
        await cluster.sleep(400)
    assert happened.count("paid") == 3 + 12


@simulated()
async def test_a_figure_that_was_never_reported_gets_a_warning(cluster, client, caplog):
    async with client.worker(spender):
        run = await client.agent("a").start(spender.with_options(budget={"dollars": 5, "usd": 5}), calls=1)
        await run.result()
    (warning,) = (await run.info()).warnings
    assert "a budget for 'usd'" in warning
    assert warning in caplog.text


def test_the_test_kit_stops_a_blocking_workflow_that_has_many_other_figures():
    with pytest.raises(tallystick.RunCancelled, match="budget of 1 dollars"):
        tallystick.testing.run(blocking_spender.with_options(budget={"dollars": 1}))
    assert happened.count("paid") == 10


def test_a_budget_needs_amounts_above_zero():
    for budget in (5, {"dollars": 0}, {"dollars": math.nan}, {"dollars": True}, {"dollars": "5"}, {1: 1}):
        with raises_reason(tallystick.Reason.INVALID_REQUEST, field="budget"):
            spender.with_options(budget=budget)


@simulated()
async def test_deleting_the_agent_that_has_the_budget_cancels_the_team(cluster, client):
    await client.agent("lead").run(delegator)
    await client.agent("lead").delete()
    assert [each.status async for each in client.runs()] == ["cancelled"] * 3


@tallystick.workflow(budget={"dollars": 2})
async def ignoring_the_cancel(agent):
    try:
        for number in range(20):
            with suppress(asyncio.CancelledError):
                await paid_call(1)
                await agent.sleep(3 if number == 6 else 0)
    finally:
        await note("cleanup")


@simulated()
async def test_code_that_ignores_its_cancel_cannot_keep_spending(cluster, client):
    with raises_reason(tallystick.Reason.RUN_QUOTA, tallystick.QuotaExceeded, field="budget"):
        await client.agent("a").run(ignoring_the_cancel)
    assert happened == ["paid"] * 12 + ["cleanup"]


def report_often(figure):
    for _ in range(30):
        happened.append(figure)
        tallystick.usage(**{figure: 1})


@tallystick.step
async def looping_step(figure):
    report_often(figure)


@pytest.mark.parametrize("step", [looping_step, tallystick.step(report_often)], ids=["async", "blocking"])
async def test_one_step_cannot_loop_over_paid_calls_but_may_report_other_figures(step):
    @tallystick.workflow(budget={"dollars": 1})
    async def looping_cleanup(agent):
        try:
            await paid_call(1)
        finally:
            for figure in ("rows", "dollars"):
                await (step(figure) if step is looping_step else asyncio.to_thread(step, figure))

    with raises_reason(tallystick.Reason.RUN_QUOTA, tallystick.QuotaExceeded, field="budget"):
        await tallystick.testing.run(looping_cleanup)
    assert (happened.count("rows"), happened.count("dollars")) == (30, 10)


@tallystick.workflow
async def always_succeeded(agent):
    try:
        await paid_call(1)
    finally:
        await agent.start(always_succeeded)


@simulated()
async def test_a_successor_that_a_cleanup_starts_cannot_keep_spending(cluster, client):
    async with client.worker(always_succeeded):
        await client.agent("a").start(always_succeeded.with_options(budget={"dollars": 2}))
        await cluster.sleep(3)
    assert happened == ["paid"] * 4


@tallystick.workflow(budget={"dollars": 2})
async def paying_for_plain_child(agent):
    await agent.client.agent("child").run(spender.function, calls=9)


@simulated()
async def test_a_plain_child_run_counts_against_the_budget(cluster, client):
    with pytest.raises(tallystick.RunCancelled, match="budget of 2"):
        await client.agent("a").run(paying_for_plain_child)
    assert happened.count("paid") <= 3


@tallystick.workflow
async def calling_directly(agent):
    await spender.with_options(budget={})(agent, calls=1)
    await spender(agent)


@simulated()
async def test_a_direct_call_that_would_lose_its_budget_is_refused(cluster, client):
    with pytest.raises(tallystick.Invalid, match="plain function"):
        await client.agent("a").run(calling_directly)
    assert happened == ["paid"]


@tallystick.step
async def uncounted_reply():
    LoopOptions(None, None, {"input_tokens": 1, "output_tokens": 1}).report("uncounted", 0, 0)


@tallystick.workflow
async def asks_uncounted_model(agent):
    await uncounted_reply()


@simulated()
async def test_a_priced_model_without_tokens_gets_a_warning(cluster, client, caplog):
    async with client.worker(asks_uncounted_model):
        await has_status(run := await client.agent("a").start(asks_uncounted_model), "done")
    assert WarningCode.USAGE_UNCOUNTED in codes_of(caplog.messages, about="'uncounted'")
    assert await warning_codes(run, about="stream_usage=True") == [WarningCode.USAGE_UNCOUNTED]


@simulated()
async def test_a_start_with_the_id_of_a_replaced_run_gets_a_warning(cluster, client, caplog):
    for day in ("monday", "tuesday", "monday"):
        await client.agent("a").start(spender, id=day, at=60, if_busy="replace")
    assert codes_of(caplog.messages).count(WarningCode.RUN_NOT_STARTED) == 1


@tallystick.workflow
async def scheduling_a_spender(agent, depth):
    if depth:
        await agent.client.agent("child").run(scheduling_a_spender, depth - 1)
    else:
        await agent.schedule("s", spender, cron="@daily")


@simulated()
async def test_a_schedule_that_would_escape_a_budget_is_refused(cluster, client):
    for depth in range(2):
        with pytest.raises(tallystick.Invalid, match="under a budget"):
            await client.agent(f"a{depth}").run(scheduling_a_spender.with_options(budget={"dollars": 1}), depth)
    await client.agent("free").run(scheduling_a_spender.with_options(budget={}), 0)
    assert [each.agent async for each in client.schedules()] == ["free"]


ELSEWHERE = {}


async def starting_a_spender(agent):
    await agent.client.agent("grandchild").start(spender)


@tallystick.workflow
async def escaping_its_budget(agent, how):
    if how == "descendant":
        await agent.client.agent(f"{agent.name}/child").run(escaping_its_budget, "start")
    elif how == "plain":
        await agent.client.agent(f"{agent.name}/child").run(starting_a_spender)
    elif how == "schedule":
        await ELSEWHERE["client"].agent(agent.name).schedule("s", spender, cron="@daily")
    else:
        await getattr(ELSEWHERE["client"].agent(agent.name), how)(spender, calls=0)


@simulated()
async def test_a_run_that_would_be_no_child_is_refused_under_a_budget(cluster, client, monkeypatch):
    ways = "start", "run", "schedule", "descendant", "plain"
    async with cluster.connect(namespace="other") as other:
        monkeypatch.setitem(ELSEWHERE, "client", other)
        for how in ways:
            with pytest.raises(tallystick.Invalid, match="under a budget, which spender would escape"):
                await client.agent(how).run(escaping_its_budget.with_options(budget={"dollars": 1}), how)
        assert [each async for each in other.runs()] == [each async for each in other.schedules()] == []
        for how in ways:
            await client.agent(f"free/{how}").run(escaping_its_budget, how)


@simulated()
async def test_a_deploy_changes_the_declared_budget_of_a_schedule(cluster, client):
    await client.agent("a").schedule("s", spender, cron="* * * * *")
    async with client.worker(tallystick.workflow(spender.function, budget={"dollars": 1})):
        await cluster.sleep(70)
    assert happened == ["paid", "cleanup"]


@tallystick.workflow(budget={"dollars": 4})
async def failing_midway(agent):
    for number in range(10):
        await paid_call(1)
        if number == 1 and "mended" not in happened:
            raise LookupError


@simulated()
async def test_a_continued_run_gets_the_new_budget(cluster, client):
    for dollars, paid in (1, 2), (3, 3), (6, 6):
        agent = client.agent(f"a{dollars}")
        happened.clear()
        with pytest.raises(LookupError):
            await agent.run(failing_midway)
        happened.append("mended")
        with pytest.raises(tallystick.RunCancelled, match=f"budget of {dollars} dollars"):
            await agent.run(failing_midway.with_options(budget={"dollars": dollars}))
        assert happened.count("paid") == paid


@tallystick.workflow(budget={"euros": 1})
async def reporting_oddly(agent):
    for price in {"input_tokens": 1, "output_tokens": 1}, lambda *_: 0:
        LoopOptions(None, None, price).report("silent", 0, 0)
    tallystick.usage({"euros": Decimal("0.25")})
    tallystick.usage(euros=Decimal("0.5"))


@simulated()
async def test_decimals_are_reported_and_missing_tokens_are_not(cluster, client):
    await client.agent("a").run(reporting_oddly)
    assert [each.usage async for each in client.runs()] == [{"euros": 0.75}]


PRICES = {"paid": {"input_tokens": 1, "output_tokens": 1}, "free": lambda *_: 0, "flat": lambda *_: 0.1, "none": None}


@tallystick.step
async def counted_model(price, tokens):
    happened.append("paid")
    if price in PRICES:
        LoopOptions(None, None, PRICES[price]).report("small", tokens, tokens)
    else:
        for chunk in None, {"input_tokens": tokens}, None:
            tallystick.usage(chunk)


@tallystick.workflow
async def counting_in_child(agent, *call):
    is_child = agent.name == "child"
    await (counted_model(*call) if is_child else agent.client.agent("child").run(counting_in_child, *call))


@pytest.mark.long(keep=2)
@pytest.mark.parametrize(
    ("figure", "price", "tokens", "refusal"),
    [
        ("dollars", "paid", 0, "has reported no tokens"),
        ("dollars", "none", 1, "has no price"),
        ("output_tokens", "flat", 0, "has reported no tokens"),
        ("input_tokens", "no adapter", 0, "has passed no figure"),
        ("input_tokens", "no adapter", 1, ""),
        ("input_tokens", "none", 1, ""),
        ("dollars", "free", 0, ""),
        ("dollars", "flat", 0, ""),
    ],
)
@simulated()
async def test_a_call_that_a_budget_cannot_count_is_refused(cluster, client, figure, price, tokens, refusal):
    with pytest.raises(tallystick.Invalid, match=refusal) if refusal else nullcontext():
        await client.agent("a").run(counting_in_child.with_options(budget={figure: 5}), price, tokens)
    assert happened == ["paid"]


@pytest.mark.parametrize(("own", "declared", "paid"), [(None, 1, 2), (None, 3, 3), ({}, 1, 5), ({"dollars": 4}, 1, 4)])
@simulated()
async def test_a_run_that_began_without_a_budget_gets_that_of_a_deploy(cluster, client, own, declared, paid):
    async def pausing(agent):
        for number in range(5):
            await paid_call(1)
            if number == 1:
                await agent.receive()

    async with client.worker(old := tallystick.workflow(pausing)):
        run = await client.agent("a").start(old if own is None else old.with_options(budget=own))
        await has_status(run, "waiting")
    async with client.worker(tallystick.workflow(pausing, budget={"dollars": declared})):
        await client.agent("a").send("continue")
        await has_status(run, "done" if paid == 5 else "cancelled")
    assert happened.count("paid") == paid


@pytest.mark.parametrize(("is_continued", "paid"), [(False, 2), (True, 4)])
@simulated()
async def test_an_open_run_keeps_its_amount_until_a_caller_continues_it(cluster, client, is_continued, paid):
    async def pausing(agent):
        await agent.sleep(30)
        for _ in range(5):
            await paid_call(1)

    async with client.worker(tallystick.workflow(pausing, budget={"dollars": 2})):
        run = await client.agent("a").start("pausing")
        await has_status(run, "waiting")
    async with client.worker(raised := tallystick.workflow(pausing, budget={"dollars": 4})):
        with pytest.raises(tallystick.RunCancelled, match=f"budget of {paid} dollars"):
            await (client.agent("a").run(raised) if is_continued else run.result())
    assert happened.count("paid") == paid


@tallystick.workflow
async def pausing_member(agent):
    await paid_call(1)
    await agent.receive()
    for _ in range(4):
        await paid_call(1)


@tallystick.workflow
async def waiting_lead(agent, waits):
    member = await agent.client.agent("member").start(pausing_member, id="r")
    if waits:
        await member.result()


@pytest.mark.long(keep=2)
@pytest.mark.parametrize(
    ("case", "declared", "paid"), [("open", 3, 3), ("open", 1, 1), ("exempt", 3, 5), ("ended", 3, 5), ("foreign", 3, 5)]
)
@simulated()
async def test_the_budget_of_a_deploy_binds_a_team_whose_lead_waits(cluster, client, case, declared, paid):
    old = waiting_lead.with_options(budget={}) if case == "exempt" else waiting_lead
    async with client.worker(waiting_lead, pausing_member):
        lead = await client.agent("lead").start(old, case != "ended")
        await has_status(lead, "done" if case == "ended" else "waiting")
        await has_status(member := client.agent("member").get_run("r"), "waiting")
    new = tallystick.workflow(waiting_lead.function, budget={"dollars": declared})
    async with client.worker(new, pausing_member, prefix="member" if case == "foreign" else ""):
        await client.agent("member").send("continue")
        await has_status(member, "done" if paid == 5 else "cancelled")
        if case == "open":
            await has_status(lead, "cancelled")
    assert happened.count("paid") == paid


@tallystick.step(name="costly_purchase", once_per="order")
async def costly_purchase(order):
    happened.append("bought")
    tallystick.usage(dollars=5)
    return order


@tallystick.workflow(strict=True, budget={"dollars": 4})
async def costly_buyer(agent):
    try:
        await note(await costly_purchase("book"))
    finally:
        await agent.sleep(20)


@simulated()
async def test_a_step_that_uses_up_the_budget_and_returns_keeps_its_result(cluster, client):
    async with client.worker(costly_buyer):
        await has_status(run := await client.agent("ann").start(costly_buyer), "cancelled")
        assert (happened, (await run.info()).warnings) == (["bought"], ())
        await (await client.agent("ann").start(costly_buyer)).result(timeout_s=60)
    assert happened == ["bought", "book"]


@tallystick.workflow(strict=True, budget={"dollars": 4})
async def hasty_buyer(agent, how):
    purchase = asyncio.create_task(costly_purchase("book"))
    await (asyncio.gather(purchase, asyncio.sleep(1)) if how == "gather" else asyncio.wait([purchase]))
    return purchase.result()


@pytest.mark.parametrize("how", ["gather", "wait"])
@simulated()
async def test_a_run_does_not_end_before_a_parallel_step_has_stored_its_paid_result(cluster, client, how):
    async with client.worker(hasty_buyer):
        for number in range(10):  # The two writes race.
            agent = client.agent(f"buyer-{number}")
            await has_status(await agent.start(hasty_buyer, how), "cancelled")
            assert await (await agent.start(hasty_buyer, how)).result(timeout_s=60) == "book"
    assert happened == ["bought"] * 10


@tallystick.workflow(budget={"dollars": 20})
async def reporting_outside_steps(agent, late_calls, pause_s):
    async def spend(text):
        await note(text)
        tallystick.usage(dollars=1)
        await agent.sleep(pause_s)

    try:
        while True:
            await spend("early")
    except asyncio.CancelledError:
        for _ in range(late_calls):
            await spend("late")
        raise


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("pause_s", [0.5, 3600], ids=["in one execution", "with replays"])
@pytest.mark.parametrize(("late_calls", "error"), [(8, tallystick.RunCancelled), (40, tallystick.QuotaExceeded)])
@simulated()
async def test_usage_outside_steps_is_bounded_after_the_budget(cluster, client, late_calls, error, pause_s):
    async with client.worker(reporting_outside_steps):
        run = await client.agent("a").start(reporting_outside_steps, late_calls, pause_s)
        with pytest.raises(error, match="ran out"):
            await run.result()
    assert happened.count("late") == min(late_calls, 11)


@tallystick.step
async def model_call(figures):
    tallystick.usage(figures)


@tallystick.step
async def priced_call():
    await model_call({"prompt_tokens": 3})
    tallystick.usage(dollars=0)


@tallystick.workflow
async def mixed_reports(agent, figures):
    await model_call({"dollars": 1, "output_tokens": 1, "searches": 1})
    await (model_call(figures) if figures else priced_call())


@pytest.mark.parametrize(
    ("budgeted", "figures", "is_refused"),
    [
        ("dollars", {"completion_tokens": 5}, True),
        ("output_tokens", {"completion_tokens": 5}, True),
        ("searches", {"completion_tokens": 5}, False),
        ("dollars", {"searches": 1}, False),
        ("dollars", None, False),
    ],
)
@simulated()
async def test_a_step_whose_tokens_the_budget_misses_is_refused(cluster, client, budgeted, figures, is_refused):
    with raises_reason(tallystick.Reason.UNCOUNTED_USAGE, field="budget") if is_refused else nullcontext():
        await client.agent("a").run(mixed_reports.with_options(budget={budgeted: 100}), figures)


@tallystick.step
async def unpriced_call(number):
    happened.append(number)
    tallystick.usage(prompt_tokens=1)


@tallystick.workflow(budget={"dollars": 1})
async def ignores_errors(agent):
    for number in range(3):
        with suppress(tallystick.Invalid):
            await unpriced_call(number)


@simulated()
async def test_code_that_catches_that_refusal_spends_no_more(cluster, client):
    await client.agent("a").run(ignores_errors)
    assert happened == [0]
