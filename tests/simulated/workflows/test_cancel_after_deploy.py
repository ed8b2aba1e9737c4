"""Changed code doesn't cost a cancelled run its cleanup."""

import asyncio
from contextlib import nullcontext, suppress

import pytest

import tallystick
from tallystick.workflows.cancellation import SLOW_REPLAY_S
from tallystick.workflows.hold import HOLD_S
from tests.simulated.workflows.harness import (
    happened,
    has_happened,
    has_status,
    killed_afterwards,
    note,
    poll,
    simulated,
)
from tests.simulated.workflows.test_check_runs import checked, repeated, waiting
from tests.simulated.workflows.test_deploys import (
    _first_version,  # noqa: F401 - a fixture
    bank,
    code,
    deployed,
    is_held,
    pay,
    think,
)

pytestmark = pytest.mark.slow

ONE = tallystick.Limit("one-booking", concurrency=1)


async def book(agent, text="old"):
    booking = await pay(7, text)
    try:
        await agent.receive()
    finally:
        await note(f"released {booking}")


async def new_prompt(agent):
    await book(agent, await think(code.prompt))


async def new_payment(agent):
    await book(agent, code.prompt)


async def two_changes(agent):
    await think(code.prompt)
    await new_payment(agent)


async def beside_a_wait(agent):
    async with asyncio.TaskGroup() as group:
        group.create_task(agent.sleep(1000))
        group.create_task(new_prompt(agent))


async def added_step(agent):
    if code.prompt == "new":
        await note("added")
    await book(agent)


async def added_limit(agent):
    async with agent.limit(ONE) if code.prompt != "old" else nullcontext():
        await book(agent, "other" if code.prompt == "other" else "old")


async def cancelled_after_deploy(client, body):
    run = await waiting(client, body)
    code.prompt = "new"
    await run.cancel()
    return run


async def has_cleaned_up(run):
    await has_status(run, "cancelled")
    assert (happened, len(bank), (await run.info()).warnings) == (["released old"], 1, ())


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("body", "holds"), [(new_prompt, 1), (new_payment, 1), (beside_a_wait, 1), (two_changes, 2)])
@simulated()
async def test_keep_lets_a_cancelled_run_reach_its_cleanup(cluster, client, body, holds):
    run = await cancelled_after_deploy(client, body)
    async with client.worker(deployed, strict=True):
        for _ in range(holds):
            held = await is_held(run)
            assert "cleanup" in held.detail
            await run.resolve("keep", hold=held.hold)
        await has_cleaned_up(run)


@pytest.mark.parametrize(("body", "strict"), [(new_payment, True), (new_payment, False), (book, True)])
@simulated()
async def test_effects_without_origins_keep_their_cleanup(cluster, client, monkeypatch, body, strict):
    with monkeypatch.context() as patch:  # 0.3.0 stored neither of these.
        patch.setattr("tallystick.runs.origin.Origin.cause", "")
        patch.setattr("tallystick.workflows.progress.Progress.note_waits", lambda _: None)
        run = await cancelled_after_deploy(client, body)
    async with client.worker(deployed, strict=strict):
        if not strict:
            await has_status(run, "cancelled")
            assert "cleanup was skipped" in str((await run.info()).warnings)
            return
        if body is new_payment:
            await is_held(run)
            await run.resolve("keep")
        await has_cleaned_up(run)


@simulated()
async def test_the_earlier_code_finishes_the_cancel(cluster, client):
    run = await cancelled_after_deploy(client, added_step)
    async with client.worker(deployed, strict=True):
        await is_held(run)
        with pytest.raises(tallystick.Invalid, match="no stored call fits"):
            await run.resolve("keep")
        code.prompt = "old"
        await cluster.sleep(HOLD_S)
        await has_cleaned_up(run)


