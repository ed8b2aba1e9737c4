"""A deploy or a retry changes the input of a stored turn of a framework's agent, or the order of such turns."""

import asyncio
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

import tallystick
from tallystick.integrations._adapter.loop import open_loop
from tallystick.integrations._adapter.options import ONE_ATTEMPT
from tests.simulated.workflows import held_runs
from tests.simulated.workflows.harness import happened, has_happened, has_status, killed_afterwards, simulated
from tests.simulated.workflows.held_runs import changing, held, hold_of, result_of, waiting

pytestmark = pytest.mark.slow

world = SimpleNamespace(bank=[], missing="", hangs=False)


@pytest.fixture(autouse=True)
def _empty_bank():
    world.bank, world.missing, world.hangs = [], "", False


def paid():
    return "".join(order for order, _ in world.bank)


@dataclass
class Customer:
    name: str
    _visits: int = 0


def tool_for(item):
    return lambda: item


async def turn(order, given_as="prompt", key=None, name="bot"):
    """Run a turn whose model chooses the order, and whose tool pays it. "instructions" hides it from the adapter."""

    async def reply():
        return order

    async def pay():
        world.bank.append((chosen, tallystick.current_run().effect_key))
        if world.hangs:
            happened.append("hangs")
            await asyncio.Future()
        return chosen

    given = {"prompt": "Refund it", "context": "", "conversation": "", "tools.item": "all", given_as: order}
    context = Customer(given["context"], len(world.bank))
    with open_loop(name, key, prompt=given["prompt"], context=context, task=asyncio.current_task()) as loop:
        loop.given.add({"conversation": given["conversation"]}, [tool_for(given["tools.item"])])
        chosen = await loop.call(f"model/{name}", 1, reply, ONE_ATTEMPT)
        await loop.call("tool/pay", [1, 0], pay, ONE_ATTEMPT, is_tool=True)
        answer = await loop.call(f"model/{name}", 2, reply, ONE_ATTEMPT)
        loop.unsaved.withdraw()
        return answer


def turns(orders, **options):
    async def body(_agent):
        return "".join([await turn(each, **options) for each in orders])

    return body


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("given_as", ["prompt", "context", "conversation", "tools.item"])
@pytest.mark.parametrize(("decision", "result", "payments"), [("keep", "AB", "AB"), ("repeat", "aB", "ABa")])
@simulated()
async def test_another_input_holds_the_run_and_one_decision_covers_the_turn(
    cluster, client, given_as, decision, result, payments
):
    run, info = await held(client, turns("AB", given_as=given_as), turns("aB", given_as=given_as))
    assert (info.divergence.code, info.divergence.arguments, paid()) == ("changed_arguments", (given_as,), "AB")
    await run.resolve(decision)
    assert (await result_of(client, run), paid(), (await run.info()).warnings) == (result, payments, ())


@simulated()
async def test_one_keep_covers_all_reworded_turns_and_the_later_ones_are_new(cluster, client):
    async def chat(agent, orders):
        for each in orders:
            await turn(each)
            await agent.receive()

    await client.agent("a").send("go on")
    run, _ = await held(client, lambda agent: chat(agent, "AAA"), lambda agent: chat(agent, "aaa"))
    await run.resolve("keep")
    async with client.worker(changing):
        for _ in range(2):
            await cluster.sleep(30)
            await client.agent("a").send("go on")
        await run.result(timeout_s=60)
    assert paid() == "AAa"


@pytest.mark.long(keep=2)
@pytest.mark.parametrize(
    ("after", "code", "result", "payments"),
    [
        (turns("CAB"), "changed_arguments", "CAB", "ABC"),
        (turns("ACB"), "changed_arguments", "ACB", "ABC"),
        (turns("B"), "missing_call", "B", "AB"),
        (turns("BA"), "missing_call", "BA", "AB"),
        (turns("A"), "missing_call", "A", "AB"),
    ],
)
@simulated()
async def test_another_list_of_turns_holds_the_run_and_no_item_gets_the_turn_of_another(
    cluster, client, after, code, result, payments
):
    run, info = await held(client, turns("AB"), after)
    assert (info.divergence.code, paid()) == (code, "AB")
    await run.resolve("repeat")
    assert (await result_of(client, run), paid()) == (result, payments)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("before", "after", "code"),
    [
        (turns("A"), turns("A", name="new"), "new_call"),
        (turns("A"), turns("A", key="added"), "changed_arguments"),
        (turns("AB", key="shared"), turns("BA", key="shared"), "missing_call"),
        (turns("AB", key="shared"), turns("B", key="shared"), "missing_call"),
    ],
)
@simulated()
async def test_other_changes_hold_the_run_until_a_rollback(cluster, client, before, after, code):
    run, info = await held(client, before, after)
    assert (info.divergence.code, payments := paid()) == (code, "AB"[: len(world.bank)])
    held_runs.code.body = before
    await run.retry()
    assert (await result_of(client, run), paid()) == (payments, payments)


