"""Changed code also applies to a run's past, so it may make an effect where the earlier code had made none."""

import asyncio

import pytest

import tallystick
from tallystick.runs.pitfalls import warn_once
from tallystick.workflows.hold import HOLD_S
from tests.simulated.workflows.harness import happened, has_happened, has_status, is_held, poll, simulated
from tests.simulated.workflows.test_replaced_steps import prompt, sent, waiting, write

pytestmark = pytest.mark.slow


@tallystick.step
async def is_cheap(prompt, price):
    return price < (80 if prompt.startswith("old") else 100)


@tallystick.step(limit=tallystick.Limit("shop", concurrency=1))
async def buy(price, *, effect_key):
    happened.append(f"bought at {price}")


WAITS = {
    "sleep": lambda agent: agent.sleep(60),
    "message": lambda agent: agent.receive(),
    "race": lambda agent: agent.first(message=agent.receive(), timer=agent.sleep(60)),
}


@tallystick.workflow
async def watches(agent, wait, *, has_effect=False):
    if has_effect:
        await agent.update({"status": "watching"})
    for price in (95, 90, 120):
        if await is_cheap(prompt(), price):
            await buy(price)
        await WAITS[wait](agent)


async def end_wait(client, wait):
    await (asyncio.sleep(60) if wait == "sleep" else client.agent("a").send("next"))


@pytest.mark.long(keep=3)
@pytest.mark.parametrize("wait", WAITS)
@pytest.mark.parametrize("has_effect", [False, True])
@pytest.mark.parametrize("rounds", [1, 2])
@simulated()
async def test_a_run_is_held_before_it_acts_on_a_round_that_is_over(cluster, client, wait, has_effect, rounds):
    async def has_judged_twice():
        return sum(["is_cheap" in each.name async for each in client.agent("a").steps.list()]) == 2

    async with client.worker(watches, strict=True):
        run = await waiting(client, watches, wait, has_effect=has_effect)
        if rounds == 2:
            await end_wait(client, wait)
            await poll(has_judged_twice, within_s=60, what="the second round is judged")
            await has_status(run, "waiting")
        happened.append("new prompt")
        await end_wait(client, wait)
        assert "before a wait that the run had already reached" in (await is_held(run)).detail
        await cluster.sleep(2 * HOLD_S + 100)  # The next replays find the changed step's result.
        await is_held(run)
    assert sent() == []


@simulated()
async def test_keep_settles_the_past_rounds_and_the_new_prompt_judges_the_next(cluster, client):
    async with client.worker(watches, strict=True):
        run = await waiting(client, watches, "sleep")
        happened.append("new prompt")
        await is_held(run)
        await run.resolve("keep", call="test_added_effects.is_cheap")
        await run.result(timeout_s=600)
    assert (sent(), (await run.info()).warnings) == (["bought at 90"], ())


@simulated()
async def test_a_run_that_is_not_strict_warns_if_it_acts_on_such_a_round(cluster, client):
    async with client.worker(watches):
        run = await waiting(client, watches, "sleep")
        happened.append("new prompt")
        await run.result(timeout_s=600)
    assert any("had already reached" in each for each in (await run.info()).warnings)


@tallystick.step
async def quote(day):
    return (95, 120, 70)[day]


@tallystick.step
async def buy_inside(price):
    await buy(price)


@tallystick.step
async def buy_with_late_key(price):
    happened.append(f"bought at {price}")
    return tallystick.current_run().effect_key


PURCHASES = {
    "itself": buy,
    "in a step": buy_inside,
    "in a task": lambda price: asyncio.gather(buy(price)),
    "with a late key": buy_with_late_key,
}


@tallystick.workflow(strict=True)
async def watches_without_a_model(agent, how, pause_s):
    async def watch():
        for day in range(3):
            price = await quote(day)
            if price < (80 if prompt() == "old prompt" else 100):
                await PURCHASES.get(how, buy)(price)
            await agent.sleep(pause_s)
            if day == 0 and pause_s < 1:
                await takes_long(100)

    await (asyncio.gather(watch(), agent.sleep(1000)) if how == "beside a wait" else watch())


