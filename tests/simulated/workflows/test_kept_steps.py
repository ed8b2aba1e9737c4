"""With `keep --call STEP`, a held run continues with the result that its changed step had before a deploy."""

import asyncio
from contextlib import suppress

import pytest

import tallystick
from tests.simulated.workflows.harness import happened, has_status, is_held, poll, simulated
from tests.simulated.workflows.test_replaced_steps import answer, give_voucher, prompt, sent, waiting
from tests.simulated.workflows.test_turn_inputs import turn

pytestmark = pytest.mark.slow


@tallystick.step(name="model")
async def model(text):
    return text.replace(" prompt", "")


@tallystick.step
async def post(text, *, effect_key):
    happened.append(text)


async def one_call():
    return await model(prompt())


async def two_calls():
    return await model(await one_call())


async def second_call():
    await model("unchanged")
    return await one_call()


async def inserted_call():
    if prompt() == "new prompt":
        await model("inserted")
    return await one_call()


async def parallel_calls():
    return (await asyncio.gather(one_call(), model(f"other {prompt()}")))[0]


DRAFTS = {each.__name__: each for each in (one_call, two_calls, second_call, inserted_call, parallel_calls)}

USES = {
    "nothing": lambda _: asyncio.sleep(0),
    "effect": post,
    "choice": lambda draft: post(draft) if draft == "old" else give_voucher(1),
    "turn": turn,
}


@tallystick.workflow(strict=True)
async def publishes(agent, how="one_call", use="nothing"):
    draft = await DRAFTS[how]()
    await USES[use](draft)
    try:
        await agent.ask("Publish it?")
        await post(await model(f"published {draft}"))
        await agent.receive()
    except asyncio.CancelledError:
        await post(f"withdrawn {draft}")
        raise
    return draft


@tallystick.workflow(strict=True)
async def books(agent):
    await post(hotel := await one_call())
    try:
        while True:
            await agent.receive()
    finally:
        await post(f"released {hotel}")


async def held(client, *args):
    run = await waiting(client, publishes, *args)
    happened[:] = ["new prompt"]
    await answer(client)
    await is_held(run)
    return run


@pytest.mark.long(keep=2)
@pytest.mark.parametrize(
    ("how", "use"), [*(("one_call", use) for use in USES), ("two_calls", "nothing"), ("second_call", "effect")]
)
@simulated()
async def test_one_decision_lets_the_run_publish_the_approved_draft(cluster, client, how, use):
    async with client.worker(publishes):
        run = await held(client, how, use)
        assert (await run.info()).detail.partition("`tallystick ")[2].partition("`")[0].endswith("keep --call model")
    await run.resolve("keep", call="model")
    assert (await client.check_runs(publishes))[0].is_safe
    async with client.worker(publishes):
        await has_status(run, "waiting")
        assert (await client.check_runs(publishes))[0].is_safe
        await client.agent("a").send("thanks")
        assert await run.result(timeout_s=60) == "old"
    assert (sent(), (await run.info()).warnings) == (["published old"], ())


@pytest.mark.parametrize("is_early", [True, False])
@simulated()
async def test_a_cleanup_gets_the_kept_result(cluster, client, is_early):
    async with client.worker(publishes):
        run = await held(client, "two_calls", "effect")
    await run.resolve("keep", call="model")
    if not is_early:
        async with client.worker(publishes):
            await has_status(run, "waiting")
    await run.cancel()
    async with client.worker(publishes):
        await has_status(run, "cancelled")
    assert (sent(), (await run.info()).warnings) == (["published old", "withdrawn old"][is_early:], ())


async def cancel_until_held(run):
    async def is_held_for_cancel():
        return "its cancel" in (await run.info()).detail

    await run.cancel()
    await poll(is_held_for_cancel, within_s=100, what="the run is held before its cancel")


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("rolls_back", [True, False])
@pytest.mark.parametrize(("how", "use"), [("one_call", "effect"), ("two_calls", "effect"), ("one_call", "choice")])
@simulated()
async def test_a_run_that_is_cancelled_while_held_can_still_undo_what_it_has_done(
    cluster, client, how, use, rolls_back
):
    async with client.worker(publishes):
        await cancel_until_held(run := await held(client, how, use))
        if rolls_back:
            happened.append("old prompt")
        else:
            await run.resolve("keep", call="model")
        with pytest.raises(tallystick.RunCancelled):
            await run.result(timeout_s=400)
    assert (sent(), (await run.info()).warnings) == (["withdrawn old"], ())


@pytest.mark.parametrize("is_early", [True, False])
@simulated()
async def test_a_run_warns_if_its_cleanup_gets_another_result_than_the_kept_effect(cluster, client, is_early):
    async with client.worker(books):
        run = await waiting(client, books)
        happened.append("new prompt")
        await client.agent("a").send("thanks")
        await is_held(run)
        if is_early:
            await cancel_until_held(run)
        await run.resolve("keep")
        if not is_early:
            await has_status(run, "waiting")
            await run.cancel()
        await has_status(run, "cancelled")
    assert ["undone the right thing" in each for each in (await run.info()).warnings] == [True]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("is_before_decision", [True, False])
@pytest.mark.parametrize("changed", ["old prompt", "newest prompt"])
@simulated()
async def test_a_further_deploy_leads_to_the_same_result(cluster, client, changed, is_before_decision):
    async with client.worker(publishes):
        run = await held(client, "two_calls")
        happened.extend([changed] * is_before_decision)
        await run.resolve("keep", call="model")
        await has_status(run, "waiting")
        happened.append(changed)
        await client.agent("a").send("thanks")
        if changed == "newest prompt":
            await run.resolve("keep", call="model", hold=(await is_held(run)).hold)
        assert await run.result(timeout_s=60) == "old"
    assert (sent(), (await run.info()).warnings) == (["published old"], ())