@pytest.mark.parametrize("force", [False, True])
@simulated()
async def test_such_a_run_can_be_ended_without_its_cleanup(cluster, client, force):
    run = await cancelled_after_deploy(client, added_step)
    async with client.worker(deployed, strict=True):
        await is_held(run)
        await (run.cancel(force=True) if force else run.resolve("repeat"))
        await has_status(run, "cancelled")
    assert happened == [each async for each in client.questions(holds=True)] == []
    assert force or "cleanup was skipped" in (await run.info()).warnings[0]


@pytest.mark.parametrize("strict", [False, True])
@simulated()
async def test_an_added_limit_needs_no_decision(cluster, client, strict):
    run = await cancelled_after_deploy(client, added_limit)
    async with client.worker(deployed, strict=strict):
        await has_cleaned_up(run)
    assert [each async for each in client.permits(ONE)] == []


@simulated()
async def test_unchanged_code_with_a_slow_task_is_not_held(cluster, client):
    async def body(agent):
        async with asyncio.TaskGroup() as group:
            group.create_task(agent.sleep(1000))
            await asyncio.sleep(10)
            await book(agent)

    run = await cancelled_after_deploy(client, body)
    async with client.worker(deployed, strict=True):
        await has_cleaned_up(run)


@simulated()
async def test_the_check_looks_inside_an_added_limit(cluster, client):
    await waiting(client, added_limit)
    code.prompt = "new"
    assert (await checked(client)).is_unchanged
    code.prompt = "other"
    assert repeated(await checked(client)) == ["pay"]


def failing(cleanup=lambda _: note("released old")):
    async def body(agent):
        try:
            await pay(7, "old")
            if code.prompt == "new":
                raise KeyError("cost")
            await agent.receive()
        finally:
            await cleanup(agent)

    return body


async def limited_cleanup(agent):
    async with agent.limit(ONE):
        await note("released old")


def parallel_cleanup(_):
    return asyncio.gather(note("released old"))


@pytest.mark.parametrize("body", [failing(), failing(limited_cleanup)])
@simulated()
async def test_a_new_error_holds_the_run_before_its_cleanup(cluster, client, body):
    run = await cancelled_after_deploy(client, body)
    async with client.worker(deployed, strict=True):
        assert "KeyError" in (await is_held(run)).detail
        code.prompt = "old"
        await cluster.sleep(HOLD_S)
        await has_cleaned_up(run)


@pytest.mark.parametrize(
    ("body", "strict"), [(failing(), False), (failing(), True), (failing(parallel_cleanup), False)]
)
@simulated()
async def test_a_cleanup_that_a_new_error_has_cost_leaves_a_warning(cluster, client, body, strict):
    run = await cancelled_after_deploy(client, body)
    async with client.worker(deployed, strict=strict):
        if strict:
            await is_held(run)
            await run.resolve("repeat")
        await has_status(run, "cancelled")
    (warning,) = (await run.info()).warnings
    assert "KeyError" in warning
    assert happened == []


@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize("body", [failing(), failing(limited_cleanup), failing(parallel_cleanup)])
@simulated()
async def test_a_cleanup_hides_no_error_from_the_check(cluster, client, body, is_cancelled):
    run = await waiting(client, body)
    if is_cancelled:
        await run.cancel()
    assert (await checked(client)).is_unchanged
    code.prompt = "new"
    assert f"KeyError at {__file__}" in (await checked(client)).problem


@tallystick.step
async def endless():
    await asyncio.Future()


@pytest.mark.parametrize("fallback", [lambda agent: agent.receive(), lambda _: endless()])
@simulated()
async def test_unchanged_code_gets_its_cancel_while_it_handles_an_error(cluster, client, fallback):
    async def body(agent):
        try:
            int(await pay(7, "old"))
        except ValueError:
            await fallback(agent)
        finally:
            await note("released old")

    code.body = body
    async with client.worker(deployed):
        run = await client.agent("a").start(deployed)
        await cluster.sleep(5)
    assert (await checked(client)).is_unchanged
    await run.cancel()
    assert (await checked(client)).is_unchanged
    async with client.worker(deployed, strict=True):
        await has_status(run, "cancelled")
    assert happened == ["released old"]
    assert "ValueError" not in str((await run.info()).warnings)


