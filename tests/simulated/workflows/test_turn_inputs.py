"""A deploy or a retry changes a step whose result is the input of a stored turn of a framework's agent."""

import asyncio

import pytest

import tallystick
from tallystick.integrations._loops.loop import open_loop
from tallystick.integrations._loops.options import ONE_ATTEMPT
from tallystick.runs.pitfalls import warn_once
from tallystick.workflows.hold import HOLD_S
from tests.simulated.workflows.harness import happened, has_happened, has_status, killed_afterwards, simulated
from tests.simulated.workflows.test_deploys import (
    _first_version,  # noqa: F401 - a fixture
    bank,
    before_deploy,
    code,
    deployed,
    is_held,
    think,
)

pytestmark = pytest.mark.slow


async def turn(text, name="bot", details=None, key=None):
    async def reply():
        return f"about {text}"

    with open_loop(name, key, prompt=text, task=asyncio.current_task()) as loop:
        loop.check_order(details)
        return await asyncio.create_task(loop.call(f"model/{name}", 1, reply, ONE_ATTEMPT))


async def after_step(_agent):
    return await turn(await think(code.prompt))


@simulated()
async def test_a_strict_run_is_held_until_a_person_keeps_the_turn(cluster, client):
    run = await before_deploy(client, after_step)
    [check] = await client.check_runs(deployed)
    assert "may get another input" in check.problem
    async with client.worker(deployed, strict=True):
        held = await is_held(run)
        assert "gives agent 'bot' another input" in held.detail
        await cluster.sleep(HOLD_S + 10)  # In this replay, the changed step is no longer new.
        assert (await is_held(run)).hold == held.hold
        [check] = await client.check_runs(deployed, strict=True)
        assert ("would be held" in check.problem, check.new_call) == (True, "")
        await run.resolve("keep")
        assert await run.result(timeout_s=60) == "about old"
    assert not (await run.info()).warnings


async def after_added_step(_agent):
    return await turn("old" if code.prompt == "old" else await think("new"))


async def after_added_agent(_agent):
    return await turn("old" if code.prompt == "old" else await turn("plan", "planner"))


async def after_renamed_agent(_agent):
    return await turn(await turn(code.prompt, f"{code.prompt} planner"))


async def after_changed_sleep(agent):
    await agent.sleep(1, key=code.prompt)
    return await turn(code.prompt)


async def after_parallel_steps(_agent):
    return await turn(await asyncio.gather(think(code.prompt), think("other")))


async def with_other_instructions(_agent):
    return await turn("old", details=await think(code.prompt))


async def in_race(agent):
    async def handle():
        text = "old" if code.prompt == "old" else await think("new")
        return await agent.first(turn=turn(text), late=agent.sleep(3600))

    return await asyncio.gather(handle())


async def added_in_child():
    return "old" if code.prompt == "old" else (await asyncio.gather(think("new"), think("other")))[0]


async def after_added_gather(_agent):
    return await turn(await added_in_child())


async def after_added_grandchild(_agent):
    return await turn(await asyncio.create_task(added_in_child()))


async def after_added_gather_in_parallel_races(agent):
    async def handle():
        text = await added_in_child()
        return await agent.first("a", late=agent.sleep(3600), turn=turn(text))

    return await asyncio.gather(agent.sleep(5, key="beside"), handle())


@pytest.mark.long(keep=2)
@pytest.mark.parametrize(
    "body",
    [
        after_added_gather,
        after_added_grandchild,
        after_added_gather_in_parallel_races,
        after_added_step,
        after_added_agent,
        after_renamed_agent,
        after_changed_sleep,
        after_parallel_steps,
        with_other_instructions,
        in_race,
    ],
)
@simulated()
async def test_other_changes_before_a_turn_are_reported_and_held(cluster, client, body):
    run = await before_deploy(client, body)
    assert not (await client.check_runs(deployed))[0].is_safe
    async with client.worker(deployed, strict=True):
        assert "another input" in (await is_held(run)).detail


