"""One scenario for the adapters of all frameworks, on a simulated cluster. Each adapter subclasses `DurableScenario`.

The adapter's test builds an agent of its framework from `model`, `pay` and `refund`. A refund needs an approval, in the
framework's own way. The user's message chooses one of the `SCRIPTS`.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
import math
import weakref
from collections import Counter
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import pytest

import tallystick
from tallystick.testing import SimCluster
from tests.simulated.workflows.harness import has_status, shown_output
from tests.wait import until

INPUT_TOKENS, OUTPUT_TOKENS = 10, 3
"""The usage that the framework's model reports for each reply."""

SCRIPTS = {
    "buy": [[("pay", 9), ("pay", 9)], [("refund", 5)]],
    "wait": [[("pay", 1), ("pay", 0)]],
    "twice": [[("pay", 3)], [("pay", 4)]],
    "again": [[("pay", 3)], [("refund", 5)], [("pay", 3)]],
    "both": [[("pay", 3), ("pay", 4)]],
    "fail": [[("pay", 2)]],
}
"""The tool calls of the model's replies, before it answers with text. A payment of 0 never ends."""

_STORED_WITHIN_S = 0.5
_WITHIN_S = 600
_PARTS = 8


class Message(NamedTuple):
    """A message whose role is "user", "assistant" or "tool". An assistant's message has a number of tool calls."""

    role: str
    text: str = ""
    calls: int = 0


class ToolCall(NamedTuple):
    id: str
    name: str
    arguments: dict[str, int]


class StatusError(Exception):
    """The model raises it if the user's message is an HTTP status."""

    status_code = property(lambda self: self.args[0])


@dataclass
class World:
    """What has happened outside the store. `finished` has the time at which each call of the model or a tool ended."""

    prompt: str = "Be brief."
    is_down: bool = True
    error: Exception | None = None
    has_block: bool = False
    question_id: str = ""
    in_tool: object = None
    """An async function that `pay` calls last."""
    deadline: asyncio.Timeout | None = None
    bank: dict[str, int] = field(default_factory=dict)
    begun: Counter[object] = field(default_factory=Counter)
    finished: dict[object, float] = field(default_factory=dict)


world = World()


async def model(messages):
    """Yield the tokens or the `ToolCall`s of the reply. Like a real service, it refuses a call without a result."""
    if sum(each.calls for each in messages) != sum(each.role == "tool" for each in messages):
        raise tallystick.GiveUp(ValueError(f"the tool calls and their results don't match: {messages}"))
    start = max(at for at, each in enumerate(messages) if each.role == "user")
    text, results = messages[start].text, sum(each.role == "tool" for each in messages[start:])
    script = SCRIPTS.get(text, [])
    number = [0, *itertools.accumulate(map(len, script))].index(results)
    world.begun[text, number] += 1
    await asyncio.sleep(1)
    if text.isdigit():
        raise StatusError(int(text))
    if number < len(script):
        for at, (name, amount) in enumerate(script[number]):
            yield ToolCall(f"{text}-{number}-{at}", name, {"amount": amount})
    elif text == "fail" and world.is_down:
        raise tallystick.GiveUp(world.error or ConnectionError("the model is down"))
    else:
        for token in ("done: ", text):
            yield token
            await asyncio.sleep(1)
    world.finished.setdefault((text, number), _now_s())


async def pay(amount: int) -> str:
    """Pay an amount."""
    if world.question_id and not await tallystick.current_run().agent.ask("Pay?", id=world.question_id):
        return "declined"
    key = tallystick.current_run().effect_key
    assert key
    world.begun[key] += 1
    world.bank[key] = amount
    await asyncio.sleep(len(world.bank) if amount else 10_000)  # Parallel calls end at different times.
    world.finished.setdefault(key, _now_s())
    if world.in_tool:
        await world.in_tool()
    return f"booked {amount}"


async def refund(amount: int) -> str:
    """Refund an amount."""
    return await pay(-amount)


