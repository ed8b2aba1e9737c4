"""New code continues the open runs of old code without paying twice, or says that it can't."""

import asyncio
import dataclasses
import itertools
from contextlib import suppress
from types import SimpleNamespace

import pydantic
import pytest

import tallystick
from tallystick import Conflict, GiveUp, Invalid, ops
from tallystick.workflows.hold import HOLD_S
from tests.simulated.workflows.harness import (
    happened,
    has_happened,
    has_status,
    is_held,
    killed_afterwards,
    note,
    poll,
    simulated,
)

pytestmark = pytest.mark.slow

code = SimpleNamespace(body=None, prompt="", hangs=False)
bank = []


@pytest.fixture(autouse=True)
def _first_version():
    code.prompt, code.hangs = "old", False
    bank.clear()


@tallystick.workflow
async def deployed(agent):
    result = await code.body(agent)
    await agent.receive()
    return result


@tallystick.step
async def think(prompt):
    return prompt


def paying(**options):
    @tallystick.step(**options)
    async def pay(order, text, *, effect_key):
        bank.append((order, text, effect_key))
        if code.hangs:
            happened.append("hangs")
            await asyncio.Future()
        return text

    return pay


pay = paying()


async def refund(agent):
    return await pay(7, await think(code.prompt))


@tallystick.step
async def outer(order):
    return await pay(order, code.prompt)


async def before_deploy(client, body):
    code.body = body
    async with client.worker(deployed, strict=True):
        run = await client.agent("a").start(deployed)
        await has_status(run, "waiting")
    assert not (await run.info()).is_held
    await client.agent("a").send("go on")
    code.prompt = "new"
    return run


async def killed_in_payment(cluster, client, body):
    code.body, code.hangs = body, True
    async with killed_afterwards(cluster, deployed):
        run = await client.agent("a").start(deployed)
        await has_happened("hangs")
    await client.agent("a").send("go on")
    code.prompt, code.hangs = "new", False
    return run


async def finished(client, run):
    async with client.worker(deployed, strict=True):
        return await run.result(timeout_s=60)


def keys():
    return {key for *_, key in bank}


@simulated()
async def test_by_default_each_repeated_effect_gets_one_stored_warning(cluster, client, caplog):
    async def body(agent):
        await refund(agent)
        await agent.receive()
        await agent.sleep(10)
        await pay(8, "")

    run = await before_deploy(client, body)
    await client.agent("a").send("end")
    async with client.worker(deployed):
        await run.result()
    (warning,) = (await run.info()).warnings
    assert all(word in warning for word in ("deploys.pay", "deploys.think", "strict=True", "identified_by"))
    assert (caplog.text.count(warning), len(keys())) == (1, 3)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("decision", "result", "payments"), [("keep", "old", 1), ("repeat", "new", 2)])
@simulated()
async def test_a_strict_run_is_held_until_a_person_decides(cluster, client, decision, result, payments):
    async def body(agent):
        paid = await refund(agent)
        await agent.sleep(1000)
        return paid

    run = await before_deploy(client, body)
    async with client.worker(deployed, strict=True):
        await asyncio.sleep(1000)
        held = await is_held(run)
        assert "deploys.pay" in held.detail and len(bank) == 1
        assert [each.detail async for each in client.runs(status="held")] == [held.detail]
        await asyncio.sleep(2 * HOLD_S)
        assert (await is_held(run)).questions == held.questions
        await run.resolve(decision)
        assert await run.result(timeout_s=20) == result
    assert len(bank) == len(keys()) == payments
    with pytest.raises(Conflict, match="not held"):
        await run.resolve(decision)


@simulated()
async def test_a_held_run_continues_when_the_earlier_code_is_back(cluster, client):
    async def body(agent):
        await refund(agent)
        await agent.receive()

    run = await before_deploy(client, body)
    async with client.worker(deployed, strict=True):
        await is_held(run)
        code.prompt = "old"
        await asyncio.sleep(HOLD_S + 10)
    assert (await run.info()).wants_message and len(bank) == 1
    assert [each async for each in client.questions(holds=True)] == []
    assert [each async for each in client.runs(status="held")] == []


@pytest.mark.parametrize("body", [refund, lambda _: outer(7)])
@simulated()
async def test_keeping_an_unfinished_call_uses_its_key(cluster, client, body):
    run = await killed_in_payment(cluster, client, body)
    async with client.worker(deployed, strict=True):
        await is_held(run)
        await run.resolve("keep")
        assert await run.result(timeout_s=20) == "new"
    assert (len(bank), len(keys())) == (2, 1)


