"""Equal steps and questions of parallel tasks, which a replay could swap if chance decides their order."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field

import pytest

import tallystick
from tallystick._warnings import WarningCode
from tests.simulated.workflows.harness import codes_of, happened, has_status, note, simulated, warning_codes

pytestmark = pytest.mark.slow

SWAP = WarningCode.CALL_ORDER
PROGRAM = {}


@tallystick.workflow
async def workflow(agent):
    await PROGRAM["body"](agent)


@dataclass
class Account:
    name: str = field(compare=False)  # Equal calls on objects that differ would be refused in any order.

    @tallystick.step
    async def charge(self, *, effect_key):
        happened.append(self.name)

    @tallystick.step
    async def balance(self):
        happened.append(self.name)


async def swap_warnings(client, body, status):
    PROGRAM["body"] = body
    async with client.worker(workflow):
        await has_status(run := await client.agent("a").start(workflow, id="run"), status)
    return [each is SWAP for each in await warning_codes(run)]


async def after(delay_s, call):
    if delay_s:
        await asyncio.sleep(delay_s)
    await call()


def in_own_task(call):
    return lambda: asyncio.create_task(call())


async def beside_task(ann, bob):
    task = asyncio.create_task(after(2, bob))
    await ann()
    await task


async def started_later(ann, bob):
    task = asyncio.create_task(after(0, lambda: asyncio.gather(ann(), asyncio.sleep(5))))
    await asyncio.sleep(1)
    await asyncio.gather(task, bob())


BY_CHANCE = {
    "timers": lambda ann, bob: asyncio.gather(after(1, ann), after(2, bob)),
    "one timer": lambda ann, bob: asyncio.gather(after(0, ann), after(2, bob)),
    "inner tasks": lambda ann, bob: asyncio.gather(after(1, in_own_task(ann)), after(2, in_own_task(bob))),
    "function and task": beside_task,
    "started later": started_later,
}


@pytest.mark.parametrize("shape", BY_CHANCE)
@simulated()
async def test_a_run_refuses_an_equal_effect_whose_turn_is_left_to_chance(cluster, client, shape):
    def body(_agent):
        return BY_CHANCE[shape](Account("ann").charge, Account("bob").charge)

    of_unfinished_task = [False] * (shape == "started later")
    assert (await swap_warnings(client, body, "failed"), happened) == ([True, *of_unfinished_task], ["ann"])


@pytest.mark.parametrize("delay_s", [0, 1])
@simulated()
async def test_the_same_holds_inside_a_step(cluster, client, delay_s):
    async def bill(name):
        await note(name.upper())
        await after(delay_s, Account(name).charge)

    @tallystick.step(attempts=1)
    async def bill_all():
        await asyncio.gather(bill("ann"), bill("bob"))

    warnings = await swap_warnings(client, lambda _agent: bill_all(), "failed" if delay_s else "done")
    assert (warnings, len({"ann", "bob"}.intersection(happened))) == (([True], 1) if delay_s else ([], 2))


async def undo(account):
    def connect():
        raise ConnectionError

    try:
        connect()
    except ConnectionError:
        await account.charge()


@pytest.mark.parametrize("call", [lambda account: account.balance(), undo], ids=["no effect", "cleanup"])
@simulated()
async def test_other_steps_and_cleanups_get_a_warning(cluster, client, call):
    def body(_agent):
        return BY_CHANCE["timers"](lambda: call(Account("ann")), lambda: call(Account("bob")))

    assert (await swap_warnings(client, body, "done"), happened) == ([True], ["ann", "bob"])


async def one_after_the_other(agent, ann, bob):
    await asyncio.gather(after(1, ann))
    await asyncio.gather(after(1, bob))


async def after_calls(agent, ann, bob):
    async def later():
        await agent.sleep(1)
        await bob()

    await asyncio.sleep(1)  # It delays both tasks alike.
    await asyncio.gather(ann(), later())


async def in_one_task(agent, ann, bob):
    async def both():
        await after(1, ann)
        await after(1, bob)

    await asyncio.gather(both(), asyncio.sleep(5))


@pytest.mark.parametrize("shape", [one_after_the_other, after_calls, in_one_task])
@simulated()
async def test_equal_effects_in_a_fixed_order_are_made(cluster, client, shape):
    def body(agent):
        return shape(agent, Account("ann").charge, Account("bob").charge)

    assert (await swap_warnings(client, body, "done"), happened) == ([], ["ann", "bob"])


@pytest.mark.parametrize("has_ids", [True, False])
@simulated()
async def test_equal_questions_need_ids(cluster, client, has_ids):
    def body(agent):
        return BY_CHANCE["timers"](*(lambda n=n: agent.ask("Pay?", id=n if has_ids else None) for n in ("ann", "bob")))

    warnings = await swap_warnings(client, body, "waiting" if has_ids else "failed")
    assert warnings == [True] * (not has_ids)


@pytest.mark.parametrize("wait", [lambda agent: agent.sleep(10), lambda agent: agent.ask("Pay?", timeout_s=10)])
@simulated()
async def test_a_replay_does_not_give_the_refused_task_the_outcome_of_its_rival(cluster, client, wait):
    orders = [(2, 1), (1, 2)]

    async def body(agent):
        async def pay(name):
            with suppress(TimeoutError):
                await wait(agent)
            await note(name)

        ann_s, bob_s = orders.pop()
        tasks = after(ann_s, lambda: pay("ann")), after(bob_s, lambda: pay("bob"))
        raise ExceptionGroup("refused", [*filter(None, await asyncio.gather(*tasks, return_exceptions=True))])

    assert (await swap_warnings(client, body, "failed"), orders, happened) == ([True], [], [])


@pytest.mark.parametrize("is_open", [True, False])
@simulated()
async def test_the_replay_of_a_race_warns_unless_its_winner_is_stored(cluster, client, is_open):
    async def body(agent):
        async def contest(name, delay_s):
            await after(delay_s, Account(name).charge)
            await agent.sleep(delay_s * (20 if is_open else 1), key=name)

        await agent.first(ann=contest("ann", 1), bob=contest("bob", 1.5))
        await agent.sleep(10)

    assert (await swap_warnings(client, body, "done"), happened) == ([True] * is_open, ["ann", "bob"])


async def continue_plain_run(client, body):
    """Execute a plain run that fails at its end, and then once more."""
    errors = [ConnectionError()]

    async def plain(agent):
        await body(agent)
        if errors:
            raise errors.pop()

    with pytest.raises(ConnectionError):
        await client.agent("a").run(plain)
    await client.agent("a").run(plain)
    assert happened == ["ann", "bob"]


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("shape", BY_CHANCE)
@simulated()
async def test_a_plain_run_warns_when_it_is_continued(cluster, client, caplog, shape):
    await continue_plain_run(client, lambda _agent: BY_CHANCE[shape](Account("ann").charge, Account("bob").charge))
    assert SWAP in codes_of(caplog.messages)


@pytest.mark.parametrize("shape", [one_after_the_other, in_one_task, lambda _, ann, bob: asyncio.gather(ann(), bob())])
@simulated()
async def test_a_plain_run_with_a_fixed_order_does_not(cluster, client, caplog, shape):
    await continue_plain_run(client, lambda agent: shape(agent, Account("ann").charge, Account("bob").charge))
    assert SWAP not in codes_of(caplog.messages)


@simulated()
async def test_counted_calls_that_never_overlapped_do_not_overlap_in_a_replay(cluster, client):
    @tallystick.step
    async def fetch(delay_s):
        await asyncio.sleep(delay_s)

    @tallystick.step(identified_by=())
    async def reply(name):
        happened.append(name)

    async def answer(name, delay_s):
        await fetch(delay_s)
        await reply(name)

    await continue_plain_run(client, lambda _agent: asyncio.gather(answer("bob", 2), answer("ann", 1)))