class DurableScenario:
    """The tests. A subclass has `turn = staticmethod(workflow)`, which takes the user's text and returns the answer."""

    async def conversation(self, client, name):
        """Return the stored conversation of the agent with this name, as a list of `Message`."""
        raise NotImplementedError

    def answer(self, *, approves):
        """Return the answer to the question about a refund."""
        return approves

    @pytest.mark.long(keep=1)
    @pytest.mark.slow
    @pytest.mark.parametrize("approves", [True, False])
    def test_an_approval_suspends_the_run_and_nothing_is_repeated(self, approves):
        async def scenario(cluster, client):
            async with client.worker(self.turn):
                run = await client.agent("ann").start(self.turn, "buy")
                await self._decide(client, run, approves=approves)
                await self._check_purchase(client, run, approves=approves)
            assert set(world.begun.values()) == {1}
            usage = (await run.info()).usage
            assert (usage["input_tokens"], usage["output_tokens"]) == (3 * INPUT_TOKENS, 3 * OUTPUT_TOKENS)

        simulate(scenario)

    @pytest.mark.slow
    def test_a_turn_does_not_keep_its_simulated_cluster_alive(self):
        loops = []

        async def scenario(cluster, client):
            loops.append(weakref.ref(cluster.loop))
            await client.agent("ann").run(self.turn, "twice")

        for _ in range(2):  # pysyncobj keeps the clock of the last cluster.
            simulate(scenario)
        gc.collect()
        assert loops[0]() is None

    @pytest.mark.slow
    @pytest.mark.parametrize(("text", "is_repeated"), [("again", True), ("buy", False), ("twice", False)])
    def test_a_run_warns_if_a_later_reply_repeats_a_call_that_has_used_a_key(self, text, is_repeated):
        async def scenario(_cluster, client):
            async with client.worker(self.turn):
                run = await client.agent("ann").start(self.turn, text)
                if await _waits_or_ends(run) == "waiting":
                    await client.answer((await anext(client.questions())).id, self.answer(approves=True))
                await run.result()
            return (await run.info()).warnings

        assert ["tool 'pay' again with the same" in each for each in simulate(scenario)] == [True] * is_repeated

    @pytest.mark.slow
    def test_a_cancel_warns_if_it_takes_back_what_a_finished_tool_has_planned(self):
        async def plan():
            await tallystick.current_run().agent.start("remind", at=3600)

        async def scenario(cluster, client):
            world.in_tool = plan
            async with client.worker(self.turn):
                await has_status(run := await client.agent("ann").start(self.turn, "buy"), "waiting")
                await run.cancel()
                await has_status(run, "cancelled")
            assert ["cancelled a run of remind" in each for each in (await run.info()).warnings] == [True]

        simulate(scenario)

    @pytest.mark.slow
    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("first", range(1, _PARTS + 1))
    def test_a_kill_before_any_write_repeats_no_finished_call(self, first):
        async def scenario(cluster, client, writes):
            run = await client.agent("ann").start(self.turn, "buy")
            person = asyncio.create_task(self._decide(client, run, approves=True))
            result = asyncio.create_task(run.result())
            async with _mortal_worker(cluster, self.turn, writes) as death:
                await asyncio.wait([death, result], return_when=asyncio.FIRST_COMPLETED)
            killed_s = death.result() if death.done() else math.inf
            async with client.worker(self.turn):
                await asyncio.gather(person, result)
                await self._check_purchase(client, run, approves=True)
            for call, times in world.begun.items():
                assert times <= (1 if world.finished[call] < killed_s - _STORED_WITHIN_S else 2), (call, writes)
            return death.done()

        survived = next(writes for writes in itertools.count(first, _PARTS) if not simulate(scenario, writes))
        assert survived > first

    @pytest.mark.long(keep=1)
    @pytest.mark.slow
    @pytest.mark.parametrize("text", ["wait", "buy"], ids=["in a tool", "at the approval"])
    def test_the_turn_after_a_cancel_knows_the_finished_tool_calls(self, text):
        async def scenario(cluster, client):
            async with client.worker(self.turn):
                run = await client.agent("ann").start(self.turn, text)
                await cluster.sleep(10)
                await has_status(run, "waiting" if text == "buy" else "running")
                await run.cancel()
                await has_status(run, "cancelled")
                assert [each async for each in client.questions()] == []
                for later in ("hello", "bye"):
                    assert await self._say(client, later) == f"done: {later}"
            messages = await self.conversation(client, "ann")
            assert [each.text for each in messages if each.role == "user"] == [text, "hello", "bye"]
            booked = [each.text for each in messages if each.text.startswith("booked")]
            assert booked == (["booked 9"] * 2 if text == "buy" else ["booked 1"])
            assert not (await run.info()).warnings
            assert len(world.bank) == 2
            assert set(world.begun.values()) == {1}

        simulate(scenario)

    @pytest.mark.slow
    def test_an_operator_ends_a_tool_that_hangs(self):
        async def scenario(cluster, client):
            async with client.worker(self.turn):
                run = await client.agent("ann").start(self.turn, "wait")
                await cluster.sleep(10)
                await run.end_step()
                await asyncio.gather(run.result(timeout_s=60), return_exceptions=True)  # Frameworks may wrap it.
                assert "StepEnded" in [each.error.partition(":")[0] for each in await run.calls()]
                assert await self._say(client, "hello") == "done: hello"
            assert set(world.begun.values()) == {1}

        simulate(scenario)

    @pytest.mark.slow
    def test_a_message_that_is_interrupted_before_its_reply_stays_in_the_conversation(self):
        async def scenario(_cluster, client):
            async with client.worker(self.turn):
                for text in ("first", "second"):
                    run = await client.agent("ann").start(self.turn, text, if_busy="interrupt")
                    await until(lambda text=text: world.begun[text, 0])
                last = await client.agent("ann").start(self.turn, "third", if_busy="interrupt")
                assert await last.result(timeout_s=60) == "done: third"
            assert not (await run.info()).warnings
            return [each.text for each in await self.conversation(client, "ann")]

        assert simulate(scenario) == ["first", "second", "third", "done: third"]

    @pytest.mark.long
    def test_a_kill_during_an_early_cancel_leaves_the_message_in_the_conversation_once(self):
        async def scenario(cluster, client, writes):
            async with _mortal_worker(cluster, self.turn, math.inf):
                run = await client.agent("ann").start(self.turn, "first")
                await until(lambda: world.begun["first", 0])
            await run.cancel()
            ended = asyncio.gather(run.result(), return_exceptions=True)
            async with _mortal_worker(cluster, self.turn, writes) as death:
                await asyncio.wait([death, ended], return_when=asyncio.FIRST_COMPLETED)
            async with client.worker(self.turn):
                await has_status(run, "cancelled")
                assert await self._say(client, "hello") == "done: hello"
            texts = [each.text for each in await self.conversation(client, "ann")]
            assert texts == ["first", "hello", "done: hello"], writes
            return death.done()

        assert next(writes for writes in itertools.count(1) if not simulate(scenario, writes)) > 1

    @pytest.mark.slow
    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize(("text", "is_race"), [("wait", True), ("buy", True), ("wait", False)])
    def test_a_turn_that_is_cut_short_is_saved_once(self, text, is_race):
        turn = self.turn.function

        @tallystick.workflow(strict=True)
        async def impatient(agent, text, is_race):
            if is_race:
                await agent.first(turn=turn(agent, text), late=agent.sleep(20))
            else:
                with suppress(TimeoutError):
                    await asyncio.wait_for(turn(agent, text), 20)
            await agent.sleep(60)

        async def scenario(cluster, client):
            async with client.worker(self.turn, impatient):
                run = await client.agent("ann").start(impatient, text, is_race)
                await run.result()
                assert await self._say(client, "hello") == "done: hello"
            texts = [each.text for each in await self.conversation(client, "ann")]
            booked = [each for each in texts if each.startswith("booked")]
            assert (texts.count(text), booked) == (1, ["booked 9"] * 2 if text == "buy" else ["booked 1"])
            assert not (await run.info()).warnings
            assert len(world.bank) == 2

        simulate(scenario)

    @pytest.mark.slow
    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize(
        ("is_race", "own_id", "writes"), [(True, "", None), (True, "ok", 4), (False, "", None), (False, "ok", 8)]
    )
    def test_the_questions_of_a_turn_that_is_cut_short_are_withdrawn(self, is_race, own_id, writes):
        turn = self.turn.function

        @tallystick.workflow(strict=True)
        async def moving_on(agent, is_race):
            if is_race:
                await agent.first(turn=turn(agent, "buy"), late=agent.sleep(20))
            else:
                with suppress(TimeoutError):
                    await asyncio.wait_for(turn(agent, "buy"), 20)
            await agent.ask("Next?")

        async def scenario(cluster, client):
            world.question_id = own_id
            async with client.worker(moving_on):
                run = await client.agent("ann").start(moving_on, is_race)
                await cluster.sleep(15)
                assert await anext(client.questions())
            async with _mortal_worker(cluster, moving_on, writes) as death:
                await asyncio.wait([death], timeout=30)
            async with client.worker(moving_on):
                await cluster.sleep(40)
                (question,) = [each async for each in client.questions()]
                assert question.value == "Next?"
                assert Message("user", "buy") in await self.conversation(client, "ann")
                await client.answer(question.id, value=True)
                await run.result()

        simulate(scenario)

    @pytest.mark.long(keep=1)
    @pytest.mark.slow
    @pytest.mark.parametrize(("asks_in_tool", "expected"), [(False, "act on an answer"), (True, "cleanup inside")])
    def test_a_deadline_warns_of_what_an_approved_turn_leaves_undone(self, asks_in_tool, expected):
        turn = self.turn.function

        @tallystick.workflow(strict=True)
        async def overdue(agent):
            await agent.first(turn=turn(agent, "buy"), late=agent.sleep(30))
            await agent.sleep(10)

        async def scenario(cluster, client):
            async with client.worker(overdue):
                await has_status(run := await client.agent("ann").start(overdue), "waiting")
            instructions = world.prompt
            await self._decide(client, run, approves=True)
            world.prompt = instructions  # Other instructions have a warning of their own.
            if asks_in_tool:
                world.question_id = "sure"
            else:
                await cluster.sleep(30)
            async with client.worker(overdue):
                await run.result()
            (warning,) = (await run.info()).warnings
            assert expected in warning
            assert list(world.bank.values()) == [9, 9]

        simulate(scenario)

    @pytest.mark.long(keep=1)
    @pytest.mark.slow
    @pytest.mark.parametrize("has_waited", [False, True])
    def test_a_cancelled_turn_is_saved_once_it_has_the_permit_of_an_added_block(self, has_waited):
        turn = self.turn.function

        @tallystick.workflow(strict=True)
        async def wrapped(agent):
            async with agent.limit(tallystick.Limit("one-turn", concurrency=1)) if world.has_block else nullcontext():
                await (turn(agent, "buy") if agent.name == "ann" else agent.receive())

        async def scenario(cluster, client):
            async with client.worker(wrapped):
                await has_status(run := await client.agent("ann").start(wrapped), "waiting")
                world.has_block = True
                await has_status(await client.agent("holder").start(wrapped), "waiting")
                if has_waited:
                    await self._decide(client, run, approves=True)
                    await cluster.sleep(10)
                await run.cancel()
                await client.agent("holder").send("go on")
                with pytest.raises(tallystick.RunCancelled):
                    await run.result(timeout_s=60)
            assert [each.text for each in await self.conversation(client, "ann")].count("booked 9") == 2
            assert list(world.bank.values()) == [9, 9]

        simulate(scenario)

    @pytest.mark.slow
    def test_the_approval_of_a_cancelled_turn_is_withdrawn_before_its_cleanup(self):
        turn = self.turn.function

        @tallystick.workflow(strict=True)
        async def tidy(agent):
            try:
                await turn(agent, "buy")
            finally:
                await agent.ask("Tidy up?")

        async def scenario(cluster, client):
            async with client.worker(tidy):
                await has_status(run := await client.agent("ann").start(tidy), "waiting")
                await run.cancel()
                await cluster.sleep(10)
                (question,) = [each async for each in client.questions()]
                assert question.value == "Tidy up?"
                await client.answer(question.id, value=True)
                await has_status(run, "cancelled")

        simulate(scenario)

    @pytest.mark.long
    def test_a_retry_asks_again_for_an_approval_that_has_timed_out(self):
        turn = self.turn.function

        @tallystick.workflow(strict=True)
        async def unanswered(agent):
            try:
                return await asyncio.wait_for(turn(agent, "buy"), 20 if world.is_down else None)
            finally:
                await agent.now()

        async def scenario(cluster, client):
            async with client.worker(unanswered):
                run = await client.agent("ann").start(unanswered)
                with pytest.raises(TimeoutError):
                    await run.result()
                world.is_down = False
                await run.retry()
                await self._decide(client, run, approves=True)
                assert await run.result() == "done: buy"
            assert list(world.bank.values()) == [9, 9, -5]

        simulate(scenario)

    @pytest.mark.long
    def test_a_chat_of_races_needs_no_keys_and_survives_a_kill(self):
        turn = self.turn.function

        @tallystick.workflow(strict=True)
        async def stoppable(agent):
            ends = [await agent.first(turn=turn(agent, text), stop=agent.receive()) for text in ("hi", "buy", "twice")]
            return [*(name for name, _ in ends), await turn(agent, "bye")]

        async def stop(client, run):
            await _waits_or_ends(run)
            await client.agent("ann").send("stop")
            return await run.result()

        async def scenario(cluster, client, writes):
            ended = asyncio.create_task(stop(client, run := await client.agent("ann").start(stoppable)))
            async with _mortal_worker(cluster, stoppable, writes) as death:
                await asyncio.wait([death, ended], return_when=asyncio.FIRST_COMPLETED)
            async with client.worker(stoppable):
                assert await ended == ["turn", "stop", "turn", "done: bye"], writes
            expected = ["hi", "buy", "booked 9", "booked 9", "twice", "booked 3", "booked 4", "bye"]
            assert [each.text for each in await self.conversation(client, "ann") if each.text in expected] == expected
            assert (list(world.bank.values()), (await run.info()).warnings) == ([9, 9, 3, 4], ()), writes
            return death.done()

        assert next(writes for writes in itertools.count(1, 2 * _PARTS) if not simulate(scenario, writes)) > 1

    @pytest.mark.slow
    @pytest.mark.long
    @pytest.mark.parametrize("delays_s", [(0, 100), (1000, 0)], ids=["is slower", "gets further"])
    def test_later_turns_keep_their_results_if_a_replayed_loser(self, delays_s):
        turn = self.turn.function

        async def loser(agent):
            if delay_s := delays_s[bool(world.bank)]:
                await asyncio.sleep(delay_s)
            await turn(agent, "hi")

        @tallystick.workflow(strict=True)
        async def uneven(agent):
            await agent.first(turn=loser(agent), late=agent.sleep(0.5))
            answer = await turn(agent, "twice")
            await agent.sleep(30)
            return [answer, await turn(agent, "hi")]

        async def scenario(cluster, client):
            async with client.worker(uneven):
                assert await (await client.agent("ann").start(uneven)).result() == ["done: twice", "done: hi"]
            assert list(world.bank.values()) == [3, 4]

        simulate(scenario)

    @pytest.mark.long
    def test_a_stop_while_a_turn_is_saved_leaves_the_next_turn_intact(self):
        turn = self.turn.function

        async def stop(text, delay_ms):
            await reply_ends(text)
            await asyncio.sleep(delay_ms / 1000)

        @tallystick.workflow(strict=True)
        async def just_stopped(agent, delay_ms):
            ends = [await agent.first(turn=turn(agent, text), stop=stop(text, delay_ms)) for text in ("hi", "fail")]
            await turn(agent, "hello")
            await agent.sleep(10)
            await turn(agent, "bye")
            return "stop" in dict(ends)

        async def scenario(cluster, client, delay_ms):
            world.is_down = False
            async with client.worker(just_stopped):
                was_stopped = await (await client.agent("ann").start(just_stopped, delay_ms)).result()
            texts, expected = await self.conversation(client, "ann"), ["fail", "booked 2", "hello", "bye"]
            assert [each.text for each in texts if each.text in expected] == expected, delay_ms
            return was_stopped

        assert next(delay_ms for delay_ms in itertools.count(0, 4) if not simulate(scenario, delay_ms))

    @pytest.mark.long
    def test_turns_in_two_contestants_of_one_race_need_keys(self):
        async def later(agent, delay_s):
            await asyncio.sleep(delay_s)
            await self.turn.function(agent, "hi")
            await asyncio.sleep(100)

        @tallystick.workflow(strict=True)
        async def rivals(agent):
            await agent.first(one=later(agent, 0), other=later(agent, 10))

        async def scenario(cluster, client):
            async with client.worker(rivals):
                with pytest.raises(tallystick.Invalid, match="in several tasks"):
                    await (await client.agent("ann").start(rivals)).result()

        simulate(scenario)

    @pytest.mark.slow
    @pytest.mark.long
    @pytest.mark.parametrize("later", [[], ["hello"]])
    def test_a_retry_adds_the_rest_of_a_turn_that_has_timed_out(self, later):
        turn = self.turn.function

        @tallystick.workflow(strict=True)
        async def hurried(agent):
            async with asyncio.timeout(4.5 if world.is_down else None):  # The second payment is in progress.
                await turn(agent, "twice")
            await agent.sleep(60)

        async def scenario(cluster, client):
            async with client.worker(self.turn, hurried):
                await has_status(run := await client.agent("ann").start(hurried), "failed")
                assert Message("tool", "booked 3") in await self.conversation(client, "ann")
                world.is_down = False
                for text in later:
                    await self._say(client, text)
                await run.retry()
                (error,) = await asyncio.gather(run.result(), return_exceptions=True)
                assert error is None or (later and isinstance(error, tallystick.Conflict))
                assert await self._say(client, "bye") == "done: bye"
            texts = Counter(each.text for each in await self.conversation(client, "ann"))
            assert (texts["twice"], texts["booked 3"], texts["done: twice"]) == (1, 1, int(error is None))
            assert list(world.bank.values()) == [3, 4]

        simulate(scenario)

    @pytest.mark.long
    def test_a_caught_timeout_leaves_its_turn_in_the_conversation_once_after_a_kill_and_a_retry(self):
        turn = self.turn.function

        @tallystick.workflow(strict=True)
        async def two_turns(agent):
            with suppress(TimeoutError):
                async with asyncio.timeout(4.5):
                    await turn(agent, "twice")
            await turn(agent, "fail")

        async def scenario(cluster, client, writes):
            run = await client.agent("ann").start(two_turns)
            ended = asyncio.gather(run.result(), return_exceptions=True)
            async with _mortal_worker(cluster, two_turns, writes) as death:
                await asyncio.wait([death, ended], return_when=asyncio.FIRST_COMPLETED)
            async with client.worker(two_turns):
                await ended
                world.is_down = False
                await run.retry()
                await run.result()
            texts = [each.text for each in await self.conversation(client, "ann")]
            expected = ["twice", "booked 3", "fail", "booked 2", "done: fail"]
            assert [each for each in texts if each in expected] == expected, writes
            assert (texts[-1], list(world.bank.values())) == ("done: fail", [3, 4, 2]), writes
            return death.done()

        assert next(writes for writes in itertools.count(1, _PARTS) if not simulate(scenario, writes)) > 1

    @pytest.mark.long
    def test_a_timeout_while_a_turn_is_saved_leaves_it_in_the_conversation_once(self):
        turn = self.turn.function

        @tallystick.workflow(strict=True)
        async def just_late(agent):
            with suppress(TimeoutError):
                async with asyncio.timeout(20) as world.deadline:
                    await turn(agent, "fail")
            await turn(agent, "hello")
            await agent.sleep(10)
            await turn(agent, "bye")

        async def scenario(cluster, client, delay_ms):
            world.is_down = False
            async with client.worker(just_late):
                run = await client.agent("ann").start(just_late)
                await reply_ends("fail")
                (deadline := world.deadline).reschedule(_now_s() + delay_ms / 1000)
                await run.result()
            texts, expected = await self.conversation(client, "ann"), ["fail", "booked 2", "hello", "bye"]
            assert [each.text for each in texts if each.text in expected] == expected, delay_ms
            return deadline.expired()

        assert next(delay_ms for delay_ms in itertools.count(0, 4) if not simulate(scenario, delay_ms))

    @pytest.mark.slow
    @pytest.mark.long
    @pytest.mark.parametrize(("text", "own_id"), [("twice", "confirm"), ("both", "confirm"), ("twice", "c" * 150)])
    def test_tool_calls_that_ask_with_one_id_each_get_their_own_answer(self, text, own_id):
        async def scenario(cluster, client):
            world.question_id = own_id
            async with client.worker(self.turn):
                await has_status(run := await client.agent("ann").start(self.turn, text), "waiting")
                await client.answer(own_id, value=True, agent="ann")
                await cluster.sleep(30)
                assert len(world.bank) == 1
                (second,) = [each async for each in client.questions()]
                assert second.id.startswith(own_id[:100])
                await client.answer(second.id, value=False)
                await run.result()
            assert len(world.bank) == 1
            assert not (await run.info()).warnings

        simulate(scenario)

    @pytest.mark.long
    def test_a_kill_during_a_cancel_leaves_the_turn_in_the_conversation_once(self):
        async def scenario(cluster, client, writes):
            async with client.worker(self.turn):
                run = await client.agent("ann").start(self.turn, "buy")
                await has_status(run, "waiting")
            await run.cancel()
            ended = asyncio.gather(run.result(), return_exceptions=True)
            async with _mortal_worker(cluster, self.turn, writes) as death:
                await asyncio.wait([death, ended], return_when=asyncio.FIRST_COMPLETED)
            async with client.worker(self.turn):
                await has_status(run, "cancelled")
                assert await self._say(client, "hello") == "done: hello"
            texts = Counter(each.text for each in await self.conversation(client, "ann"))
            assert (texts["buy"], texts["booked 9"]) == (1, 2), writes
            return death.done()

        assert next(writes for writes in itertools.count(1) if not simulate(scenario, writes)) > 1

    @pytest.mark.long
    def test_a_cancel_while_a_turn_is_saved_leaves_it_in_the_conversation_once(self):
        async def scenario(cluster, client, delay_ms):
            world.is_down = False
            async with client.worker(self.turn):
                run = await client.agent("ann").start(self.turn, "fail")
                await reply_ends("fail")
                await cluster.sleep(delay_ms / 1000)
                await asyncio.gather(run.cancel(), run.result(), return_exceptions=True)
            texts = Counter(each.text for each in await self.conversation(client, "ann"))
            assert (texts["fail"], texts["booked 2"]) == (1, 1), delay_ms
            return await run.status()

        statuses = (simulate(scenario, delay_ms) for delay_ms in itertools.count(0, 4))
        assert next(statuses) == "cancelled"
        assert next(each for each in statuses if each != "cancelled") == "done"

    @pytest.mark.long(keep=1)
    @pytest.mark.slow
    @pytest.mark.parametrize("is_older", [False, True])
    def test_a_retried_turn_pays_once_and_gets_no_other_answer(self, is_older):
        async def scenario(cluster, client):
            async with client.worker(self.turn):
                run = await client.agent("ann").start(self.turn, "fail")
                await has_status(run, "failed")
                is_saved = Message("tool", "booked 2") in await self.conversation(client, "ann")
                warnings = (await run.info()).warnings
                assert ["stopped after it had asked for pay" in each for each in warnings] == [True] * (not is_saved)
                world.is_down = False
                if is_older:
                    assert await self._say(client, "hello") == "done: hello"
                await run.retry()
                (result,) = await asyncio.gather(run.result(), return_exceptions=True)
                assert result == "done: fail" or (is_older and isinstance(result, tallystick.Conflict))
                assert await self._say(client, "bye") == "done: bye"
            assert [world.begun[key] for key in world.bank] == [1]
            assert not (await run.info()).warnings
            said = [each.text for each in await self.conversation(client, "ann") if each.role == "user"]
            assert sorted(said) == ["bye", "fail", "hello"][: 2 + is_older]

        simulate(scenario)

    @pytest.mark.slow
    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize(("status", "attempts"), [("400", 1), ("429", 5)])
    def test_a_rejected_request_is_not_sent_again(self, status, attempts):
        async def scenario(_cluster, client):
            async with client.worker(self.turn):
                with pytest.raises(StatusError):
                    await self._say(client, status)

        simulate(scenario)
        assert world.begun[status, 0] == attempts

    async def _say(self, client, text):
        return await (await client.agent("ann").start(self.turn, text)).result()

    async def _decide(self, client, run, *, approves):
        assert await _waits_or_ends(run) == "waiting", await run.result()
        (question,) = [each async for each in client.questions()]
        assert "refund" in str(question.value)
        assert list(world.bank.values()) == [9, 9]
        world.prompt = "Be kind."  # A deploy changes it while the run waits.
        await client.answer(question.id, self.answer(approves=approves))

    async def _check_purchase(self, client, run, *, approves):
        assert await run.result() == "done: buy"
        assert await shown_output(run) == ["done: ", "buy"]
        assert await self._say(client, "hello") == "done: hello"
        assert list(world.bank.values()) == [9, 9, -5][: 2 + approves]
        messages = await self.conversation(client, "ann")
        texts = [each.text for each in messages if each.role != "tool" and each.text]
        assert texts == ["buy", "done: buy", "hello", "done: hello"]
        assert sum(each.calls for each in messages) == sum(each.role == "tool" for each in messages) == 3
        assert [each async for each in client.questions()] == []