@simulated()
async def test_a_person_names_one_of_several_stored_calls(cluster, client):
    async def body(agent):
        return [await pay(order, f"{code.prompt} {order}") for order in (1, 2)]

    run = await before_deploy(client, body)
    async with client.worker(deployed, strict=True):
        oldest = (await is_held(run)).detail.partition("The log has ")[2].split(", ")[0]
        assert 'result="old 2"' in (await run.info()).detail
        assert "keep --call NAME`" in (await run.info()).detail
        with pytest.raises(Invalid, match=oldest):
            await run.resolve("keep")
        await run.resolve("keep", call=oldest)
        await run.resolve("keep", hold=(await is_held(run)).hold)
        assert await run.result(timeout_s=20) == ["old 1", "old 2"]


@pytest.mark.parametrize("had_previews", [True, False])
@simulated()
async def test_a_hold_shows_arguments_only_with_previews(cluster, client, caplog, had_previews):
    client._calls.has_previews = had_previews
    run = await before_deploy(client, refund)
    async with client.worker(deployed, strict=True):
        detail = (await is_held(run)).detail
        assert 'result="old"' in detail
        assert ('called with order=7, text="old"' in detail) == ("order=7" in detail) == had_previews
        client._calls.has_previews = True
        await asyncio.sleep(HOLD_S + 10)
        assert 'The new call has order=7, text="new"' in (await is_held(run)).detail
    assert "order=7" not in caplog.text


@pytest.mark.parametrize(("decision", "made"), [("keep", []), ("repeat", [7])])
@simulated()
async def test_repeating_an_added_call_leaves_the_stored_one_protected(cluster, client, decision, made):
    async def body(agent):
        for order in [7] if code.prompt == "old" else ["fee", "tax", 7, 8]:
            await pay(order, code.prompt)

    run = await before_deploy(client, body)
    async with client.worker(deployed, strict=True):
        for _ in range(2):
            await run.resolve("repeat", hold=(await is_held(run)).hold)
        stored = (held := await is_held(run)).detail.partition("`repeat --call ")[2].partition("`")[0]
        await run.resolve(decision, call=stored if made else None, hold=held.hold)
        await run.result(timeout_s=20)
    assert [each[0] for each in bank] == [7, "fee", "tax", *made, 8]
    assert not (await run.info()).warnings


@pytest.mark.parametrize(("decision", "made"), [("keep", [7, 8]), ("repeat", [7, 7, 8])])
@simulated()
async def test_the_only_stored_call_can_be_named(cluster, client, decision, made):
    async def body(agent):
        for order in [7] if code.prompt == "old" else [7, 8]:
            await pay(order, code.prompt)

    run = await before_deploy(client, body)
    async with client.worker(deployed, strict=True):
        name = (await is_held(run)).detail.partition("The log has ")[2].split(", ")[0]
        with pytest.raises(Invalid):
            await run.resolve(decision, call="another")
        await run.resolve(decision, call=name)
        await run.result(timeout_s=20)
    assert [each[0] for each in bank] == made


@simulated()
async def test_a_hold_is_listed_as_a_question_only_on_request(cluster, client):
    async def first_followed():
        return await anext(client.questions(follow=True))

    run = await before_deploy(client, refund)
    following = asyncio.create_task(first_followed())
    async with client.worker(deployed, strict=True):
        hold = (await is_held(run)).hold
    with pytest.raises(TimeoutError):
        await client.agent("b").ask("Approve?", id="later", timeout_s=0)
    assert (await following).id == "later"
    for options in ({}, {"limit": 1}):
        assert [each.id async for each in client.questions(**options)] == ["later"]
    assert [each.id async for each in client.questions(holds=True)] == [hold, "later"]


@pytest.mark.parametrize("names_hold", [True, False])
@simulated()
async def test_a_decision_that_arrives_twice_leaves_the_next_hold_open(cluster, client, names_hold):
    async def body(agent):
        for order in [7] if code.prompt == "old" else ["fee", 7]:
            await pay(order, code.prompt)

    run = await before_deploy(client, body)
    async with client.worker(deployed, strict=True):
        first = (await is_held(run)).hold
        await run.resolve("repeat", hold=first if names_hold else None)
        second = (await is_held(run)).hold
        await cluster.sleep(HOLD_S + 10)  # The run is replayed meanwhile.
        with pytest.raises(Conflict, match=f"--hold {second}"):
            await run.resolve("repeat", hold=first if names_hold else None)
        await run.resolve("keep", hold=second)
        await run.result(timeout_s=20)
    assert [each[0] for each in bank] == [7, "fee"]