def after_the_payment(change, wait=lambda agent: agent.receive()):
    async def body(agent):
        await pay(7, "old")
        await change(agent)
        try:
            await wait(agent)
        finally:
            await note("released old")

    return body


def added(call):
    return lambda agent: call(agent) if code.prompt == "new" else asyncio.sleep(0)


def value_of(name):
    return lambda agent: agent.wait_for(agent.client.agent("shop"), path=f"/{name}", equals=True)


async def waiting_cleanup(agent):
    await agent.receive(timeout_s=1)
    await note("released old")


@pytest.mark.long(keep=3)
@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize(
    "body",
    [
        after_the_payment(lambda _: think(code.prompt)),
        after_the_payment(added(lambda _: think("added"))),
        after_the_payment(added(lambda agent: agent.sleep(5))),
        after_the_payment(added(lambda agent: agent.ask("Sure?")), lambda agent: agent.ask("Ship it?")),
        after_the_payment(added(value_of("stock")), value_of("paid")),
        failing(waiting_cleanup),
        failing(parallel_cleanup),
    ],
)
@simulated()
async def test_a_change_after_the_last_effect_is_noticed(cluster, client, body, strict):
    run = await cancelled_after_deploy(client, body)
    async with client.worker(deployed, strict=strict):
        if strict:
            await is_held(run)
            code.prompt = "old"
            await cluster.sleep(HOLD_S)
            await has_cleaned_up(run)
        else:
            await has_status(run, "cancelled")
            (warning,) = (await run.info()).warnings
            assert "cleanup was skipped" in warning


@simulated()
async def test_such_a_change_is_noticed_after_a_kill(cluster, client):
    code.body = after_the_payment(lambda _: think(code.prompt))
    async with killed_afterwards(cluster, deployed):
        run = await client.agent("a").start(deployed)
        await cluster.sleep(1)
    code.prompt = "new"
    await run.cancel()
    async with client.worker(deployed, strict=True):
        await is_held(run)
        await run.resolve("keep")
        await has_cleaned_up(run)


@simulated()
async def test_a_reworded_question_gets_the_cancel_after_a_decision(cluster, client):
    body = after_the_payment(lambda _: think("same"), lambda agent: agent.ask(code.prompt))
    run = await cancelled_after_deploy(client, body)
    async with client.worker(deployed, strict=True):
        assert "only reworded" in (await is_held(run)).detail
        await run.resolve("repeat")
        await has_status(run, "cancelled")
    assert happened == ["released old"]


@simulated()
async def test_unchanged_code_gets_its_cancel_in_the_wait_of_a_handler(cluster, client):
    async def wait(agent):
        try:
            int("many")
        except ValueError:
            await agent.receive()

    run = await cancelled_after_deploy(client, after_the_payment(lambda _: think("same"), wait))
    async with client.worker(deployed, strict=True):
        await has_cleaned_up(run)


@tallystick.step
async def spend(prompt, seconds):
    tallystick.usage(dollars=1)
    await asyncio.sleep(seconds if prompt == "new" else 0)
    return prompt


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("seconds", "changes_payment"), [(0, False), (10, False), (0, True), (5000, False)])
@simulated()
async def test_a_budget_that_runs_out_in_a_changed_replay_keeps_the_cleanup(cluster, client, seconds, changes_payment):
    async def body(agent):
        text = await spend(code.prompt, seconds)
        await agent.sleep(1)
        await pay(7, text if changes_payment else "old")
        try:
            await agent.sleep(20)
        finally:
            await note("released old")

    code.body = body
    async with client.worker(deployed, strict=True):
        run = await client.agent("a").start(deployed.with_options(budget={"dollars": 2}))
        await has_status(run, "waiting")
        code.prompt = "new"
        await cluster.sleep(20 + min(seconds, 120))
        if changes_payment or seconds > HOLD_S:
            await is_held(run)
            await run.resolve("keep")
        await has_cleaned_up(run)


