"""A continued run learns again what it learned the first time: failures, timeouts, counts, order and children."""

import asyncio
import itertools
from contextlib import suppress
from dataclasses import dataclass, make_dataclass

import pytest

import tallystick
from tallystick import GiveUp, ops, step
from tallystick._warnings import WarningCode
from tallystick.runs.lifecycle import Runs
from tallystick.runs.questions import question_log
from tallystick.runs.replay import Replay
from tallystick.runs.scope import outside_runs
from tallystick.testing import SimCluster
from tests.simulated.workflows.harness import codes_of
from tests.support.beside_runs import beside_run

pytestmark = pytest.mark.usefixtures("run_warnings")


class Killed(BaseException):
    """Ends an execution as a kill does: nothing is forgotten."""


class World:
    """Everything outside the run. Services fail only in the first execution."""

    def __init__(self):
        self.execution, self.effects, self.client = 1, [], None
        numbers = itertools.count(1)

        @step(attempts=1)
        async def flaky(item, delay_s=0):
            await asyncio.sleep(delay_s)
            if self.execution == 1 and item.startswith("bad"):
                raise ConnectionError(item)
            self.effects.append(item)
            return item

        @step
        async def do(what):
            self.effects.append(what)

        @step
        async def voucher():
            return f"V{next(numbers)}"

        @step(name="send", once_per="to")
        async def send(to, what=None, *, effect_key):
            self.effects.append((to, what))

        self.flaky, self.do, self.voucher, self.send = flaky, do, voucher, send

    def kill(self, execution=1):
        if self.execution == execution:
            raise Killed

    def play(self, program, *, executions=4, answer=True):
        """Executes a program until it returns, with answers in between. Returns how each execution ended."""
        ends = []

        async def scenario(cluster):
            async with cluster.connect() as self.client:
                while "ok" not in ends and self.execution <= executions:
                    try:
                        await self.client.agent("a").run(program)
                        ends.append("ok")
                    except (Exception, Killed) as error:  # noqa: BLE001 - the test compares its name
                        ends.append(type(error).__name__)
                    for question in [each async for each in self.client.questions() if answer]:
                        await self.client.answer(question.id, value=True)
                    self.execution += 1

        with SimCluster(nodes=1, seed=3) as cluster:
            cluster.run(scenario, within_s=200)
        return ends


@pytest.fixture
def world():
    return World()


def now_s():
    return asyncio.get_running_loop().time()


def test_a_fallback_is_kept_although_the_first_choice_works_again(world):
    async def ship(agent):
        try:
            await world.flaky("bad")
        except ConnectionError as error:
            await world.do(f"fallback after {error}")
        world.kill(1)
        world.kill(2)

    assert world.play(ship) == ["Killed", "Killed", "ok"]
    assert world.effects == ["fallback after bad"]


def test_a_failure_is_stored_before_the_code_sees_it(world):
    async def ship(agent):
        try:
            await world.flaky("bad")
        except ConnectionError:
            world.effects.append("seen")
            world.kill()

    assert world.play(ship) == ["Killed", "ok"]
    assert world.effects == ["seen", "seen"]


def test_an_error_of_tallystick_in_a_step_is_remembered_too(world):
    @step
    async def profile():
        return (await world.client.agent("profile").read()).state

    async def greet(agent):
        try:
            await world.do(await profile())
        except tallystick.NotFound as error:
            assert error.reason is tallystick.Reason.AGENT_NOT_FOUND  # noqa: PT017 - the program's own handler
            await world.do("stranger")
        await beside_run(world.client.agent("profile").update({"name": "Ann"}))
        world.kill()

    assert world.play(greet) == ["Killed", "ok"]
    assert world.effects == ["stranger"]


@pytest.mark.slow
def test_a_step_that_calls_steps_keeps_their_failures_through_a_kill(world):
    @step
    async def outer():
        try:
            await world.flaky("bad")
        except ConnectionError:
            await world.do("fallback")
        world.kill()

    async def ship(agent):
        await outer()

    assert world.play(ship) == ["Killed", "ok"]
    assert world.effects == ["fallback"]


def test_an_inner_failure_that_ended_the_execution_is_tried_again(world):
    @step
    async def outer():
        await world.flaky("bad")

    async def ship(agent):
        await outer()

    assert world.play(ship) == ["ConnectionError", "ok"]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("has_cleanup", [False, True])