@pytest.mark.parametrize("how", ["inserted_call", "parallel_calls"])
@simulated()
async def test_a_step_cannot_be_kept_if_another_call_might_get_its_result(cluster, client, how):
    async with client.worker(publishes):
        run = await held(client, how)
        assert "--call model" not in (await run.info()).detail
        with pytest.raises(tallystick.Invalid):
            await run.resolve("keep", call="model")


@tallystick.workflow(strict=True)
async def posts_each(agent):
    for name in "abc":
        await post(await model(f"{name} {prompt()}"))
        if name == "b":
            await agent.receive()


@simulated()
async def test_each_item_of_a_loop_keeps_its_own_result(cluster, client):
    async with client.worker(posts_each):
        run = await waiting(client, posts_each)
        happened.append("new prompt")
        await client.agent("a").send("continue")
        for _ in "ab":
            await run.resolve("keep", call="model", hold=(await is_held(run)).hold)
        await run.result(timeout_s=60)
    assert (sent(), (await run.info()).warnings) == (["a old", "b old", "c new"], ())


@tallystick.workflow(strict=True)
async def gains_item(agent):
    for name in "b" if prompt() == "old prompt" else "ab":
        await post(await model(name))
    await agent.receive()


@simulated()
async def test_keeping_the_step_of_an_inserted_item_is_withdrawn_and_not_offered_again(cluster, client):
    async with client.worker(gains_item):
        run = await waiting(client, gains_item)
        happened.append("new prompt")
        await client.agent("a").send("continue")
        await run.resolve("keep", call="model", hold=(await is_held(run)).hold)
        for reason in ("The decision is withdrawn", "may happen twice"):
            info = await is_held(run)
            assert (reason in info.detail, "--call model" in info.detail) == (True, False)
            await run.resolve("repeat", hold=info.hold)
        await run.result(timeout_s=60)
    assert sent() == ["b", "a"]


@tallystick.step(name="draft", attempts=1)
async def draft_for(name, text, fails):
    if fails:
        raise ValueError
    return f"{name} {text}"


@tallystick.workflow(strict=True)
async def skips_failed_item(agent, fails_with):
    for name in "ab":
        with suppress(ValueError):
            await post(await draft_for(name, prompt(), (name, prompt()) == ("a", fails_with)))
    await agent.receive()


@pytest.mark.parametrize("fails_with", ["old prompt", "new prompt"])
@simulated()
async def test_a_step_cannot_be_kept_if_a_failure_has_shifted_its_items(cluster, client, fails_with):
    async with client.worker(skips_failed_item):
        run = await waiting(client, skips_failed_item, fails_with)
        happened.append("new prompt")
        await client.agent("a").send("continue")
        assert "--call draft" not in (await is_held(run)).detail


@tallystick.workflow
async def approves_plan(agent):
    await agent.ask((await agent.read_context("plan"))["tasks"]["t"]["text"])
    await agent.edit_context("plan", lambda plan: plan.board("tasks").set("t", status="done"))


@tallystick.workflow(strict=True)
async def delegates_review(agent, awaits_child):
    draft = await one_call()
    await agent.edit_context("plan", lambda plan: plan.board("tasks").add("t", text=draft), key="t")
    child = await agent.client.agent("reviewer").start(approves_plan)
    if awaits_child:
        await child.result()
    else:
        await agent.wait_for(agent.client.context("plan"), path="/tasks/t/status", equals="done")
    await post(draft)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("keeps", [True, False])
@pytest.mark.parametrize("awaits_child", [True, False])
@simulated(contexts=True)
async def test_the_approval_of_another_run_does_not_post_another_draft(cluster, client, awaits_child, keeps):
    async with client.worker(delegates_review, approves_plan):
        run = await waiting(client, delegates_review, awaits_child)
        happened.append("new prompt")
        assert (await answer(client)).value == "old"
        assert "waiting for others" in (await is_held(run)).detail
        await (run.resolve("keep", call="model") if keeps else run.resolve("repeat"))
        await run.result(timeout_s=60)
    assert (sent(), (await run.info()).warnings) == (["old" if keeps else "new"], ())


@simulated()
async def test_the_same_decision_fits_if_a_cancel_holds_the_run_at_the_step_itself(cluster, client):
    async with client.worker(books):
        run = await waiting(client, books)
        happened.append("new prompt")
        await cancel_until_held(run)
        await run.resolve("keep", call="model")
        await has_status(run, "cancelled")
    assert (sent(), (await run.info()).warnings) == (["old", "released old"], ())


@tallystick.workflow(strict=True)
async def posts_free_tasks(agent):
    for task in "ab":
        with suppress(tallystick.Conflict):
            await agent.claim("plan", "tasks", task)
            await post(await model(f"{task} {prompt()}"))
    await agent.receive()


@simulated(contexts=True)
async def test_a_member_can_keep_a_step_although_someone_else_had_its_first_task(cluster, client):
    async with client.context("plan") as plan, client.worker(posts_free_tasks):
        await plan.board("tasks").claim("a")
        run = await waiting(client, posts_free_tasks)
        happened.append("new prompt")
        await client.agent("a").send("continue")
        await run.resolve("keep", call="model", hold=(await is_held(run)).hold)
        await run.result(timeout_s=60)
    assert (sent(), (await run.info()).warnings) == (["b old"], ())