@pytest.mark.parametrize("kind", [tallystick.Invalid, ValueError])
@simulated()
async def test_the_check_shows_only_the_text_of_a_refusal_behind_a_cleanup(cluster, client, kind):
    async def body(agent):
        try:
            if code.prompt == "new":
                raise kind("bring back the tool")
            await agent.receive()
        finally:
            await note("released old")

    await waiting(client, body)
    code.prompt = "new"
    problem = (await checked(client)).problem
    assert kind.__name__ in problem
    assert ("bring back the tool" in problem) == (kind is tallystick.Invalid)


@simulated()
async def test_a_fallback_that_has_waited_for_its_permit_is_not_a_new_call(cluster, client):
    @tallystick.step(limit=ONE)
    async def fallback():
        pass

    @tallystick.workflow
    async def holding(agent):
        async with agent.limit(ONE):
            await agent.receive()

    async def body(_agent):
        try:
            int(await pay(7, "old"))
        except ValueError:
            await asyncio.gather(fallback())

    code.body = body
    async with client.worker(deployed, holding):
        await has_status(await client.agent("b").start(holding), "waiting")
        run = await client.agent("a").start(deployed)
        await cluster.sleep(5)
    await run.cancel()
    async with client.worker(deployed, strict=True):
        await has_status(run, "cancelled")
    assert not (await run.info()).warnings


def sleep(agent):
    return agent.sleep(1000)


def receive(agent):
    return agent.receive()


def before_a_step(wait):
    async def change(agent):
        await added(wait)(agent)
        await think("same")

    return after_the_payment(change, wait)


async def added_race(agent):
    await (agent.first(turn=book(agent), late=sleep(agent)) if code.prompt == "new" else book(agent))


async def cancelled_after_kill(cluster, client, body):
    code.body = body
    async with killed_afterwards(cluster, deployed):
        run = await client.agent("a").start(deployed)
        await cluster.sleep(1.5)
    code.prompt = "new"
    await run.cancel()
    return run


@pytest.mark.long(keep=3)
@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize(
    ("body", "is_killed"),
    [
        *((before_a_step(wait), is_killed) for wait in (sleep, receive) for is_killed in (False, True)),
        (before_a_step(lambda agent: agent.ask("Sure?")), True),
        (after_the_payment(added(lambda agent: agent.sleep(5, key="added")), sleep), False),
        (after_the_payment(lambda _: think(code.prompt)), False),
        (added_race, False),
    ],
)
@simulated()
async def test_the_check_and_the_worker_both_notice_an_early_cancel(cluster, client, body, is_killed, strict):
    run = await (cancelled_after_kill(cluster, client, body) if is_killed else cancelled_after_deploy(client, body))
    (result,) = await client.check_runs(deployed, strict=strict)
    async with client.worker(deployed, strict=strict):
        if strict:
            await is_held(run)
            code.prompt = "old"
            assert (await checked(client)).is_unchanged
            await cluster.sleep(HOLD_S)
            await has_cleaned_up(run)
        else:
            await has_status(run, "cancelled")
            assert "cleanup was skipped" in str((await run.info()).warnings)
    assert "may skip a cleanup" in result.problem
    assert ("would be held" in result.problem) == strict


async def left_wait(agent):
    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.ensure_future(agent.receive()), 0.5)
    await think("same")


async def background_wait(agent):
    task = asyncio.ensure_future(sleep(agent))
    await asyncio.wait([task], timeout=0.5)
    await think("same")
    task.cancel()


async def unanswered_question(agent):
    with suppress(TimeoutError):
        await agent.ask("Sure?", timeout_s=0)
    await think("same")


def lost_wait(agent):
    return agent.first(message=agent.receive(), thought=think("same"))


async def loser_with_cleanup(agent):
    async def loser():
        try:
            await agent.receive()
        finally:
            await spend("new", 0.3)

    await agent.first(message=loser(), late=agent.sleep(0.3))