def test_all_failures_of_one_gather_are_tried_again_together(world, has_cleanup):
    async def batch(agent):
        try:
            results = await asyncio.gather(*(world.flaky(f"bad{n}", n) for n in range(4)), return_exceptions=True)
            if isinstance(results[0], Exception):
                raise results[0]
        finally:
            if has_cleanup:
                await world.do("cleanup")

    assert world.play(batch) == ["ConnectionError", "ok"]
    assert world.effects[has_cleanup:] == ["bad0", "bad1", "bad2", "bad3"]


@pytest.mark.slow
def test_a_group_of_failures_forgets_no_other(world):
    async def batch(agent):
        try:
            await world.flaky("bad first choice")
        except ConnectionError:
            await world.do("fallback")
        async with asyncio.TaskGroup() as group:
            group.create_task(world.flaky("bad"))

    assert world.play(batch) == ["ExceptionGroup", "ok"]
    assert world.effects == ["fallback", "bad"]


def test_an_error_of_tallystick_forgets_nothing(world):
    async def ship(agent):
        try:
            await world.flaky("bad")
        except ConnectionError:
            await world.do("fallback")
            if world.execution == 1:
                await world.client.agent("nobody").read()

    assert world.play(ship) == ["NotFound", "ok"]
    assert world.effects == ["fallback"]


def test_a_question_in_an_except_block_keeps_the_failure(world):
    async def ship(agent):
        try:
            await world.flaky("bad")
        except ConnectionError:
            await world.do("hold")
            if await agent.ask("Use the post?", timeout_s=0):
                await world.do("post")

    assert world.play(ship) == ["TimeoutError", "ok"]
    assert world.effects == ["hold", "post"]


@pytest.mark.slow(keep=2)
@pytest.mark.parametrize("question_id", [None, "refund-7"])
@pytest.mark.parametrize("timeout_s", [0, 5])
def test_a_late_answer_does_not_undo_a_timeout(world, question_id, timeout_s):
    async def refund(agent):
        try:
            await agent.ask("Refund?", id=question_id, timeout_s=timeout_s)
            await world.do("pay")
        except TimeoutError:
            await world.do("reject")
        world.kill()

    assert world.play(refund) == ["Killed", "ok"]
    assert world.effects == ["reject"]


@pytest.mark.slow
@pytest.mark.parametrize(("answer", "left_s"), [(False, 10), (True, 0)])
def test_a_deadline_counts_across_a_kill_and_an_answer_wins_over_it(world, answer, left_s):
    async def refund(agent):
        began_s = now_s()
        asked = asyncio.create_task(agent.ask("Refund?", timeout_s=49 if answer and world.execution > 1 else 60))
        if world.execution == 1:
            await asyncio.sleep(50)
            asked.cancel()
            world.kill()
        with suppress(TimeoutError):
            world.effects.append(await asked)
        world.effects.append(round(now_s() - began_s))

    assert world.play(refund, answer=answer) == ["Killed", "ok"]
    assert world.effects == [*[True] * answer, left_s]


@pytest.mark.slow
def test_a_timeout_that_ended_the_execution_gets_its_whole_time_again(world):
    async def refund(agent):
        began_s = now_s()
        try:
            await agent.ask("Refund?", timeout_s=5)
        finally:
            world.effects.append(round(now_s() - began_s))

    assert world.play(refund, executions=2, answer=False) == ["TimeoutError"] * 2
    assert world.effects == [5, 5]


def test_asking_again_after_a_timeout_replaces_the_question_also_after_a_kill(world):
    async def remind(agent):
        for reminder in range(4):
            try:
                return await world.do(await agent.ask("Refund?", timeout_s=1))
            except TimeoutError:
                await world.do(f"reminder {reminder}")
            if reminder == 1 and world.execution == 1:
                assert len([each async for each in world.client.questions()]) == 1
                world.kill()
        return None

    assert world.play(remind) == ["Killed", "ok"]
    assert world.effects == [f"reminder {number}" for number in range(4)]


def test_an_answer_that_does_not_fit_is_asked_for_again(world):
    async def person():
        async for question in world.client.questions(follow=True):
            if world.effects:
                return await world.client.answer(question.id, value=False)
            world.effects.append("raw")
            await world.client.agent(question_log("a", question.id)).append(ops.set("/answer", "no"))
        return None

    async def refund(agent):
        answering = asyncio.create_task(person())
        world.effects.append(await agent.ask("Refund?"))
        await answering

    assert world.play(refund) == ["ok"]
    assert world.effects == ["raw", False]


