"""Further tests for the two adapters whose unit is a call: those of Pydantic AI and of the OpenAI Agents SDK."""

import asyncio
import threading
from contextlib import contextmanager, nullcontext, suppress
from itertools import count
from unittest.mock import patch

import pytest

import tallystick
from tallystick._model.digests import digest_of
from tallystick.runs.questions import Questions
from tallystick.workflows import cancellation
from tallystick.workflows.waits import Waits
from tests.integrations.durable_scenario import pay as pay_now
from tests.integrations.durable_scenario import simulate, world
from tests.integrations.subagent_limits import ONE, SubagentLimits
from tests.simulated.workflows.harness import has_status, killed_afterwards, shown_output
from tests.wait import WITHIN_S, until

PROGRAM = {}
ENDINGS = ["answer", "cancel", "cancel at once", "cut", "cut before it asks", "cut while it asks"]


@tallystick.workflow
async def replayed(agent):
    result = await PROGRAM["body"](agent)
    await agent.sleep(5)
    return result


@tallystick.step
async def pay_in_step(amount, *, effect_key):
    world.bank[effect_key] = amount


@tallystick.step
async def take_time(seconds):
    await asyncio.sleep(seconds)


class HeldError(Exception):
    """The run of `execute` is held. Its text is the code of the hold, and then its message."""


def held(code):
    """Expect that the run of `execute` is held with this code."""
    return pytest.raises(HeldError, match=f"^{code}:")


def refused(reason):
    """Expect `Invalid` with this reason."""
    return pytest.raises(tallystick.Invalid, check=lambda error: error.reason == reason)


async def check_not_held(run):
    if divergence := (await run.info()).divergence:
        raise HeldError(f"{divergence.code}: {divergence}")


async def outcome_of(run):
    while True:
        try:
            return await run.result(timeout_s=100)
        except TimeoutError:
            await check_not_held(run)
            if (await run.status()).has_ended:  # The timeout may be the run's own error.
                return await run.result()


def execute(body, answers=(), deploy=lambda: None, retries=0):
    """Return the result of `body(agent)` from a last replay. Each answer is given once the run is suspended."""

    async def scenario(_cluster, client):
        async with client.worker(replayed):
            run = await client.agent("ann").start(replayed)
            for _ in range(retries):
                await has_status(run, "failed")
                await run.retry()
            for answer in answers:
                while not (questions := [each async for each in client.questions()]):
                    assert not (await run.status()).has_ended, await run.result()
                    await check_not_held(run)
                    await asyncio.sleep(1)
                await has_status(run, "waiting")
                await check_not_held(run)
                PROGRAM["question"] = questions[0].value
                deploy()
                await client.answer(questions[0].id, answer)
            result = await outcome_of(run)
        steps = [each async for each in client.agent("ann").steps.list(results=True)]
        info = await run.info()
        PROGRAM.update(steps=steps, usage=info.usage, warnings=info.warnings, output=await shown_output(run))
        return result

    PROGRAM["body"] = body
    return simulate(scenario)


async def check_blocking_tool(endpoints, namespace, call, ending):
    """Let `call(agent, tool)` run a plain function that asks. It needs real nodes, since it runs on a thread."""
    if ending.startswith("cut"):
        with _slow_asking() if ending == "cut while it asks" else nullcontext():
            await _check_cut_tool(endpoints, namespace, call, has_asked=ending != "cut before it asks")
        return
    answers, left = [], []

    def pay(amount: int) -> None:
        """Pay an amount."""
        agent = tallystick.current_run().agent
        agent.append(tallystick.ops.increment("/asked", 1))
        try:
            answers.append(agent.ask(f"Pay {amount}?"))
        finally:
            left.append(amount)

    @tallystick.workflow
    async def asking(agent):
        await call(agent, pay)

    async with tallystick.connect(endpoints, namespace=namespace) as client, client.worker(asking):
        run = await client.agent("ann").start(asking)
        await until(lambda: anext(client.questions(), None))
        if ending != "cancel at once":
            with patch.object(cancellation.logger, "warning") as warning:
                await has_status(run, "waiting")
                await until(lambda: left, "the suspension has unwound the thread")
            warning.assert_not_called()
        if ending == "answer":
            await client.answer((await anext(client.questions())).id, value=False)
            await run.result(timeout_s=60)
        else:
            await run.cancel()
            await has_status(run, "cancelled")
        await until(lambda: left, "the thread has left the tool")
        assert answers == ([False] if ending == "answer" else [])
        assert await client.agent("ann").get_state() == {"asked": 1}