async def heartbeat(_agent):
    async def beat():
        while True:
            await asyncio.sleep(0.1)
            await think("beat")

    task = asyncio.create_task(beat())
    await spend("new", 0.6)
    task.cancel()


async def late_heartbeat(_agent):
    work = asyncio.ensure_future(spend("new", 0.6))
    while not work.done():
        await asyncio.sleep(0.1)
        await think("beat")


async def parallel_steps(_agent):
    tasks = [asyncio.ensure_future(spend("new", seconds)) for seconds in (0.1, 0.5)]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)


HARMLESS = (
    left_wait,
    background_wait,
    unanswered_question,
    lost_wait,
    loser_with_cleanup,
    heartbeat,
    late_heartbeat,
    parallel_steps,
)


@pytest.mark.long(keep=3)
@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("body", [added_limit, *map(after_the_payment, HARMLESS)])
@simulated()
async def test_the_check_and_the_worker_both_pass_a_harmless_wait(cluster, client, body, is_killed):
    run = await (cancelled_after_kill(cluster, client, body) if is_killed else cancelled_after_deploy(client, body))
    (result,) = await client.check_runs(deployed, strict=True)
    async with client.worker(deployed, strict=True):
        await has_cleaned_up(run)
    assert result.is_unchanged


async def refund_later(agent):
    await note("cleaning up")
    await agent.sleep(30)
    await note("refunded")


async def refund_if_approved(agent):
    await note("cleaning up")
    if await agent.ask("Refund?"):
        await note("refunded")


def before_cleanup(change, wait=receive, cleanup=refund_later):
    async def body(agent):
        await pay(7, "")
        await change(agent)
        try:
            await wait(agent)
        finally:
            await cleanup(agent)

    return body


async def deployed_during_cleanup(client, body, is_ready=lambda run: has_status(run, "waiting")):
    code.body = body
    async with client.worker(deployed, strict=True):
        run = await client.agent("a").start(deployed)
        await is_ready(run)
        await run.cancel()
        await has_happened("cleaning up")
        await has_status(run, "waiting")
    assert (await checked(client)).is_unchanged
    code.prompt = "new"
    return run


async def has_refunded(run):
    await has_status(run, "cancelled")
    assert (happened, len(bank), (await run.info()).warnings) == (["cleaning up", "refunded"], 1, ())


def changed_prompt(_agent):
    return think(code.prompt)


@pytest.mark.long(keep=2)
@pytest.mark.parametrize(
    ("change", "decision"),
    [(changed_prompt, "keep"), (added(lambda _: think("added")), ""), (changed_prompt, ""), (added(sleep), "")],
)
@simulated()
async def test_a_strict_run_finishes_a_cleanup_that_has_begun_before_a_deploy(cluster, client, change, decision):
    run = await deployed_during_cleanup(client, before_cleanup(change))
    (result,) = await client.check_runs(deployed, strict=True)
    assert "would be held" in result.problem
    async with client.worker(deployed, strict=True):
        await cluster.sleep(30)
        assert "cleanup" in (await is_held(run)).detail
        if decision:
            await run.resolve(decision)
        else:
            code.prompt = "old"
            await cluster.sleep(HOLD_S)
        await has_refunded(run)


@simulated()
async def test_the_answer_to_a_cleanup_outlasts_such_a_hold(cluster, client):
    run = await deployed_during_cleanup(client, before_cleanup(changed_prompt, cleanup=refund_if_approved))
    (question,) = [each async for each in client.questions()]
    await client.answer(question, value=True)
    async with client.worker(deployed, strict=True):
        await is_held(run)
        await run.resolve("keep")
        await has_refunded(run)