@pytest.mark.slow
def test_giving_up_in_a_step_asks_nobody_later(world):
    @step(name="sms", once_per="number", attempts=3)
    async def sms(number):
        world.effects.append(number)
        if world.execution == 1:
            raise GiveUp(ValueError("no such number"))

    async def nightly(agent):
        async with asyncio.timeout(30):
            await sms("7")

    assert world.play(nightly, answer=False) == ["ValueError", "ok"]
    assert world.effects == ["7", "7"]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("first_end", [GiveUp(ValueError()), ConnectionError()])
def test_new_arguments_get_their_turn_if_a_step_gives_up_on_the_old_ones(world, first_end):
    @step(name="mail", once_per="to", attempts=1)
    async def mail(to, text, *, effect_key):
        world.effects.append(text)
        if text == "text 1":
            raise first_end if world.execution == 1 else GiveUp(ValueError())

    async def write(agent):
        await mail("ann", f"text {world.execution}")

    assert world.play(write)[1:] == ["ok"]
    assert world.effects == ["text 1"] * (1 if isinstance(first_end, GiveUp) else 2) + ["text 2"]


def test_a_run_that_gives_up_begins_anew(world):
    async def order(agent):
        await world.do("reserve")
        try:
            await world.flaky("bad")
        except ConnectionError as error:
            await world.do("release")
            raise GiveUp(error) from None
        await world.do("confirm")

    assert world.play(order) == ["ConnectionError", "ok"]
    assert world.effects == ["reserve", "release", "reserve", "bad", "confirm"]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    ("options", "pauses_s"),
    [
        ({"retry_on": KeyError}, []),
        ({"retry_on": (KeyError, OSError), "backoff": 0}, [0, 0]),
        ({"retry_on": lambda error: error.errno}, [7, 7]),
        ({"retry_on": lambda error: None}, []),
        ({"retry_on": lambda error: True, "backoff": lambda attempt: 10 * attempt}, [10, 20]),
    ],
)
def test_the_retry_policy_chooses_errors_and_pauses(world, options, pauses_s, caplog):
    @step(attempts=3, **options)
    async def fetch():
        world.effects.append(now_s())
        raise OSError(7, "busy")

    async def work(agent):
        await fetch()

    assert world.play(work, executions=1) == ["OSError"]
    assert [round(later - first) for first, later in itertools.pairwise(world.effects)] == pauses_s
    assert codes_of(caplog.messages, about="fetch").count(WarningCode.ATTEMPT_FAILED) == len(pauses_s)


def test_the_timeout_of_a_step_is_remembered(world, run_warnings):
    @step(timeout_s=2, attempts=2)
    async def slow():
        world.effects.append("slow")
        await asyncio.sleep(60 if world.execution == 1 else 0)

    async def work(agent):
        try:
            await slow()
        except TimeoutError as error:
            await world.do("may have happened" in str(error))
        world.kill()

    assert world.play(work) == ["Killed", "ok"]
    assert world.effects == ["slow", "slow", True]
    assert run_warnings() == []


def test_an_attempt_that_timed_out_keeps_the_failures_of_its_steps(world):
    @step(timeout_s=2, attempts=2)
    async def outer():
        try:
            await world.flaky("bad")
        except ConnectionError:
            await world.do("fallback")
        world.execution += 1
        await asyncio.sleep(60 if world.execution == 2 else 0)

    async def work(agent):
        await outer()

    assert world.play(work) == ["ok"]
    assert world.effects == ["fallback"]


def test_a_call_that_wait_for_has_cut_off_times_out_again_without_being_made(world):
    @step
    async def quote():
        world.effects.append("asked")
        await asyncio.sleep(60 if world.execution == 1 else 0)

    async def work(agent):
        try:
            await asyncio.wait_for(quote(), 1)
        except TimeoutError:
            await world.do("fallback")
        world.kill()

    assert world.play(work) == ["Killed", "ok"]
    assert world.effects == ["asked", "fallback"]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("killed_in", [None, 7])
def test_the_wait_for_a_cut_does_not_let_the_stored_calls_of_another_task_time_out(world, killed_in):
    @step
    async def page(number):
        await asyncio.sleep(0.8)
        if number == killed_in:
            world.kill()
        return number

    async def within(limit_s, call, name):
        try:
            return await asyncio.wait_for(call, limit_s)
        except TimeoutError:
            await world.do(f"no {name}")

    async def pages():
        return [await within(1, page(number), number) for number in range(9)]

    async def work(agent):
        results.append(await asyncio.gather(within(5, world.flaky("quote", 60), "quote"), pages()))
        world.kill(2)
        world.kill(1)

    results = []
    assert world.play(work) == ["Killed", "Killed", "ok"]
    assert results[-2] == results[-1]
    assert results[-1][1][:7] == list(range(7))
    assert killed_in or world.effects == ["no quote"]