@pytest.mark.parametrize("options", [{"key": "ann"}, {"given_as": "instructions"}])
@simulated()
async def test_a_turn_with_a_key_may_change_its_input_and_any_turn_its_instructions(cluster, client, options):
    run = await waiting(client, turns("AB", **options))
    held_runs.code.body = turns("ab", **options)
    assert (await client.check_runs(changing))[0].is_safe
    await client.agent("a").send("go on")
    assert (await result_of(client, run), paid(), (await run.info()).warnings) == ("AB", "AB", ())


@simulated()
async def test_patched_inserts_a_turn_for_new_runs_alone(cluster, client):
    async def body(agent):
        return await turns("CA" if await agent.patched("check") else "A")(agent)

    run = await waiting(client, turns("A"))
    new_run = await waiting(client, body, "b")
    for agent in "ab":
        await client.agent(agent).send("go on")
    assert (await result_of(client, run), await result_of(client, new_run)) == ("A", "CA")


@tallystick.step(attempts=1)
async def look_up(order):
    if order in world.missing:
        raise ConnectionError
    return order


@tallystick.workflow
async def apologizes(_agent):
    try:
        await look_up("T")
    except ConnectionError:
        await turn("S")
        raise
    return await turn("T")


@simulated()
async def test_a_retry_does_not_take_the_turn_that_handled_its_error(cluster, client):
    world.missing = "T"
    async with client.worker(apologizes):
        await has_status(run := await client.agent("a").start(apologizes), "failed")
        world.missing = ""
        await run.retry()
        assert (await run.result(timeout_s=60), paid()) == ("T", "ST")


@tallystick.workflow
async def batch(agent, given_as="prompt", key=None, has_deadline=False):
    answers, errors = [], []
    for order in "ABCDE":
        try:
            work = turn(await look_up(order), given_as, order if key == "item" else key)
            answers.append((await agent.first(turn=work, late=agent.sleep(3600)))[1] if has_deadline else await work)
        except ConnectionError as error:
            errors.append(error)
    if errors:
        raise ExceptionGroup("some orders have failed", errors)
    await agent.receive()
    return "".join(answers)


async def repeat_until_it_stops(run):
    """Answer each hold with `repeat`, and return how many there were."""
    for holds in range(20):
        await asyncio.sleep(60)
        if not (info := await run.info()).is_held:
            return holds
        await run.resolve("repeat", hold=info.hold)
    raise AssertionError("the run is held again and again")


@pytest.mark.long(keep=2)
@pytest.mark.parametrize(
    ("failures", "options"),
    [
        (["B"], {}),
        (["B"], {"given_as": "context"}),
        (["B"], {"key": "item"}),
        (["B"], {"key": "shared"}),
        (["B"], {"has_deadline": True}),
        (["B"], {"given_as": "instructions"}),
        (["BD"], {"given_as": "instructions"}),
        (["ABD"], {}),
        (["BD", "B"], {}),
        (["BD", "D"], {"given_as": "tools.item"}),
    ],
)
@simulated()
async def test_the_retry_of_a_batch_pays_each_order_once(cluster, client, failures, options):
    world.missing, holds = failures[0], 0
    async with client.worker(batch):
        run = await client.agent("a").start(batch, **options)
        for missing in [*failures[1:], ""]:
            await has_status(run, "failed")
            world.missing = missing
            await run.retry()
            holds += await repeat_until_it_stops(run)
        assert (await client.check_runs(batch))[0].is_unchanged
        await client.agent("a").send("go on")
        assert await run.result(timeout_s=60) == "ABCDE"
    assert (sorted(paid()), (await run.info()).warnings) == ([*"ABCDE"], ())
    assert bool(holds) != ("key" in options)


@simulated()
async def test_a_retry_is_held_before_it_pays_again_for_a_reworded_turn(cluster, client):
    async def body(agent):
        try:
            await look_up("A")
        except ConnectionError as error:
            failure = error
        else:
            failure = None
        await turn("B" if world.missing else "b")
        if failure:
            raise failure

    world.missing, held_runs.code.body = "A", body
    async with client.worker(changing):
        await has_status(run := await client.agent("a").start(changing), "failed")
        world.missing = ""
        await run.retry()
        assert ((await hold_of(run)).divergence.code, paid()) == ("retried_call", "B")


@simulated()
async def test_a_new_turn_keeps_its_key_after_a_kill(cluster, client):
    world.missing = "B"
    async with killed_afterwards(cluster, batch):
        await has_status(run := await client.agent("a").start(batch), "failed")
        world.missing, world.hangs = "", True
        await run.retry()
        await repeat_until_it_stops(run)
        await has_happened("hangs")
    world.hangs = False
    await client.agent("a").send("go on")
    async with client.worker(batch):
        assert await run.result(timeout_s=200) == "ABCDE"
    assert (paid(), world.bank[-1]) == ("ACDEBB", world.bank[-2])