@pytest.mark.long(keep=6)
@pytest.mark.parametrize("how", [*PURCHASES, "beside a wait"])
@pytest.mark.parametrize("is_suspended", [False, True])
@pytest.mark.parametrize("is_changed", [False, True])
@simulated()
async def test_the_worker_logs_that_changed_code_acts_on_such_a_round(
    cluster, client, caplog, is_changed, is_suspended, how
):
    warn_once.cache_clear()
    run = await client.agent("a").start(watches_without_a_model, how, 60 if is_suspended else 0.5)
    async with client.worker(watches_without_a_model, grace_s=0):
        await (has_status(run, "waiting") if is_suspended else has_happened("old prompt"))
    happened.append("new prompt" if is_changed else "old prompt")
    async with client.worker(watches_without_a_model):
        await run.result(timeout_s=2000)
    assert sent() == [*["bought at 95"] * is_changed, "bought at 70"]
    assert ("had already reached" in caplog.text) == is_changed


@tallystick.workflow(strict=True)
async def buys_beside_waits(agent):
    async def buy_later():
        await takes_long(0 if "restarted" in prompt() else 100)
        await buy(70)

    async def wait_twice():
        for day in range(2):
            await quote(day)
            await agent.sleep(0.5)
        happened.append("waited prompt")

    await asyncio.gather(buy_later(), wait_twice())


@simulated()
async def test_nothing_is_logged_if_the_wait_belongs_to_another_task(cluster, client, caplog):
    warn_once.cache_clear()
    run = await client.agent("a").start(buys_beside_waits)
    async with client.worker(buys_beside_waits, grace_s=0):
        await has_happened("waited prompt")
    happened.append("restarted prompt")
    async with client.worker(buys_beside_waits):
        await run.result(timeout_s=600)
    assert sent() == ["bought at 70"]
    assert "had already reached" not in caplog.text


@tallystick.workflow(strict=True)
async def watches_with_late_key(agent):
    for price in (95, 70):
        if await is_cheap(prompt(), price):
            await buy_with_late_key(price)
        await agent.sleep(60)


@pytest.mark.parametrize("is_changed", [False, True])
@simulated()
async def test_a_run_warns_if_it_has_acted_on_such_a_round_with_a_key_from_current_run(cluster, client, is_changed):
    async with client.worker(watches_with_late_key):
        run = await waiting(client, watches_with_late_key)
        happened.append("new prompt" if is_changed else "old and longer prompt")
        await run.result(timeout_s=600)
    warnings = (await run.info()).warnings
    assert ["takes effect_key as a parameter" in each for each in warnings] == [True] * is_changed


@tallystick.step
async def takes_long(seconds):
    happened.append(prompt())
    await asyncio.sleep(seconds)


@tallystick.workflow(strict=True)
async def buys_at_last(agent, rounds):
    wanted = await is_cheap(prompt(), 95)
    for _ in range(rounds):
        await agent.sleep(10)
    await takes_long(100)
    if wanted:
        await buy(95)


@pytest.mark.parametrize("rounds", [0, 2])
@simulated()
async def test_an_effect_beyond_the_waits_may_follow_the_new_result(cluster, client, rounds):
    run = await client.agent("a").start(buys_at_last, rounds)
    async with client.worker(buys_at_last, grace_s=0):
        await has_happened("old prompt")
    happened.append("new prompt")
    async with client.worker(buys_at_last):
        await run.result(timeout_s=600)
    assert (sent(), (await run.info()).warnings) == (["bought at 95"], ())


@tallystick.workflow(strict=True)
async def watches_closely(agent):
    for price in (95, 120):
        if await is_cheap(prompt(), price):
            await buy(price)
        await agent.sleep(0.5)
    await takes_long(100)


@simulated()
async def test_a_wait_counts_even_if_it_was_too_short_for_a_suspension(cluster, client):
    run = await client.agent("a").start(watches_closely)
    async with client.worker(watches_closely, grace_s=0):
        await has_happened("old prompt")
    happened.append("new prompt")
    async with client.worker(watches_closely):
        assert "had already reached" in (await is_held(run)).detail
    assert sent() == []


# Calls that act on others


@tallystick.workflow
async def digests(agent, text):
    return text


@tallystick.workflow
async def fails(agent):
    raise LookupError


async def cancel_booking(agent, name):
    await agent.client.agent(name).get_run("booking").cancel()