def test_another_attempt_at_a_step_does_not_let_a_renamed_call_beside_it_happen_again(world):
    @step(attempts=2, backoff=lambda _: 5)
    async def outer():
        with suppress(ConnectionError):
            await world.flaky("bad")
        if not world.effects:
            raise KeyError

    async def pay(*, effect_key):
        world.effects.append("paid")

    async def pay_in_pause():
        await asyncio.sleep(1)
        await step(name=f"pay-{min(world.execution, 2)}")(pay)()

    async def work(agent):
        await asyncio.gather(outer(), pay_in_pause())
        world.kill()

    assert world.play(work, executions=2) == ["Killed", "Conflict"]
    assert world.effects == ["paid"]


def test_outcomes_keep_their_order_while_a_task_with_a_semaphore_waits_in_patched(world):
    async def offer(agent, name, delay_s):
        if name == "fast" and world.execution > 1:
            assert not await agent.patched("check")
        order.append(await world.flaky(name, delay_s))

    async def work(agent):
        semaphore = asyncio.Semaphore(2)

        async def limited(*args):
            async with semaphore:
                await offer(agent, *args)

        await asyncio.gather(limited("slow", 2), limited("fast", 1), limited("last", 3))
        world.kill()

    order = []
    assert world.play(work) == ["Killed", "ok"]
    assert order == ["fast", "slow", "last"] * 2


def test_a_key_without_once_per_is_that_of_one_call_in_one_run(world):
    @step
    async def tool(name, *, effect_key):
        world.effects.append(effect_key)
        world.kill()

    async def turn(agent):
        await tool("search")
        await tool("search")
        if world.execution == 2:
            raise GiveUp(ValueError())

    assert world.play(turn) == ["Killed", "ValueError", "ok"]
    assert world.effects[0] == world.effects[1]
    assert len(set(world.effects)) == 4


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("order", ["same", "parallel", "compacted"])
def test_each_customer_gets_the_voucher_that_was_made_for_them(world, order):
    async def serve(customer):
        if not await world.send.done(customer):
            voucher = await world.voucher()
            made.setdefault(customer, voucher)
            if customer != "ann" and world.execution == 1:
                return
            await world.send(customer, voucher)

    async def campaign(agent):
        customers = ["ann", "bob", "cy"][:: -1 if order == "parallel" and world.execution > 1 else 1]
        if order == "parallel":
            await asyncio.gather(*map(serve, customers))
        else:
            for customer in customers[: 2 if world.execution == 1 else 3]:
                await serve(customer)
        if order == "compacted" and world.execution == 1:
            assert not (await beside_run(agent.compact())).held
        world.kill()

    made = {}
    assert world.play(campaign) == ["Killed", "ok"]
    assert len({voucher for _, voucher in world.effects}) == 3
    assert dict(world.effects) == made


def test_a_list_in_another_order_is_refused_before_anybody_gets_the_wrong_voucher(world):
    async def campaign(agent):
        for customer in ["ann", "bob"][:: -1 if world.execution == 2 else 1]:
            if not await world.send.done(customer):
                voucher = await world.voucher()
                world.kill()
                await world.send(customer, voucher)

    assert world.play(campaign) == ["Killed", "Conflict", "ok"]
    assert world.effects == [("ann", "V1"), ("bob", "V2")]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("is_parallel", [False, True])
def test_an_equal_call_after_the_loop_gets_no_customers_voucher(world, is_parallel):
    async def serve(customer):
        if not await world.send.done(customer):
            await world.send(customer, await world.voucher())

    async def campaign(agent):
        if is_parallel:
            await asyncio.gather(serve("ann"), serve("bob"))
        else:
            await serve("ann")
            await serve("bob")
        world.kill(1)
        await world.do(await world.voucher())
        world.kill(2)

    assert world.play(campaign) == ["Killed", "Killed", "ok"]
    assert world.effects[2:] == ["V3"]


def test_one_customer_does_not_get_the_failure_of_another(world):
    async def campaign(agent):
        for customer in ("ann", "bob"):
            if not await world.send.done(customer):
                stock = "none"
                with suppress(ConnectionError):
                    stock = await world.flaky("bad stock")
                with suppress(TimeoutError):
                    stock += f", {await agent.ask(f'Fine for {customer}?', timeout_s=0)}"
                await world.send(customer, stock)
                world.kill()

    assert world.play(campaign) == ["Killed", "ok"]
    assert world.effects == [("ann", "none"), "bad stock", ("bob", "bad stock")]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("once", [(), ("s1",), ("s0", "s1", "s2", "s3")])