@simulated()
async def test_a_changed_step_before_a_new_turn_gives_no_warning(cluster, client):
    async def body(_agent):
        text = await think(code.prompt)
        return text if code.prompt == "old" else await turn(text)

    run = await before_deploy(client, body)
    async with client.worker(deployed, strict=True):
        assert await run.result(timeout_s=60) == "about new"
    assert not (await run.info()).warnings


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("changes_again", "is_in_child"), [(False, False), (True, False), (False, True), (True, True)])
@simulated()
async def test_a_decision_lasts_until_the_next_change(cluster, client, changes_again, is_in_child):
    async def body(agent):
        reply = await turn(await (asyncio.create_task(think(code.prompt)) if is_in_child else think(code.prompt)))
        await agent.receive()
        return reply

    run = await before_deploy(client, body)
    async with client.worker(deployed, strict=True):
        await is_held(run)
        await run.resolve("keep")
        await cluster.sleep(30)
        await has_status(run, "waiting")
        code.prompt = "newest" if changes_again else "new"
        await client.agent("a").send("go on")
        if changes_again:
            await run.resolve("keep", hold=(await is_held(run)).hold)
        assert await run.result(timeout_s=60) == "about old"


@pytest.mark.parametrize("way_out", ["earlier code", "cancel"])
@simulated()
async def test_the_hold_ends_without_a_decision(cluster, client, way_out):
    run = await before_deploy(client, after_step)
    async with client.worker(deployed, strict=True):
        await is_held(run)
        if way_out == "cancel":
            await run.cancel()
            await has_status(run, "cancelled")
        else:
            code.prompt = "old"
            assert await run.result(timeout_s=HOLD_S + 60) == "about old"


@simulated()
async def test_another_run_warns(cluster, client):
    run = await before_deploy(client, after_step)
    async with client.worker(deployed):
        await run.result(timeout_s=60)
    [warning] = (await run.info()).warnings
    assert "another input" in warning


async def reworded(_agent):
    return await turn(f"{code.prompt}: {await think('order')}", key="ann")


async def same_result(_agent):
    return await turn(bool(await think(code.prompt)))


async def before_step(_agent):
    reply = await turn(code.prompt, key="ann")
    await think(code.prompt)
    return reply


async def beside_slow_task(_agent):
    async def slow():
        await asyncio.sleep(0 if code.prompt == "old" else 0.5)
        await think("order")

    async def quick():
        await asyncio.sleep(0.1)
        return await turn(code.prompt, key="ann")

    return (await asyncio.gather(slow(), quick()))[1]


@tallystick.step
async def take_long():
    await asyncio.sleep(5)


async def beside_own_task(_agent):
    """In a replay, the child ends before the turn begins."""
    child = asyncio.create_task(take_long())
    await asyncio.sleep(1)
    return (await asyncio.gather(turn(code.prompt, key="ann"), child))[0]


async def beside_orphaned_task(_agent):
    async def start():
        return [asyncio.create_task(take_long())]

    [grandchild] = await asyncio.create_task(start())
    await asyncio.sleep(1)
    reply = await turn(code.prompt, key="ann")
    await grandchild
    return reply


async def before_later_sibling(_agent):
    async def slow_turn():
        await asyncio.sleep(1)
        return await turn(code.prompt, key="ann")

    return (await asyncio.gather(slow_turn(), take_long()))[0]


@pytest.mark.long(keep=2)
@pytest.mark.parametrize(
    "body",
    [reworded, same_result, before_step, beside_slow_task, beside_own_task, beside_orphaned_task, before_later_sibling],
)
@simulated()
async def test_other_changes_keep_the_turn(cluster, client, body):
    run = await before_deploy(client, body)
    async with client.worker(deployed, strict=True):
        assert await run.result(timeout_s=60) in ("about old", "about old: order", "about True")
    assert not (await run.info()).warnings


@tallystick.step(attempts=1)
async def book():
    if code.prompt == "old":
        raise ConnectionError


@tallystick.workflow(strict=True)
async def apologizes(_agent):
    try:
        await asyncio.gather(book(), think("other"))
    except ConnectionError:
        await turn("sorry")
        raise
    return await turn("tickets")


@simulated()
async def test_a_retry_is_held_before_it_takes_the_turn_that_handled_its_error(cluster, client):
    async with client.worker(apologizes):
        await has_status(run := await client.agent("a").start(apologizes), "failed")
        code.prompt = "new"
        await run.retry()
        assert "another input" in (await is_held(run)).detail
        await run.resolve("repeat")
        assert await run.result(timeout_s=60) == "about tickets"