async def claim_task(agent, name):
    await agent.claim("plan", "tasks", name)


async def finish_task(agent, name):
    claims = {each: await agent.claim("plan", "tasks", each) for each in ("old", "new")}
    await claims[name].finish()


TARGETS = {
    "schedule": lambda agent, name: agent.client.agent("b").schedule(name, digests, "text", cron="@yearly"),
    "unschedule": lambda agent, name: agent.client.agent("c").unschedule(name),
    "cancel": cancel_booking,
    "claim": claim_task,
    "finish": finish_task,
    "retry": lambda agent, name: agent.client.agent(f"{name}-shop").get_run("order").retry(),
}


def add_tasks(plan):
    for name in ("old", "new"):
        plan.board("tasks").add(name, title=name)


@tallystick.workflow(strict=True)
async def picks_a_target(agent, how):
    await agent.edit_context("plan", add_tasks)
    await TARGETS[how](agent, await write(prompt()))
    await agent.receive()


@pytest.mark.parametrize("how", TARGETS)
@pytest.mark.parametrize("repeats", [False, True])
@simulated(contexts=True)
async def test_a_run_is_held_before_a_changed_step_picks_another_target(cluster, client, how, repeats):
    for name in ("old", "new"):
        await client.agent(name).start(watches_closely, id="booking", at=86400)
        await client.agent("c").schedule(name, watches_closely, cron="@yearly")
        async with client.worker(fails):
            await has_status(await client.agent(f"{name}-shop").start(fails, id="order"), "failed")
    async with client.worker(picks_a_target):
        run = await waiting(client, picks_a_target, how)
        happened.append("new prompt")
        await client.agent("a").send("thanks")
        await is_held(run)
        await (run.resolve("repeat") if repeats else run.resolve("keep", call="test_replaced_steps.write"))
        await run.result(timeout_s=600)
    schedules = {(each.agent, each.name) async for each in client.schedules()}
    assert (("b", "new") in schedules) == (repeats and how == "schedule")
    assert (("c", "new") not in schedules) == (repeats and how == "unschedule")
    assert (await client.agent("new").get_run("booking").status() == "cancelled") == (repeats and how == "cancel")
    assert (await client.agent("new-shop").get_run("order").status() != "failed") == (repeats and how == "retry")


@tallystick.step
async def send_text(text, *, effect_key):
    pass


@tallystick.workflow(strict=True)
async def books(agent):
    await send_text("long" if happened else "short")
    await agent.receive()


@tallystick.workflow(strict=True)
async def resolves_a_hold(agent):
    await agent.client.agent(await write(prompt())).get_run("booking").resolve("keep")
    await agent.receive()


@pytest.mark.parametrize("repeats", [False, True])
@simulated()
async def test_a_run_is_held_before_a_changed_step_picks_another_hold_to_resolve(cluster, client, repeats):
    async with client.worker(books, resolves_a_hold):
        bookings = {name: await client.agent(name).start(books, id="booking") for name in ("old", "new")}
        for booking in bookings.values():
            await has_status(booking, "waiting")
        happened.append("longer texts")
        for name, booking in bookings.items():
            await client.agent(name).send("thanks")
            await is_held(booking)
        run = await waiting(client, resolves_a_hold)
        await bookings["old"].result(timeout_s=600)
        happened.append("new prompt")
        await client.agent("a").send("thanks")
        await is_held(run)
        await (run.resolve("repeat") if repeats else run.resolve("keep", call="test_replaced_steps.write"))
        await run.result(timeout_s=600)
        await (bookings["new"].result(timeout_s=600) if repeats else is_held(bookings["new"]))


@tallystick.workflow(strict=True)
async def subscribes(agent):
    await agent.client.agent("b").schedule("digest", digests, prompt(), cron="@yearly")
    await agent.receive()


@simulated()
async def test_a_deploy_does_not_bring_back_a_schedule_that_was_removed(cluster, client):
    async with client.worker(subscribes):
        run = await waiting(client, subscribes)
        await client.agent("b").unschedule("digest")
        happened.append("new prompt")
        assert (await client.check_runs(subscribes))[0].may_repeat
        await client.agent("a").send("thanks")
        await is_held(run)
        await run.resolve("keep")
        await run.result(timeout_s=600)
    assert [each async for each in client.schedules()] == []