@simulated()
async def test_a_decision_holds_for_arguments_that_differ_in_every_replay(cluster, client):
    numbers = itertools.count()
    run = await before_deploy(client, lambda _: pay(7, next(numbers)))
    async with client.worker(deployed, strict=True):
        await is_held(run)
        await run.resolve("keep")
        assert await run.result(timeout_s=20) == 0


@simulated()
async def test_no_handler_gets_around_a_hold_and_a_cancel_ends_it(cluster, client):
    async def body(agent):
        try:
            with suppress(tallystick.Suspended, Exception):
                await refund(agent)
            await agent.receive()
        finally:
            await note("cleanup")

    run = await before_deploy(client, body)
    async with client.worker(deployed, strict=True):
        await is_held(run)
        await run.cancel()
        await is_held(run)
        assert happened == []
        await run.resolve("repeat")
        await has_status(run, "cancelled")
    assert (happened, len(bank)) == (["cleanup"], 1)


@pytest.mark.parametrize(
    "body",
    [
        lambda agent: agent.append(ops.append("/notes", code.prompt)),
        lambda agent: agent.client.agent("b").send(code.prompt),
        lambda agent: agent.client.agent("b").start("other", code.prompt),
    ],
)
@simulated()
async def test_writes_messages_and_children_are_effects(cluster, client, body):
    run = await before_deploy(client, body)
    async with client.worker(deployed, strict=True):
        assert "agent." in (await is_held(run)).detail


@simulated()
async def test_the_next_attempt_at_an_outer_step_is_checked(cluster, client):
    @tallystick.step
    async def flaky_outer():
        await pay(7, len(bank))
        raise ConnectionError

    code.body = lambda _: flaky_outer()
    async with client.worker(deployed, strict=True):
        await is_held(await client.agent("a").start(deployed))
    assert len(bank) == 1


@simulated()
async def test_unchanged_code_raises_no_alarm(cluster, client):
    async def late():
        await asyncio.sleep(5)
        await pay(1, "")

    async def woken(agent):
        await agent.sleep(20)
        await outer(3)
        await pay(4, "")

    async def body(agent):
        await outer(2)
        await asyncio.gather(late(), woken(agent))

    await finished(client, await before_deploy(client, body))
    assert [order for order, *_ in bank] == [2, 1, 3, 4]


@simulated()
async def test_a_call_that_gave_up_does_not_count(cluster, client):
    @tallystick.step
    async def refuse(text, *, effect_key):
        raise GiveUp(ValueError(text))

    async def body(agent):
        try:
            await refuse(code.prompt)
        except ValueError as error:
            return str(error)

    assert await finished(client, await before_deploy(client, body)) == "new"


@simulated()
async def test_running_a_held_run_raises_until_the_code_fits(cluster, client):
    await before_deploy(client, refund)
    strict = tallystick.workflow(strict=True)(deployed.function)
    with pytest.raises(Conflict, match="held"):
        await client.agent("a").run(strict)
    code.prompt = "old"
    assert await client.agent("a").run(strict) == "old"


@simulated()
async def test_a_new_optional_parameter_keeps_results_and_their_order(cluster, client):
    @tallystick.step
    async def count(order, unit="kg"):
        happened.append(order)
        return len(happened)

    async def body(agent):
        first = await count(7)
        await agent.receive()
        second = await count(7)
        await agent.sleep(10)
        return [first, second]

    run = await before_deploy(client, body)

    @tallystick.step
    async def count(order, currency="EUR", unit="kg", **more):  # noqa: F811
        happened.append(order)
        return len(happened)

    await client.agent("a").send("end")
    assert await finished(client, run) == [1, 2]


def dataclass_with(**defaults):
    fields = [(name, int, dataclasses.field(default=value)) for name, value in defaults.items()]
    return dataclasses.make_dataclass("Order", [("number", int), *fields])


def model_with(**defaults):
    fields = {name: (int, pydantic.Field(value, alias=name.upper())) for name, value in defaults.items()}
    return pydantic.create_model("Order", number=(int, ...), **fields)