async def paying_turn(order, given_as="prompt", key=None):
    async def reply():
        return order

    async def pay():
        bank.append((chosen, tallystick.current_run().effect_key))
        if code.hangs:
            happened.append("hangs")
            await asyncio.Future()
        return chosen

    given = {"prompt": "Refund it", "context": None, "details": None, given_as: order}
    with open_loop("bot", key, prompt=given["prompt"], context=given["context"], task=asyncio.current_task()) as loop:
        loop.check_order(given["details"])
        chosen = await loop.call("model/bot", 1, reply, ONE_ATTEMPT)
        paid = await loop.call("tool/pay", [1, 0], pay, ONE_ATTEMPT, is_tool=True)
        loop.unsaved.withdraw()
        return paid


@tallystick.step(attempts=1)
async def look_up(order):
    if order in code.missing:
        raise ConnectionError
    return order


@tallystick.workflow(strict=True)
async def batch(agent, given_as="prompt", key=None, has_deadline=False):
    paid, errors = [], []
    for order in "ABCDE":
        try:
            work = paying_turn(await look_up(order), given_as, key)
            paid.append((await agent.first(turn=work, late=agent.sleep(3600)))[1] if has_deadline else await work)
        except ConnectionError as error:
            errors.append(error)
    if errors:
        raise ExceptionGroup("some orders have failed", errors)
    await agent.receive()
    return "".join(paid)


async def repeat_until_it_goes_on(run):
    """Answer each hold with `repeat`, and return how many of them were about the input of a turn."""
    details = []
    while True:
        for _ in range(6):
            await asyncio.sleep(10)
            if (info := await run.info()).is_held:
                break
        else:
            return sum("another input than before" in each for each in details)
        details.append(info.detail)
        assert len(details) < 20
        await run.resolve("repeat", hold=info.hold)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("failures", "options", "holds"),
    [
        (["B"], {}, 1),
        (["B"], {"given_as": "context"}, 1),
        (["B"], {"given_as": "details"}, 1),
        (["B"], {"key": "ann"}, 1),
        (["B"], {"has_deadline": True}, 1),
        (["B"], {"given_as": "closure"}, 1),
        (["BD"], {"given_as": "closure"}, 2),
        (["ABD"], {}, 2),
        (["BD", "B"], {}, 2),
        (["BD", "D"], {"given_as": "details"}, 2),
    ],
)
@simulated()
async def test_the_retry_of_a_batch_pays_each_order_once(cluster, client, failures, options, holds):
    code.missing = failures[0]
    async with client.worker(batch):
        run = await client.agent("a").start(batch, **options)
        for missing in [*failures[1:], ""]:
            await has_status(run, "failed")
            code.missing = missing
            await run.retry()
            holds -= await repeat_until_it_goes_on(run)
        assert (await client.check_runs(batch))[0].is_unchanged
        await client.agent("a").send("go on")
        assert await run.result(timeout_s=60) == "ABCDE"
    assert sorted(order for order, _ in bank) == [*"ABCDE"]
    assert (len({key for _, key in bank}), holds, (await run.info()).warnings) == (5, 0, ())


@simulated()
async def test_one_decision_covers_the_tools_of_a_new_turn(cluster, client):
    code.missing = "B"
    async with client.worker(batch):
        await has_status(run := await client.agent("a").start(batch), "failed")
        code.missing = ""
        await run.retry()
        await is_held(run)
        await run.resolve("repeat")
        await client.agent("a").send("go on")
        assert await run.result(timeout_s=60) == "ABCDE"


@simulated()
async def test_a_new_turn_keeps_its_key_after_a_kill(cluster, client):
    code.missing = "B"
    async with killed_afterwards(cluster, batch):
        await has_status(run := await client.agent("a").start(batch), "failed")
        code.missing, code.hangs = "", True
        await run.retry()
        await repeat_until_it_goes_on(run)
        await has_happened("hangs")
    code.hangs = False
    await client.agent("a").send("go on")
    async with client.worker(batch):
        assert await run.result(timeout_s=200) == "ABCDE"
    assert [order for order, _ in bank] == [*"ACDEBB"]
    assert bank[-1] == bank[-2]


@pytest.mark.parametrize("is_named", [False, True])
@simulated()
async def test_a_new_turn_replaces_the_stored_one_only_if_that_is_named(cluster, client, is_named):
    async def body(agent):
        paid = [await paying_turn(await think(code.prompt)), await turn("next")]
        await agent.receive()
        return [*paid, await paying_turn("old")]

    run = await before_deploy(client, body)
    async with client.worker(deployed, strict=True):
        await is_held(run)
        [question] = [each async for each in client.questions(holds=True)]
        name = question.response_schema["enum"][-1].removeprefix("repeat ")
        await run.resolve("repeat", call=name if is_named else None)
        assert await repeat_until_it_goes_on(run) == 0
        assert (await client.check_runs(deployed))[0].is_unchanged
        await client.agent("a").send("go on")
        assert await run.result(timeout_s=60) == ["new", "about next", "old"]
    assert [order for order, _ in bank] == ["old", "new", "old"][: 2 + is_named]
    assert not (await run.info()).warnings


