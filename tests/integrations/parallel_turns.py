"""Tests of the order in which parallel turns end in a replay."""

import asyncio

import pytest

import tallystick
from tests.integrations.durable_scenario import world
from tests.integrations.loop_checks import execute, take_time


class ParallelTurns:
    """Further tests for `LoopChecks`."""

    async def with_deadline(self, agent, text, key, **options):
        return await agent.first(turn=self.say(text, key=key, **options), late=agent.sleep(300, key=key))

    @pytest.mark.parametrize("is_nested", [False, True])
    @pytest.mark.parametrize("slow", ["race", "step", "turn"])
    @pytest.mark.parametrize("fast", ["race", "turn"])
    def test_tasks_with_deadlines_continue_in_the_same_order(self, fast, slow, is_nested):
        ended = []

        async def pay(amount: int) -> None:
            await asyncio.sleep(40)

        async def task(agent, key, kind, text, **options):
            if kind == "race":
                await self.with_deadline(agent, text, key, **options)
            else:
                await (take_time(40) if kind == "step" else self.say(text, key=key, **options))
            ended.append(key)
            await self.with_deadline(agent, key, f"after {key}")

        async def both(agent):
            world.is_down = False
            await asyncio.gather(task(agent, "slow", slow, "fail", pay=pay), task(agent, "fast", fast, "twice"))

        execute(lambda agent: agent.first(both=both(agent)) if is_nested else both(agent))
        assert ended == ["fast", "slow"] * 2
        assert set(world.begun.values()) == {1}

    def test_turns_that_have_swapped_their_races_are_refused(self):
        keys = ["a", "b"]

        async def body(agent):
            keys.reverse()
            await asyncio.gather(*(self.with_deadline(agent, key, key) for key in keys))

        with pytest.raises(tallystick.RunFailed, match="in another race than before"):
            execute(body)
        assert set(world.begun.values()) == {1}