@pytest.mark.parametrize("make", [dataclass_with, model_with])
@simulated()
async def test_new_optional_fields_keep_the_key_and_a_changed_default_does_not(cluster, client, make):
    many = {f"old_{number}": number for number in range(30)}
    kind = make(**many)
    run = await killed_in_payment(cluster, client, lambda _: pay({"items": [kind(number=1), kind(number=2)]}, ""))
    kind = make(**many | {"old_3": -1})
    async with client.worker(deployed, strict=True):
        await is_held(run)
        kind = make(first=0, **many, last=0)
        await run.result(timeout_s=2 * HOLD_S)
    assert (len(bank), len(keys())) == (2, 1)


@simulated()
async def test_an_identified_step_is_repeated_with_its_stored_arguments(cluster, client):
    identified = paying(identified_by="order")
    run = await killed_in_payment(cluster, client, lambda _: identified(7, code.prompt))
    assert await finished(client, run) == "old"
    assert bank == [bank[0]] * 2


@simulated()
async def test_adding_the_option_finds_stored_calls_unless_their_arguments_changed_too(cluster, client):
    run = await before_deploy(client, refund)
    code.body = lambda _: paying(identified_by="order")(7, code.prompt)
    async with client.worker(deployed, strict=True):
        await is_held(run)
        code.prompt = "old"
        await run.result(timeout_s=2 * HOLD_S)
    assert len(bank) == 1


@simulated()
async def test_counted_steps_take_any_arguments_and_must_not_overlap(cluster, client):
    @tallystick.step(identified_by=())
    async def counted(prompt, agent):
        return prompt

    async def body(agent):
        return [await counted(f"{code.prompt} {number}", agent) for number in (1, 2)]

    async def overlapping(agent):
        return [type(each) for each in await asyncio.gather(body(agent), body(agent), return_exceptions=True)]

    assert await finished(client, await before_deploy(client, body)) == ["old 1", "old 2"]
    assert await client.agent("b").run(overlapping) == [list, Invalid]


@pytest.mark.parametrize(
    "options",
    [
        {"identified_by": "effect_key"},
        {"identified_by": ["order", "missing"]},
        {"identified_by": "order", "once_per": "order", "name": "identified-twice"},
    ],
)
def test_wrong_options_are_refused(options):
    with pytest.raises(Invalid, match=r"identified.by"):
        paying(**options)


async def kept(client, run):
    """Return the result of a run that the check reports, and that is held until a person keeps its stored call."""
    (checked,) = await client.check_runs(deployed)
    assert checked.may_repeat
    async with client.worker(deployed, strict=True):
        await is_held(run)
        await run.resolve("keep")
        return await run.result(timeout_s=20)


@simulated()
async def test_an_identified_effect_is_held_if_the_step_around_it_has_changed(cluster, client):
    identified = paying(identified_by="order")

    @tallystick.step
    async def settle(prompt):
        if prompt == "new":
            await identified(8, prompt)
        return await identified(7, prompt)

    run = await before_deploy(client, lambda _: settle(code.prompt))
    assert (await client.check_runs(deployed))[0].may_repeat
    async with client.worker(deployed, strict=True):
        first = await is_held(run)
        assert "If one effect replaces the other" in first.detail  # 8 may be a new spelling of 7.
        await run.resolve("repeat")

        async def is_held_again():
            return (await run.info()).hold not in ("", None, first.hold)

        await poll(is_held_again, within_s=60, what="the run is held at its second call")
        await run.resolve("keep", hold=(await is_held(run)).hold)
        assert await run.result(timeout_s=20) == "old"
    assert [order for order, *_ in bank] == [7, 8]


@simulated()
async def test_an_effect_that_gains_once_per_is_held(cluster, client):
    steps = {"old": paying(name="gains-once"), "new": paying(name="gains-once", once_per="order")}
    assert await kept(client, await before_deploy(client, lambda _: steps[code.prompt](7, "paid"))) == "paid"
    await client.agent("a").send("go on")
    assert await finished(client, await client.agent("a").start(deployed)) == "paid"
    assert len(bank) == 1


@pytest.mark.parametrize("is_killed", [False, True])
@simulated()
async def test_a_step_that_reads_its_key_from_the_run_is_an_effect(cluster, client, is_killed):
    @tallystick.step
    async def transfer(text):
        bank.append((text, tallystick.current_run().effect_key))
        if code.hangs:
            await asyncio.sleep(5)
            happened.append("hangs")
            await asyncio.Future()
        return text

    def body(_):
        return transfer(code.prompt)

    run = await (killed_in_payment(cluster, client, body) if is_killed else before_deploy(client, body))
    assert await kept(client, run) == ("new" if is_killed else "old")
    assert len(keys()) == 1


