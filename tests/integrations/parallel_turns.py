"""Tests of the order in which parallel turns end in a replay."""

import asyncio
import threading

import pytest

import tallystick
from tests.integrations.durable_scenario import world
from tests.integrations.loop_checks import PROGRAM, HeldError, execute, replayed, take_time
from tests.wait import WITHIN_S


class ParallelTurns:
    """Further tests for `LoopChecks`."""

    async def with_deadline(self, agent, text, key, race="", **options):
        return await agent.first(race, turn=self.say(text, key=key, **options), late=agent.sleep(300, key=key))

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("is_nested", [False, True])
    @pytest.mark.parametrize("slow", ["race", "step", "turn"])
    @pytest.mark.parametrize("fast", ["race", "turn"])
    def test_tasks_with_deadlines_continue_in_the_same_order(self, fast, slow, is_nested):
        ended = []

        async def pay(amount: int) -> None:
            await asyncio.sleep(40)

        async def task(agent, key, kind, text, **options):
            if kind == "race":
                race = key if "turn" in (fast, slow) else ""  # Beside a turn that is just starting, it needs a key.
                await self.with_deadline(agent, text, key, race, **options)
            else:
                await (take_time(40) if kind == "step" else self.say(text, key=key, **options))
            ended.append(key)
            await self.with_deadline(agent, key, f"after {key}")

        async def both(agent):
            world.is_down = False
            await asyncio.gather(task(agent, "fast", fast, "twice"), task(agent, "slow", slow, "fail", pay=pay))

        execute(lambda agent: agent.first(both=both(agent)) if is_nested else both(agent))
        assert ended == ["fast", "slow"] * 2
        assert set(world.begun.values()) == {1}

    def test_a_retry_does_not_let_other_turns_wait_for_the_one_that_had_failed(self):
        events = []

        async def pay(amount: int) -> None:
            await asyncio.sleep(1)
            if world.is_down:
                world.is_down = False
                raise tallystick.Invalid("no model can help with this")
            events.append(amount)

        async def other():
            await self.say("both", key="b")
            events.append("other")

        async def body(_agent):
            first, second = await asyncio.gather(self.say("twice", key="a", pay=pay), other(), return_exceptions=True)
            assert second is None, second
            if isinstance(first, Exception):
                raise first

        execute(body, retries=1)
        assert events == ["other", "other", 3, 4, "other"], events

    def test_a_turn_that_fails_ends_before_the_same_step(self):
        seen = []

        async def pay(amount: int) -> None:
            raise tallystick.Invalid("no model can help with this")

        async def body(_agent):
            turn = asyncio.create_task(self.pay_once(pay))
            await take_time(40)
            seen.append(turn.done() and "no model" in str(turn.exception()))

        execute(body)
        assert seen == [True, True]

    def test_turns_that_have_swapped_their_races_are_stopped(self):
        keys = ["a", "b"]

        async def body(agent):
            keys.reverse()
            await asyncio.gather(*(self.with_deadline(agent, key, key) for key in keys))

        # The journal and the check of races both stop it, and either may come first.
        with pytest.raises((tallystick.Invalid, HeldError), match=r"in another race than before|^missing_call"):
            execute(body)
        assert set(world.begun.values()) == {1}

    @pytest.mark.long
    async def test_a_step_on_a_thread_fails_after_the_same_turn_in_a_replay(self, endpoints, namespace):
        has_answer, answers = threading.Event(), []

        @tallystick.step(attempts=1)
        def check():
            has_answer.wait(WITHIN_S)
            raise ValueError

        async def turn():
            for _ in range(5):
                await take_time(0)
            answers.append(await self.say("main", key="ann"))
            has_answer.set()

        async def falling_back(agent):
            try:
                async with asyncio.TaskGroup() as group:
                    group.create_task(asyncio.to_thread(check))
                    group.create_task(turn())
            except* ValueError:
                answers.append(await self.say("sorry", key="ann"))

        PROGRAM["body"] = falling_back
        async with tallystick.connect(endpoints, namespace=namespace) as client, client.worker(replayed):
            run = await client.agent("ann").start(replayed)
            await run.result(timeout_s=WITHIN_S)
        assert answers == ["done: main", "done: sorry"] * 2