def test_the_same_call_wins_a_race_again(world, once):
    async def ask_supplier(supplier, delay_s):
        await asyncio.sleep(delay_s)
        return supplier

    # The result of a step with `once_per` has to be fetched first, while the others are in memory.
    plain, only_once = step(ask_supplier), step(name="offer", once_per="supplier")(ask_supplier)

    def offer(supplier, delay_s):
        return (only_once if supplier in once else plain)(supplier, delay_s)

    async def buy(agent):
        offers = [asyncio.create_task(offer(f"s{n}", delay_s)) for n, delay_s in enumerate([3, 1, 4, 2])]
        (first,), _ = await asyncio.wait(offers, return_when=asyncio.FIRST_COMPLETED)
        world.effects.append([first.result(), *[await each for each in asyncio.as_completed(offers)][1:]])
        world.kill()

    assert world.play(buy) == ["Killed", "ok"]
    assert world.effects == [["s1", "s3", "s0", "s2"]] * 2


@dataclass
class Finding:
    topic: str


def test_a_finished_child_does_not_run_again(world):
    async def child(agent, *, topic) -> Finding:
        await world.do(topic)
        return Finding(topic)

    async def parent(agent):
        for _ in range(2):
            assert await world.client.agent("child").run(child, topic="tides") == Finding("tides")
        world.kill()

    assert world.play(parent) == ["Killed", "ok"]
    assert world.effects == ["tides", "tides"]


@pytest.mark.slow
def test_a_continued_caller_ends_the_run_of_its_child(world, monkeypatch):
    end = Runs._end

    async def killed_before_the_end(*args, **kwargs):
        world.kill()
        await end(*args, **kwargs)

    async def child(agent):
        await world.do("work")

    async def parent(agent):
        await world.client.agent("child").run(child)
        world.effects.append("returned")
        await world.client.agent("child").run(child)  # a new run, since the first one has ended

    monkeypatch.setattr(Runs, "_end", killed_before_the_end)
    assert world.play(parent) == ["Killed", "ok"]
    assert world.effects == ["work", "returned", "work"]


def test_ending_one_child_does_not_wait_for_ever_for_another_of_that_agent(world, monkeypatch):
    end = Runs._end

    async def killed_before_the_end(*args, **kwargs):
        world.kill()
        await end(*args, **kwargs)

    async def child(agent, item):
        await world.do(item)

    async def parent(agent):
        items = "a" if world.execution == 1 else "ab"
        await asyncio.gather(*(world.client.agent("child").run(child, item) for item in items))

    monkeypatch.setattr(Runs, "_end", killed_before_the_end)
    assert world.play(parent) == ["Killed", "ok"]
    assert world.effects == ["a", "b"]


@pytest.mark.parametrize("gives_up", [False, True])
def test_the_failure_of_a_child_is_remembered(world, gives_up):
    async def child(agent):
        try:
            await world.flaky("bad")
        except ConnectionError as error:
            raise GiveUp(error) if gives_up else error from None

    async def parent(agent):
        try:
            await world.client.agent("child").run(child)
        except ConnectionError:
            await world.do("fallback")
        world.kill()

    assert world.play(parent) == ["Killed", "ok"]
    assert world.effects == ["fallback"]


def test_a_child_whose_result_would_change_in_the_store_is_refused(world):
    async def child(agent):
        return make_dataclass("Pair", ["one", "other"])(1, 2)

    async def parent(agent):
        world.effects.append(await world.client.agent("child").run(child))
        world.kill()

    assert world.play(parent, executions=1) == ["Invalid"]
    assert world.effects == []


def test_a_child_that_finishes_just_as_its_caller_ends_returns_its_result(world, monkeypatch):
    keep, is_keeping, is_taken = Replay.keep, asyncio.Event(), asyncio.Event()

    async def keep_late(replay, call, result):
        is_keeping.set()
        await is_taken.wait()
        return await keep(replay, call, result)

    async def child(agent):
        return "done"

    async def parent(agent):
        task = asyncio.create_task(world.client.agent("child").run(child))
        await is_keeping.wait()
        return task

    async def program(agent):
        with outside_runs():
            task = await world.client.agent("parent").run(parent)
            async with world.client.agent("parent").lease():
                is_taken.set()
                world.effects.append(await task)

    monkeypatch.setattr(Replay, "keep", keep_late)
    assert world.play(program) == ["ok"]
    assert world.effects == ["done"]