@contextmanager
def _slow_asking():
    """Delay the reply to the write of a question until the workflow has begun to wait for a message."""
    ask, take_message, is_receiving = Questions.ask, Waits._take_message, asyncio.Event()

    async def ask_slowly(*arguments):
        try:
            return await ask(*arguments)
        finally:
            await asyncio.wait_for(is_receiving.wait(), WITHIN_S)

    async def receive(*arguments):
        is_receiving.set()
        return await take_message(*arguments)

    with patch.object(Questions, "ask", ask_slowly), patch.object(Waits, "_take_message", receive):
        yield


async def _check_cut_tool(endpoints, namespace, call, *, has_asked):
    begun, is_cut, ends = threading.Event(), threading.Event(), []

    def pay(amount: int) -> None:
        """Pay an amount."""
        agent = tallystick.current_run().agent
        begun.set()
        assert has_asked or is_cut.wait(WITHIN_S)
        try:
            ends.append(agent.ask(f"Pay {amount}?"))
        except tallystick.Cancelled:
            ends.append("cancelled")
            raise

    @tallystick.step
    async def stop():
        await until(lambda: anext(client.questions(), None) if has_asked else begun.is_set())

    async def turn(agent):
        asyncio.current_task().add_done_callback(lambda _: is_cut.set())
        await call(agent, pay)

    @tallystick.workflow
    async def impatient(agent):
        await agent.first(turn=turn(agent), stop=stop())
        await agent.receive()

    async with tallystick.connect(endpoints, namespace=namespace) as client, client.worker(impatient):
        await has_status(run := await client.agent("ann").start(impatient), "waiting")
        assert [each async for each in client.questions()] == []
        await client.agent("ann").send("go on")
        await run.result(timeout_s=WITHIN_S)
        assert ends == ["cancelled"]