@simulated()
async def test_an_old_run_may_call_an_effect_inside_a_step_and_directly(cluster, client, monkeypatch):
    async def body(agent):
        await outer(7)
        await agent.receive()
        await pay(8, "")

    with monkeypatch.context() as patch:
        patch.setattr("tallystick.runs.origin.Origin.cause", "")  # 0.3.0 stored no outer steps.
        run = await before_deploy(client, body)
    await client.agent("a").send("end")
    await finished(client, run)
    assert [order for order, *_ in bank] == [7, 8]


@simulated()
async def test_an_old_run_is_held_for_a_changed_effect_beside_a_step(cluster, client, monkeypatch):
    @tallystick.step
    async def slow():
        await asyncio.sleep(1)

    async def late():
        await asyncio.sleep(0.5)
        await pay(7, code.prompt)

    with monkeypatch.context() as patch:
        patch.setattr("tallystick.runs.origin.Origin.cause", "")
        run = await before_deploy(client, lambda _: asyncio.gather(slow(), late()))
    async with client.worker(deployed, strict=True):
        assert "inside another step" in (await is_held(run)).detail


@simulated()
async def test_a_held_run_stays_held_with_a_worker_that_is_not_strict(cluster, client):
    run = await before_deploy(client, refund)
    async with client.worker(deployed, strict=True):
        await is_held(run)
    async with client.worker(deployed):
        await asyncio.sleep(HOLD_S + 10)
    assert (await run.info()).is_held and len(bank) == 1


@simulated()
async def test_a_new_parameter_with_another_value_than_its_default_makes_a_new_call(cluster, client):
    @tallystick.step
    async def quote():
        return "EUR"

    run = await before_deploy(client, lambda _: quote())

    @tallystick.step
    async def quote(currency="EUR"):  # noqa: F811
        return currency

    code.body = lambda _: quote("USD")
    assert await finished(client, run) == "USD"


@simulated()
async def test_a_step_that_has_lost_once_per_is_held(cluster, client):
    run = await before_deploy(client, lambda _: paying(name="no-longer-once", once_per="order")(7, "old"))
    code.body = lambda _: paying(name="no-longer-once")(7, "new")
    (checked,) = await client.check_runs(deployed)
    assert checked.may_repeat == ("no-longer-once:7",) and "no-longer-once" in str(checked)
    async with client.worker(deployed, strict=True):
        assert "has lost once_per" in (await is_held(run)).detail
        await run.resolve("keep")
        assert await run.result(timeout_s=20) == "old"
    assert len(bank) == 1


@simulated()
async def test_repeat_adds_another_effect_before_a_stored_one(cluster, client):
    async def body(agent):
        if code.prompt == "new":
            await paying(name="added")(7, "")
        await pay(7, "")

    run = await before_deploy(client, body)
    async with client.worker(deployed, strict=True):
        await is_held(run)  # The new effect might replace the stored one.
        await run.resolve("repeat")
        await run.result(timeout_s=60)
    assert (len(bank), (await run.info()).warnings) == (2, ())


@simulated()
async def test_a_call_does_not_take_the_result_of_a_class_with_its_other_fields(cluster, client):
    short, long = dataclasses.make_dataclass("Refund", ["number"]), dataclass_with(extra=0)

    @tallystick.step
    async def kind_of(items):
        return type(items[0]).__name__

    async def body(agent):
        return [await kind_of([each(1)]) for each in ([short] if code.prompt == "old" else [long, short])]

    assert await finished(client, await before_deploy(client, body)) == ["Order", "Refund"]


async def plain(agent, *_):
    await code.body(agent)
    if code.prompt == "old":
        raise ConnectionError


async def interrupted(client, body, *arguments):
    code.body = body
    with pytest.raises(ConnectionError):
        await client.agent("a").run(plain, *arguments)
    code.prompt = "new"


@pytest.mark.parametrize("make", [dataclass_with, model_with])
@simulated()
async def test_a_plain_run_continues_if_its_argument_has_gained_optional_fields(cluster, client, make):
    await interrupted(client, lambda _: pay(7, ""), make()(number=1))
    other = dataclasses.make_dataclass("Refund", ["number", ("extra", int, 0)])
    await client.agent("a").run(plain, other(1))
    assert len(bank) == 2
    for payments in (2, 3):
        await client.agent("a").run(plain, make(a=1, b=2)(number=1))
        assert len(bank) == payments