def test_a_child_does_not_hold_back_a_pause(world):
    async def child(agent):
        async with world.client.agent("a").pause(wait_s=20):
            world.effects.append("paused")

    async def parent(agent):
        await world.client.agent("child").run(child)

    assert world.play(parent) == ["ok"]
    assert world.effects == ["paused"]


def test_continuing_is_logged_with_the_way_to_begin_again(world, caplog):
    async def nightly(agent):
        await world.do("sales")
        await world.flaky("bad")

    assert world.play(nightly) == ["ConnectionError", "ok"]
    (line,) = [each for each in caplog.messages if "continues" in each]
    assert "with 1 kept results; resume=False begins again" in line


def edited_campaign(world, body):
    """Return a program that has another number of comment lines in each execution."""

    async def program(agent):
        names = {"world": world, "asyncio": asyncio}
        exec("async def campaign():\n" + "    # A comment.\n" * world.execution + body, names)  # noqa: S102
        await names["campaign"]()

    return program


@pytest.mark.slow(keep=2)
@pytest.mark.parametrize("customers", [["ann", "bob"], ["ann"]])
@pytest.mark.parametrize("is_stored", [True, False])
def test_a_call_after_the_loop_gets_no_customers_voucher_after_an_edit(world, customers, is_stored):
    body = f"""
    for customer in {customers}:
        if not await world.send.done(customer):
            await world.send(customer, await world.voucher())
    world.kill({int(not is_stored)})
    own = await world.voucher()
    world.kill()
    await world.do(own)
    """
    assert world.play(edited_campaign(world, body)) == ["Killed", "ok"]
    assert world.effects[-1] == f"V{len(customers) + 1}"


def test_a_call_that_is_a_task_gets_no_customers_voucher(world):
    async def campaign(agent):
        for customer in ("ann", "bob"):
            if not await world.send.done(customer):
                await world.send(customer, await asyncio.create_task(world.voucher()))
        await world.do(await asyncio.create_task(world.voucher()))
        world.kill()

    assert world.play(campaign) == ["Killed", "ok"]
    assert world.effects[2:] == ["V3"]


def test_an_edit_does_not_repeat_an_effect_that_is_made_whatever_done_says(world):
    @step
    async def bill(customer, *, effect_key):
        world.effects.append(customer)

    world.bill = bill
    body = """
    for customer in ("ann", "bob"):
        is_done = await world.send.done(customer)
        await world.bill(customer)
        await world.bill(customer)
        if not is_done:
            await world.send(customer)
    world.kill()
    """
    assert world.play(edited_campaign(world, body)) == ["Killed", "ok"]
    assert world.effects == ["ann", "ann", ("ann", None), "bob", "bob", ("bob", None)]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("is_skipped", [False, True])
def test_a_question_that_lost_a_race_leaves_no_answer_to_the_next_one_after_done(world, is_skipped):
    async def ship(agent):
        if not (is_skipped and await world.send.done("ann")):
            await agent.first(person=agent.ask("Go?"), service=world.flaky("quote", 1))
            await world.send("ann")
        if world.execution == 1:
            await world.client.answer((await anext(world.client.questions())).id, value=False)
        if not is_skipped:
            await world.send.done("ann")
        assert await agent.ask("Go?", timeout_s=0) is True
        world.kill(2)

    assert world.play(ship) == ["TimeoutError", "Killed", "ok"]


def test_a_poll_after_a_skipped_block_still_gets_the_answer_to_its_question(world):
    async def ship(agent):
        if not await world.send.done("ann"):
            with suppress(TimeoutError):
                await agent.ask("Go?", timeout_s=1)
            await world.send("ann")
        await agent.ask("Go?", timeout_s=0)
        world.kill(2)

    assert world.play(ship) == ["TimeoutError", "Killed", "ok"]


def test_forgotten_waits_after_done_do_not_share_one_answer(world):
    answers = []

    async def ship(agent):
        await world.send.done("ann")
        for _ in range(2):
            with suppress(TimeoutError):
                answers.append((world.execution, await agent.ask("Go?", timeout_s=1)))
        if not answers:
            raise LookupError
        world.kill(2)

    assert world.play(ship) == ["LookupError", "Killed", "ok"]
    assert answers == [(2, True), (3, True)]
