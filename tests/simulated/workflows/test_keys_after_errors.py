"""After a call has failed without `GiveUp`, the next equal call takes its key."""

import asyncio
from contextlib import suppress

import pytest

import tallystick
from tests.simulated.workflows.harness import happened, has_status, is_held, killed_afterwards, note, simulated
from tests.wait import until

pytestmark = pytest.mark.slow

PROGRAM = {}


@tallystick.workflow
async def program(agent):
    await PROGRAM["body"](agent)


def prepare(body, *answers):
    PROGRAM.update(body=body, answers=[*answers], keys=[])


def keys():
    """Return a letter for each request, which is the same for equal keys."""
    distinct = [*dict.fromkeys(PROGRAM["keys"])]
    return "".join("abcdefgh"[distinct.index(each)] for each in PROGRAM["keys"])


async def keys_of(client, body, *answers):
    prepare(body, *answers)
    async with client.worker(program):
        await (run := await client.agent("a").start(program)).result(timeout_s=5 * 3600)
    assert (await run.info()).warnings == ()
    return keys()


async def bank(key):
    PROGRAM["keys"].append(key)
    if PROGRAM["answers"]:
        await PROGRAM["answers"].pop(0)()


async def paid():
    pass


async def lost():
    raise ConnectionError


async def declined():
    raise tallystick.GiveUp(ConnectionError())


@tallystick.step(attempts=1)
async def charge(order, *, effect_key):
    assert effect_key == tallystick.current_run().effect_key
    await bank(effect_key)


@tallystick.step
async def reads_key(order):
    await bank(tallystick.current_run().effect_key)


@tallystick.step
async def in_step(order):
    await charge(order)


@tallystick.step
async def reads_key_in_step(order):
    await reads_key(order)


@tallystick.step
async def reserve(*, effect_key):
    PROGRAM["keys"].append(effect_key)


@tallystick.step
async def reserve_in_step():
    await reserve()


@tallystick.step
async def fails_after_effect(order):
    await reserve_in_step()
    await bank(None)  # It fails by itself, without a key.


@tallystick.step
async def catches(order):
    with suppress(ConnectionError):
        await charge(order)


def one_by_one(step, orders, pause_s=3600):
    async def body(agent):
        for order in orders:
            with suppress(ConnectionError):
                await step(order)
            await agent.sleep(pause_s)

    return body


@pytest.mark.long(keep=6)
@pytest.mark.parametrize("pause_s", [0, 3600])
@pytest.mark.parametrize("step", [charge, reads_key, in_step, reads_key_in_step, catches])
@simulated()
async def test_a_key_is_passed_on_until_a_call_succeeds(cluster, client, step, pause_s):
    assert await keys_of(client, one_by_one(step, [7] * 4, pause_s), lost, lost) == "aaab"


@pytest.mark.parametrize(
    ("orders", "answers", "expected"),
    [
        ((7, 7), [paid], "ab"),
        ((7, 7), [declined], "ab"),
        ((7, 8, 7), [lost], "aba"),
        ((7, 7, 7), [lost, declined], "aab"),
    ],
)
@simulated()
async def test_only_an_equal_call_takes_the_key_of_an_unknown_outcome(cluster, client, orders, answers, expected):
    assert await keys_of(client, one_by_one(charge, orders), *answers) == expected


@simulated()
async def test_a_plain_run_passes_its_keys_on_too(cluster, client):
    async def body(_agent):
        for _ in range(3):
            with suppress(ConnectionError):
                await charge(7)

    prepare(body, lost)
    await client.agent("a").run(body)
    assert keys() == "aab"


@simulated()
async def test_the_finished_steps_inside_a_failed_one_keep_their_keys(cluster, client):
    assert await keys_of(client, one_by_one(fails_after_effect, [7, 8, 7, 7]), lost) == "abcbabdb"


@pytest.mark.parametrize("cut", ["timeout", "race"])
@pytest.mark.parametrize("step", [charge, in_step])
@simulated()
async def test_a_call_that_was_cut_off_leaves_its_key(cluster, client, step, cut):
    async def body(agent):
        for _ in range(3):
            with suppress(TimeoutError):
                await (
                    agent.first(paid=step(7), late=agent.sleep(5)) if cut == "race" else asyncio.wait_for(step(7), 5)
                )
            await agent.sleep(3600)

    assert await keys_of(client, body, asyncio.Future) == "aab"


@simulated()
async def test_calls_at_the_same_time_keep_their_own_keys(cluster, client):
    async def body(agent):
        for _ in range(2):
            await asyncio.gather(charge(7), charge(7), charge(7), return_exceptions=True)
            await agent.sleep(3600)

    found = await keys_of(client, body, lost, lost)
    assert (found[:3], sorted(found[3:])) == ("abc", [*"abd"])


@pytest.mark.parametrize("step", [charge, reads_key])
@simulated()
async def test_an_interrupted_call_keeps_the_key_that_it_has_taken(cluster, client, step):
    prepare(one_by_one(step, [7] * 3, 0), lost, asyncio.Future)
    async with killed_afterwards(cluster, program):
        run = await client.agent("a").start(program)
        await until(lambda: keys() == "aa")
    async with client.worker(program):
        await run.result(timeout_s=600)
    assert keys() == "aaab"


@simulated()
async def test_a_retry_that_succeeds_leaves_no_key_to_later_calls(cluster, client):
    async def body(agent):
        try:
            await charge(7)
        except ConnectionError:
            await charge(7)
        await agent.sleep(3600)
        await charge(7)

    prepare(body, lost, lost)
    async with client.worker(program):
        await has_status(run := await client.agent("a").start(program), "failed")
        await run.retry()
        await run.result(timeout_s=7200)
    assert keys() == "aaab"


@pytest.mark.parametrize(("verb", "expected"), [("repeat", "abcb"), ("keep", "abab")])
@simulated()
async def test_a_run_is_held_if_a_failed_step_may_have_undone_its_effect(cluster, client, verb, expected):
    @tallystick.step
    async def saga(order):
        await reserve()
        try:
            await bank(None)
        except ConnectionError:
            await note("released")
            raise

    prepare(one_by_one(saga, [7, 7], 0), lost)
    async with client.worker(program):
        info = await is_held(run := await client.agent("a").start(program))
        assert (info.divergence.code, keys()) == ("undone_work", "ab")
        await run.resolve(verb)
        await run.result(timeout_s=600)
    assert (keys(), happened) == (expected, ["released"])