@simulated()
async def test_a_later_call_with_only_the_prompt_of_the_stored_turn_is_held(cluster, client):
    async def body(_agent):
        first = [] if code.prompt == "old" else [await turn(await think("first"))]
        return [*first, await turn("second", details=first)]

    run = await before_deploy(client, body)
    async with client.worker(deployed, strict=True):
        await is_held(run)
        await run.resolve("repeat")
        await cluster.sleep(30)
        held = await is_held(run)
        assert "not its prompt or context" in held.detail
        await run.resolve("keep", hold=held.hold)
        assert await run.result(timeout_s=60) == ["about first", "about second"]


@simulated()
async def test_an_inserted_turn_is_reported_in_a_run_that_is_not_strict(cluster, client):
    async def body(_agent):
        return await paying_turn("A" if code.prompt == "old" else f"A {await turn('summarize')}")

    run = await before_deploy(client, body)
    assert not (await client.check_runs(deployed))[0].is_safe
    async with client.worker(deployed):
        await run.result(timeout_s=60)
    assert any("no key says" in each for each in (await run.info()).warnings)


@simulated()
async def test_a_turn_without_a_key_warns_about_another_context(cluster, client):
    run = await before_deploy(client, lambda _: paying_turn(code.prompt, "context"))
    async with client.worker(deployed, strict=True):
        assert await run.result(timeout_s=60) == "old"
    assert ["another context" in each for each in (await run.info()).warnings] == [True]


@simulated()
async def test_a_chat_with_an_inserted_turn_is_held_before_it_pays_for_an_earlier_message(cluster, client):
    async def body(agent):
        for order in "ABC":
            await agent.sleep(5)
            await paying_turn(order if code.prompt == "old" else f"{order} {await turn(f'summarize {order}')}")

    code.body = body
    async with client.worker(deployed, strict=True):
        run = await client.agent("a").start(deployed)
        await cluster.sleep(60)
        code.prompt = "new"
        await client.agent("a").send("go on")
        assert "no key says" in (await is_held(run)).detail
    assert len(bank) == 3


def with_one_key(old, new):
    async def body(_agent):
        return [await turn(each, key="ticket") for each in (old if code.prompt == "old" else new)]

    return body


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("old", "new"), [("p", "cp"), ("pq", "cpq"), ("pq", "pcq"), ("pq", "qp"), ("cp", "p")])
@pytest.mark.parametrize("rolls_back", [True, False])
@simulated()
async def test_turns_that_share_a_key_do_not_get_each_others_replies(cluster, client, old, new, rolls_back):
    run = await before_deploy(client, with_one_key(old, new))
    assert not (await client.check_runs(deployed, strict=True))[0].is_safe
    async with client.worker(deployed, strict=True):
        assert "have changed places" in (await is_held(run)).detail
        if rolls_back:
            code.prompt = "old"
        else:
            await run.resolve("repeat")
        assert await run.result(timeout_s=HOLD_S + 60) == [f"about {each}" for each in (old if rolls_back else new)]


@pytest.mark.parametrize(("new", "warns"), [("PQr", False), ("pqp", False), ("cpq", True)])
@simulated()
async def test_such_turns_may_be_reworded_and_followed_by_others(cluster, client, new, warns):
    run = await before_deploy(client, with_one_key("pq", new))
    async with client.worker(deployed):
        await run.result(timeout_s=60)
    assert any("have changed places" in each for each in (await run.info()).warnings) == warns


@tallystick.workflow(strict=True)
async def takes_turns(_agent, turns):
    for options in turns:
        await turn(**options)


@pytest.mark.parametrize(
    ("second", "warns"),
    [({}, True), ({"text": "other"}, False), ({"details": "order 2"}, False), ({"key": "order 2"}, False)],
)
@simulated()
async def test_turns_without_a_key_are_logged_if_their_inputs_look_equal(cluster, client, caplog, second, warns):
    warn_once.cache_clear()
    async with client.worker(takes_turns):
        await client.agent("a").run(takes_turns, [{"text": "refund"}, {"text": "refund", **second}])
    assert ("inputs look equal" in caplog.text) == warns