@simulated()
async def test_a_plain_run_warns_of_a_step_that_has_lost_once_per(cluster, client, caplog):
    await interrupted(client, lambda _: paying(name="was-once", once_per="order")(7, ""))
    code.body = lambda _: asyncio.gather(*(paying(name="was-once")(order, "") for order in (7, 8)))
    for _ in range(2):
        await client.agent("a").run(plain)
        assert caplog.text.count("has lost once_per") == 1


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("old", "new"), [("AP", "PA"), ("PA", "AP"), ("APB", "ABP"), ("ABP", "APB")])
@simulated()
async def test_a_changed_effect_that_moves_across_a_done_loop_gets_a_warning(cluster, client, caplog, old, new):
    def program(parts):
        loop = " for item in (1, 2):\n  if not await {0}.done(item): await {0}(item, '')\n"
        lines = [" await pay(7, code.prompt)\n" if each == "P" else loop.format(each) for each in parts]
        names = globals() | {each: paying(name=f"loop-{each}", once_per="order") for each in "AB"}
        exec("async def body(agent):\n" + "".join(lines), names)  # noqa: S102 - two versions of one function
        return names["body"]

    await interrupted(client, program(old))
    code.body = program(new)
    await client.agent("a").run(plain)
    assert caplog.text.count("may happen twice") == 1


@simulated()
async def test_a_decision_during_a_replay_is_refused_with_advice(cluster, client):
    async def body(agent):
        await asyncio.sleep(10)
        return await refund(agent)

    run = await before_deploy(client, body)
    async with client.worker(deployed, strict=True):
        await has_status(run, "running")
        with pytest.raises(Conflict, match="Wait until `tallystick run show` says that it is held"):
            await run.resolve("keep")


@pytest.mark.parametrize("is_removed", [True, False], ids=["a deploy has removed it", "its step has finished"])
@simulated()
async def test_a_question_with_an_own_id_ends_with_a_run_that_never_comes_back_to_it(cluster, client, is_removed):
    @tallystick.step
    async def poll():
        with suppress(TimeoutError):
            await tallystick.current_run().agent.ask("Sure?", id="sure", timeout_s=1)

    run = await before_deploy(client, lambda agent: agent.ask("Sure?", id="sure") if is_removed else poll())
    assert [each.id async for each in client.questions(holds=True)] == ["sure"]
    if is_removed:
        code.body = lambda _: think("new")
    async with client.worker(deployed):
        if is_removed:
            await run.cancel()
        await has_status(run, "cancelled" if is_removed else "done")
    assert [each async for each in client.questions(holds=True)] == []


@simulated()
async def test_a_hold_interrupts_a_step_that_outlasts_its_wait(cluster, client, caplog):
    @tallystick.step
    async def slow(prompt):
        if prompt == "new" and "interrupted" not in happened:
            try:
                await asyncio.sleep(1000)
            finally:
                happened.append("interrupted")
        return prompt

    run = await before_deploy(client, lambda agent: asyncio.gather(slow(code.prompt), refund(agent)))
    async with client.worker(deployed, strict=True):
        await cluster.sleep(100)
        await is_held(run)
        assert happened == ["interrupted"]
        await run.resolve("keep")
        assert await run.result(timeout_s=60) == ["new", "old"]
    assert "waits until the same call" not in caplog.text


@simulated()
async def test_a_hold_says_that_the_output_keeps_the_text_of_a_replaced_step(cluster, client):
    @tallystick.step
    async def speak(prompt):
        await tallystick.emit(prompt)
        return prompt

    async def body(_agent):
        return await pay(7, await speak(code.prompt))

    run = await before_deploy(client, body)
    async with client.worker(deployed, strict=True):
        assert "output keeps both" in (await is_held(run)).detail
        await run.resolve("keep")
        assert await run.result() == "old"
    assert [each.value async for each in run.output() if each.kind != "end"] == ["old", "new"]


@pytest.mark.parametrize(("was_inside", "where"), [(True, "outside"), (False, "inside")])
@simulated()
async def test_a_hold_says_that_an_effect_has_moved(cluster, client, was_inside, where):
    @tallystick.step
    async def wrapper():
        await pay(7, "same")

    run = await before_deploy(client, lambda _: wrapper() if was_inside == (code.prompt == "old") else pay(7, "same"))
    async with client.worker(deployed, strict=True):
        assert f"pay {where} a step" in (await is_held(run)).detail