@pytest.mark.slow
class LoopChecks(SubagentLimits):
    """A subclass runs an agent named `bot` with the scenario's model, which calls `pay` once for the text "fail"."""

    async def say(self, text, *, pay=None, asks=True, key=None, **options):
        """Return the answer. `pay` replaces that tool, and `asks` says whether a refund needs an approval."""
        raise NotImplementedError

    async def pay_once(self, pay, **options):
        world.is_down = False
        return await self.say("fail", pay=pay, **options)

    async def call_tool(self, text, pay, **options):
        await self.say(text, pay=pay, **options)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("beside", ["step", "sleep", "turn", "quick step"])
    def test_each_replay_agrees_on_whether_a_turn_in_a_task_has_ended(self, beside):
        seen = []

        async def pay(amount: int) -> None:
            await asyncio.sleep(40)

        async def body(agent):
            turn = asyncio.create_task(self.say("twice", key="task"))
            if beside == "turn":
                await self.pay_once(pay, key="main")
            else:
                await (agent.sleep(40) if beside == "sleep" else take_time(40 if beside == "step" else 0))
            seen.append(turn.done())
            await turn

        execute(body)
        assert seen == [beside != "quick step"] * 2

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize(
        ("own", "dollars"), [({}, 4), ({"price": lambda *_: 2, "model_calls": {"attempts": 2}}, 6)]
    )
    def test_a_subagent_inherits_the_options_that_it_does_not_set(self, own, dollars):
        ends = []

        async def pay(amount: int) -> None:
            await self.say("hello", **own)
            ends.append(asyncio.get_running_loop().time())

        execute(lambda _: self.say("both", pay=pay, model_calls={"limit": ONE}, price=lambda *_: 1))
        assert PROGRAM["usage"]["dollars"] == dollars
        assert ends[1] - ends[0] > 2.5

    def test_a_subagents_call_that_cannot_be_priced_fails_the_run(self):
        async def pay(amount: int) -> None:
            await self.say("hello", price=lambda *_: None)

        with pytest.raises(Exception, match="the function in price has failed"):
            execute(lambda _: self.pay_once(pay))

    def test_the_names_of_calls_are_a_format_and_no_prompt_is_stored(self):
        assert execute(lambda _: self.say("buy"), answers=[True]) == "done: buy"
        places = {
            "model/bot": [1, 2, 3],
            "tool/pay": [[1, 0], [1, 1]],
            "approval/refund": [[2, 0]],
            "tool/refund": [[2, 0]],
        }
        assert {each.name.split(":", 4)[4] for each in PROGRAM["steps"] if "/" in each.name} == {
            f"{label}:{digest_of([label, '', {'loop': ['bot', '', 1], 'place': place}])}:1"
            for label in places
            for place in places[label]
        }
        assert not any(world.prompt in repr(each) + str(each.result) for each in PROGRAM["steps"])

    def test_a_tool_that_asks_suspends_the_run_and_keeps_its_key(self):
        keys = []

        async def pay(amount: int) -> str:
            keys.append(tallystick.current_run().effect_key)
            return str(await tallystick.current_run().agent.ask(f"Pay {amount}?"))

        assert execute(lambda _: self.pay_once(pay), answers=[True]) == "done: fail"
        assert keys == [keys[0]] * 2
        assert set(world.begun.values()) == {1}

    def test_the_time_limit_of_a_tool_counts_its_work_but_not_its_question(self):
        events = []

        async def pay(amount: int) -> None:
            events.append(await tallystick.current_run().agent.ask(f"Pay {amount}?"))
            await asyncio.sleep(10)
            events.append("too late")

        with pytest.raises(Exception, match=r"took longer than 0\.5 s"):
            execute(lambda _: self.pay_once(pay, tool_calls={"timeout_s": 0.5}), answers=[True])
        assert events == [True]

    def test_parallel_tools_that_ask_the_same_get_their_own_answers(self):
        unwound = []

        async def pay(amount: int) -> str:
            return await pay_now(amount) if await tallystick.current_run().agent.ask("Pay?") else "declined"

        async def body(_):
            try:
                return await self.say("buy", pay=pay, asks=False)
            except BaseException as error:
                unwound.append(type(error))
                raise

        assert execute(body, answers=[False, True]) == "done: buy"
        assert list(world.bank.values()) == [9, -5]
        assert set(unwound) == {tallystick.Suspended}

    def test_a_refusal_holds_after_a_deploy_has_dropped_the_approval(self):
        options = {"asks": True}
        execute(lambda _: self.say("buy", **options), answers=[False], deploy=lambda: options.update(asks=False))
        assert list(world.bank.values()) == [9, 9]

    def change_waiting_tool(self, old, new, answer):
        """Run a tool that asks each text in a list and awaits each function. It hides a refusal from its agent."""
        actions = [*old]

        async def pay(amount: int) -> None:
            with suppress(tallystick.Invalid):
                for each in actions:
                    await (each(amount) if callable(each) else tallystick.current_run().agent.ask(each))

        def deploy():
            actions[:] = new

        execute(lambda _: self.pay_once(pay), [answer] * len({*filter(lambda x: not callable(x), old + new)}), deploy)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize(
        ("old", "new", "stops", "payments"),
        [
            (["Pay?"], [pay_now], lambda: pytest.raises(Exception, match="could ignore a no"), 0),
            (["Pay?"], [pay_in_step], lambda: held("new_call"), 0),
            (["Pay?"], [], lambda: held("missing_call"), 0),
            (["Pay?"], ["Pay now?", pay_now], lambda: held("changed_arguments"), 0),
            ([pay_now, "Go on?"], [pay_in_step, "Go on?"], lambda: held("new_call"), 1),
            ([pay_in_step, "Go on?"], [pay_now, "Go on?"], lambda: pytest.raises(Exception, match="effect_key"), 1),
            ([pay_now, pay_in_step, "Pay?"], [pay_now, pay_in_step, "Pay?", pay_in_step], nullcontext, 3),
        ],
    )
    def test_a_changed_tool_ignores_no_answer_and_gets_no_new_key(self, old, new, stops, payments):
        with stops():
            self.change_waiting_tool(old, new, answer=False)
        assert len(world.bank) == payments

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("removed", ["question", "step", "nothing"])
    def test_a_no_inside_a_step_holds_after_a_deploy_and_a_retry(self, removed):
        gone = set()

        @tallystick.step
        async def confirm():
            return "question" in gone or await tallystick.current_run().agent.ask("Pay?")

        async def pay(amount: int) -> None:
            if "step" in gone or await confirm():
                await pay_now(amount)

        async def scenario(_cluster, client):
            async with client.worker(replayed):
                run = await client.agent("ann").start(replayed)
                question = await until(lambda: anext(client.questions(), None))
            gone.add(removed)
            await client.answer(question.id, value=False)
            async with client.worker(replayed):
                for _ in range(2 if removed == "step" else 0):
                    with pytest.raises(Exception, match="could ignore a no"):
                        await run.result()
                    await run.retry()
                with held("missing_call") if removed == "question" else nullcontext():
                    await (has_status(run, "failed") if removed == "step" else outcome_of(run))

        PROGRAM["body"] = lambda _: self.pay_once(pay)
        simulate(scenario)
        assert not world.bank

    @pytest.mark.long
    @pytest.mark.parametrize("caught", [(), (TimeoutError,)])
    def test_a_late_no_is_not_due_once_its_step_has_ended(self, caught):
        @tallystick.step(attempts=1)
        async def offer_veto():
            with suppress(*caught):
                await tallystick.current_run().agent.ask("Pay?", timeout_s=1)

        async def pay(amount: int) -> None:
            with suppress(TimeoutError):
                await offer_veto()
            await tallystick.current_run().agent.sleep(60)
            await pay_now(amount)

        execute(lambda _: self.pay_once(pay), [False])
        assert list(world.bank.values()) == [2]

    def test_nobody_is_asked_about_a_call_that_happened_before_a_deploy_added_its_approval(self):
        versions = iter([False, True])
        assert execute(lambda _: self.say("buy", asks=next(versions))) == "done: buy"
        assert set(world.begun.values()) == {1}

    def test_a_replay_that_lacks_a_called_tool_is_held(self):
        async def other() -> None: ...

        versions = iter([None])
        with held("(missing_call|new_error)"):  # OpenAI's SDK raises an error for an unknown tool.
            execute(lambda _: self.say("buy", pay=next(versions, other), asks=False))
        assert list(world.bank.values()) == [9, 9, -5]

    def test_the_adapter_cannot_replace_the_step_of_an_open_run(self):
        versions = iter([lambda: take_time(0)])
        with held("new_call"):
            execute(lambda _: next(versions, lambda: self.say("buy", asks=False))())
        assert not world.begun

    def test_a_cancel_during_an_approval_warns_only_of_the_payments_before_it(self):
        async def scenario(_cluster, client):
            async with client.worker(replayed):
                run = await client.agent("ann").start(replayed)
                await has_status(run, "waiting")
                await run.cancel()
                await has_status(run, "cancelled")
            return (await run.info()).warnings

        PROGRAM["body"] = lambda _: self.say("buy")
        (warning,) = simulate(scenario)
        assert "stopped after it had asked for pay." in warning

    @pytest.mark.long
    async def test_cleanup_waits_for_a_blocking_tool(self, endpoints, namespace):
        begun, released, events = threading.Event(), threading.Event(), []

        def pay(amount: int) -> None:
            begun.set()
            released.wait(2)  # Only a cleanup that overtakes the tool ends this early.
            events.append(amount)

        @tallystick.step
        async def release():
            events.append("released")
            released.set()

        async def body(_):
            try:
                await self.pay_once(pay)
            finally:
                await release()

        PROGRAM["body"] = body
        async with tallystick.connect(endpoints, namespace=namespace) as client, client.worker(replayed):
            run = await client.agent("ann").start(replayed)
            await until(begun.is_set)
            await run.cancel()
            await has_status(run, "cancelled")
        assert events == [2, "released"]

    def test_a_subagent_is_durable_and_silent(self):
        async def pay(amount: int) -> str:
            return f"{amount}: {await self.say('buy')}"

        assert execute(lambda _: self.pay_once(pay), answers=[True]) == "done: fail"
        assert list(world.bank.values()) == [9, 9, -5]
        assert set(world.begun.values()) == {1}
        assert "".join(PROGRAM["output"]) == "done: fail"

    def test_loops_that_overlap_need_keys(self):
        def both(*keys):
            return lambda _: asyncio.gather(self.say("a", key=keys[0]), self.say("b", key=keys[1]))

        assert execute(both(1, 2)) == ["done: a", "done: b"]
        assert set(world.begun.values()) == {1}
        with pytest.raises(tallystick.Invalid, match="different key"):
            execute(both(None, None))

    def test_loops_in_several_tasks_need_keys_although_they_do_not_overlap(self):
        async def later():
            await asyncio.sleep(100)
            return await self.say("b")

        with pytest.raises(tallystick.Invalid, match="in several tasks"):
            execute(lambda _: asyncio.gather(self.say("a"), later()))

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("changed", [["b", "buy"], ["b"]])
    def test_a_loop_that_has_moved_is_held_before_it_pays(self, changed):
        versions = iter([["buy", "b"]])

        async def body(_):
            return [await self.say(text, asks=False) for text in next(versions, changed)]

        with held("missing_call"):
            execute(body)
        assert list(world.bank.values()) == [9, 9, -5]

    @pytest.mark.long
    @pytest.mark.parametrize("changed", ["instructions", "prompt"])
    def test_equal_turns_continue_across_a_deploy_and_its_rollback(self, changed):
        versions = ["a", "b", "a"]

        async def body(agent):
            world.prompt, text = (versions[0], "hi") if changed == "instructions" else ("Sell.", versions[0])
            key = "chat" if changed == "prompt" else None
            replies = [await self.say(text, key=key)]
            for _ in range(2):
                await agent.ask("Again?")
                replies.append(await self.say(text, key=key))
            return replies

        expected = ["done: hi"] * 3 if changed == "instructions" else ["done: a", "done: b", "done: a"]
        assert execute(body, [True, True], lambda: versions.pop(0)) == expected

    def test_loops_keep_their_results_if_one_with_a_key_is_reworded(self):
        versions = iter([[("a", 2), ("a", None)], [("b", 2), ("a", None)]])

        async def body(_):
            return [await self.say(text, key=key) for text, key in next(versions)]

        assert execute(body) == ["done: a", "done: a"]

    @pytest.mark.long
    def test_a_tool_that_appends_before_a_wait_does_so_once(self):
        async def pay(amount: int) -> str:
            await tallystick.current_run().agent.append(tallystick.ops.increment("/paid", amount))
            await tallystick.current_run().agent.sleep(60)
            return "paid"

        async def body(agent):
            await self.say("buy", pay=pay, asks=False)
            return await agent.get_state()

        assert execute(body) == {"paid": 18}

    def test_a_tool_that_saves_before_a_wait_does_so_once(self):
        async def pay(amount: int) -> None:
            agent = tallystick.current_run().agent
            await agent.save({"paid": (await agent.get_state()).get("paid", 0) + amount})
            with pytest.raises(tallystick.Invalid, match="outside a step"):
                await agent.update({"paid": 0}, expected_seq=1)
            await agent.sleep(60)

        async def body(agent):
            await self.pay_once(pay)
            return await agent.get_state()

        assert execute(body) == {"paid": 2}

    def test_a_step_is_a_tool_without_its_key(self):
        @tallystick.step
        async def pay(amount: int, *, effect_key: str) -> str:
            world.bank[effect_key] = amount
            return "paid"

        execute(lambda _: self.pay_once(pay))
        assert list(world.bank.values()) == [2]

    @pytest.mark.long
    @pytest.mark.parametrize("price", [{"input_tokens": 1e6, "output_tokens": 2e6}, lambda _, a, b: a + 2 * b])
    def test_tools_get_their_attempts_and_money_is_reported(self, price):
        attempts = count(1)

        async def pay(amount: int) -> int:
            if next(attempts) < 3:
                raise ConnectionError
            return amount

        execute(lambda _: self.pay_once(pay, tool_calls={"attempts": 4}, price=price))
        assert next(attempts) == 4
        assert PROGRAM["usage"] == {"input_tokens": 20, "output_tokens": 6, "dollars": 32}

    def test_a_cancel_gives_no_warning_for_an_interrupted_call_of_the_model(self):
        async def scenario(cluster, client):
            run = await client.agent("ann").start(replayed)
            async with killed_afterwards(cluster, replayed):
                await until(lambda: world.begun)
                await cluster.sleep(2)
            await run.cancel()
            async with client.worker(replayed):
                await has_status(run, "cancelled")
            assert (world.finished, (await run.info()).warnings) == ({}, ())

        PROGRAM["body"] = lambda _: self.say("hello")
        simulate(scenario)

    def test_outside_a_run_the_agent_just_runs(self):
        assert simulate(lambda *_: self.say("hello")) == "done: hello"