def simulate(scenario, *args, within_s=300):
    """Return the result of `scenario(cluster, client, *args)` in a new world."""

    async def with_client(cluster):
        async with cluster.connect() as client:
            return await scenario(cluster, client, *args)

    vars(world).update(vars(World()))
    with SimCluster(nodes=1, seed=2) as cluster:
        return cluster.run(with_client, within_s=within_s)


@asynccontextmanager
async def _mortal_worker(cluster, workflow, writes):
    """Run a worker that dies when it is about to send more than so many writes. Yield a future for that time."""
    client, death, sent = cluster.connect(), asyncio.get_running_loop().create_future(), itertools.count()
    write = client._calls.write

    def kill():
        client._calls.closed = worker._is_stopping = True
        worker._serving.cancel()

    def counted(*args, **options):
        if next(sent) == writes:
            kill()
            death.set_result(_now_s())
        return write(*args, **options)

    client._calls.write = counted
    worker = await client.worker(workflow, ttl_s=10).__aenter__()
    try:
        yield death
    finally:
        del client._calls.write
        if not death.done():
            kill()
        await asyncio.wait([worker._serving])
        await asyncio.sleep(0.1)  # What the framework writes while it unwinds must fail too.
        client._calls.closed = False
        await client.close()


async def reply_ends(text):
    """Return just after the model's last reply to a message. `until` would be too late for the races that follow."""
    until_s = _now_s() + _WITHIN_S
    while (text, len(SCRIPTS.get(text, ()))) not in world.finished:
        assert _now_s() < until_s, f"the model hasn't answered {text!r}"
        await asyncio.sleep(0.002)


async def _waits_or_ends(run):
    until_s = _now_s() + _WITHIN_S
    while (status := await run.status()) != "waiting" and not status.has_ended:
        assert _now_s() < until_s, f"the run is still {status}"
        await asyncio.sleep(2)
    return status


def _now_s():
    return asyncio.get_running_loop().time()