@pytest.mark.parametrize("strict", [False, True])
@simulated()
async def test_a_run_warns_if_a_deploy_cuts_off_a_cleanup_that_has_begun(cluster, client, strict):
    run = await deployed_during_cleanup(client, before_cleanup(changed_prompt))
    assert "may skip a cleanup" in (await checked(client)).problem
    async with client.worker(deployed, strict=strict):
        await cluster.sleep(30)
        if strict:
            await is_held(run)
            await run.resolve("repeat")
        await has_status(run, "cancelled")
    assert happened == ["cleaning up"]
    (warning,) = (await run.info()).warnings
    assert "a part of its cleanup was skipped" in warning


async def in_added_block(agent):
    async with agent.limit(ONE) if code.prompt == "new" else nullcontext():
        await think("same")


@pytest.mark.parametrize("change", [lambda _: think("same"), in_added_block, heartbeat, background_wait])
@simulated()
async def test_a_cleanup_that_has_begun_needs_no_decision_after_a_harmless_deploy(cluster, client, change):
    run = await deployed_during_cleanup(client, before_cleanup(change))
    async with client.worker(deployed, strict=True):
        await has_refunded(run)


@simulated()
async def test_a_change_of_the_cancelled_step_itself_holds_no_cleanup(cluster, client):
    async def has_stored_begin():
        return [each async for each in client.agent("a").steps.list() if "spend" in each.name]

    body = before_cleanup(lambda _: think("same"), lambda _: spend("new", 1000 + (code.prompt == "new")))
    run = await deployed_during_cleanup(client, body, lambda _: poll(has_stored_begin, within_s=60, what="it begins"))
    async with client.worker(deployed, strict=True):
        await has_status(run, "cancelled")
    assert happened == ["cleaning up", "refunded"]


@pytest.mark.parametrize(
    ("prompt", "seconds", "is_cut"),
    [("old", 20, False), ("new", 0.1, False), ("new", 20, False), ("new", 10 * SLOW_REPLAY_S, True)],
)
@simulated()
async def test_a_task_gets_past_changed_steps_before_the_run_cancels_it(cluster, client, prompt, seconds, is_cut):
    async def rent(agent):
        await pay(7, "")
        for factor in (1, 2):
            await spend(code.prompt, factor * seconds / 2)
        try:
            await agent.sleep(86400)
        finally:
            await note("stopped")

    async def body(agent):
        task = asyncio.create_task(rent(agent))
        await agent.receive()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    run = await waiting(client, body)
    code.prompt = prompt
    for message in ("stop", "end"):
        await client.agent("a").send(message)
    async with client.worker(deployed, strict=True):
        await run.result(timeout_s=600)
    assert happened == ([] if is_cut else ["stopped"])
    assert ["task's cleanup was skipped" in each for each in (await run.info()).warnings] == [True] * is_cut


@pytest.mark.parametrize("prompt", ["old", "new"])
@simulated()
async def test_a_run_warns_if_a_deploy_replaces_an_effect_of_its_cleanup(cluster, client, prompt):
    @tallystick.step
    async def refund_card(*, effect_key):
        happened.append("cleaning up")

    @tallystick.step
    async def send_voucher(*, effect_key):
        happened.append("voucher")

    async def cleanup(agent):
        await (refund_card() if code.prompt == "old" else send_voucher())
        await agent.sleep(30)

    run = await deployed_during_cleanup(client, before_cleanup(lambda _: think("same"), cleanup=cleanup))
    code.prompt = prompt
    async with client.worker(deployed, strict=True):
        await has_status(run, "cancelled")
    warnings = (await run.info()).warnings
    assert ["refund_card" in each and "twice" in each for each in warnings] == [True] * happened.count("voucher")
    assert ("voucher" in happened) == (prompt == "new")


@simulated()
async def test_no_task_outlives_the_hold_of_a_cancelled_run(cluster, client):
    tasks = []

    async def body(agent):
        tasks[:] = [asyncio.ensure_future(each) for each in (sleep(agent), new_prompt(agent))]
        await asyncio.gather(*tasks)

    run = await cancelled_after_deploy(client, body)
    async with client.worker(deployed, strict=True):
        await is_held(run)
        _, pending = await asyncio.wait(tasks, timeout=10)
        assert not pending
    assert happened == []
