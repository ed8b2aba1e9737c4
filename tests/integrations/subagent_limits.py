"""Tests of a limit on tools that have subagents, for all three adapters."""

import asyncio
from itertools import pairwise

import pytest

import tallystick
from tests.integrations.deploys import is_held
from tests.integrations.durable_scenario import simulate
from tests.simulated.workflows.harness import has_status

ONE = tallystick.Limit("tools", concurrency=1)
_PROGRAM = {}


@tallystick.workflow
async def delegating(agent):
    await _PROGRAM["body"]()
    await agent.sleep(5)


@tallystick.step(limit=ONE)
async def needs_same_limit(): ...


@tallystick.step
async def send_note(text, *, effect_key): ...


@tallystick.workflow
async def limited_child(_agent):
    await needs_same_limit()


@pytest.mark.slow
class SubagentLimits:
    is_langgraph_1_2 = False

    async def call_tool(self, text, pay, **options):
        """Run an agent that calls `pay` as the script for this text says. Without options, it is a subagent."""
        raise NotImplementedError

    def _run(self, work, limit, *, texts=("both", "both"), runs=2, watch=None, warnings=()):
        def delegate(text, *rest):
            async def pay(amount: int) -> None:
                """Pay an amount."""
                await (self.call_tool(rest[0], delegate(*rest)) if rest else work())

            return pay

        async def scenario(cluster, client):
            async with client.worker(delegating, limited_child):
                started = [await client.agent(str(n)).start(delegating) for n in range(runs)]
                if watch:
                    await watch(cluster, client, *started)
                for run in started:
                    await run.result(timeout_s=600)
                    assert [each.partition(",")[0] for each in (await run.info()).warnings] == [*warnings]

        _PROGRAM["body"] = lambda: self.call_tool(texts[0], delegate(*texts), tool_calls={"limit": limit})
        simulate(scenario)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("other_wait_s", [101, 1000], ids=["for its permit", "for a long time"])
    def test_a_tool_is_held_at_once_while_another_waits(self, other_wait_s):
        async def pay(amount: int) -> None:
            """Pay an amount."""
            if amount == 4:
                await asyncio.sleep(3 * (texts[-1] == "new"))
                await send_note(texts[-1])
            await tallystick.current_run().agent.sleep(100 if amount == 4 else other_wait_s)

        async def scenario(cluster, client):
            async with client.worker(delegating):
                await has_status(run := await client.agent("ann").start(delegating), "waiting")
                await cluster.sleep(20)
                texts.append("new")
                await cluster.sleep(80)
                await asyncio.wait_for(is_held(run), 30)

        texts = ["old"]
        _PROGRAM["body"] = lambda: self.call_tool("both", pay, tool_calls={"limit": ONE})
        simulate(scenario)

    @pytest.mark.long
    @pytest.mark.parametrize(
        ("numbers", "depth", "gap_s"),
        [
            ({"concurrency": 1}, 2, 2),
            ({"concurrency": 1}, 3, 2),
            ({"rate": 1, "per_s": 5}, 2, 4.5),
            ({"concurrency": 2, "rate": 1, "per_s": 5}, 3, 4.5),
        ],
    )
    def test_the_tools_of_subagents_queue_for_their_parents_limit(self, numbers, depth, gap_s):
        starts = []

        async def work():
            starts.append(asyncio.get_running_loop().time())
            await asyncio.sleep(2)

        self._run(work, tallystick.Limit("tools", **numbers), texts=["both"] * depth)
        assert len(starts) == 2 * 2**depth
        assert min(later - earlier for earlier, later in pairwise(starts)) >= gap_s - 0.001

    @pytest.mark.long
    @pytest.mark.parametrize("texts", [("both", "twice"), ("twice", "both")])
    def test_no_permit_is_held_while_subagents_wait_for_a_person(self, texts):
        held = []

        async def work():
            await (run := tallystick.current_run()).agent.ask("Pay?")
            held.append(sum([each.is_held async for each in run.client.permits()]))

        async def watch(cluster, client, run):
            for _ in range(4):
                await cluster.sleep(20)
                await has_status(run, "waiting")
                assert [each async for each in client.permits()] == []
                await client.answer((await anext(client.questions())).id, value=True)

        repeats = self.is_langgraph_1_2 and texts[1] == "both"
        warnings = ["LangGraph 1.2 has continued a subgraph"] * repeats
        self._run(work, ONE, texts=texts, runs=1, watch=watch, warnings=warnings)
        assert held == [1] * (6 if repeats else 4)

    @pytest.mark.long
    def test_parallel_subagents_all_get_to_their_parallel_questions(self):
        async def work():
            await tallystick.current_run().agent.ask("Pay?")

        async def watch(cluster, client, run):
            await cluster.sleep(30)
            assert [each async for each in client.permits()] == []
            questions = [each async for each in client.questions()]
            assert len(questions) == 4
            await asyncio.gather(*(client.answer(each.id, value=True) for each in questions))

        self._run(work, ONE, runs=1, watch=watch)

    @pytest.mark.long
    def test_the_child_of_a_subagents_tool_gets_the_permit(self):
        results = []

        async def work():
            child = await tallystick.current_run().client.agent("child").start(limited_child)
            results.append(await child.result())

        self._run(work, ONE, texts=("both", "twice"), runs=1)
        assert len(results) == 4

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("texts", [("both",), ("twice", "both")], ids=["tool", "subagent's tool"])
    @pytest.mark.parametrize("numbers", [{"concurrency": 1}, {"concurrency": 2, "rate": 1, "per_s": 5}])
    def test_the_steps_in_a_tool_take_turns_with_its_permit(self, texts, numbers):
        starts, limit = [], tallystick.Limit("tools", **numbers)

        @tallystick.step(name="embed", limit=limit)
        async def embed(number):
            starts.append(asyncio.get_running_loop().time())
            await asyncio.sleep(2)

        self._run(lambda: asyncio.gather(embed(1), embed(2)), limit, texts=texts)
        assert len(starts) == 2 * 2 * 2 ** len(texts)
        assert min(later - earlier for earlier, later in pairwise(starts)) >= (4.5 if limit.rate else 2) - 0.001

    def test_a_deadlock_in_a_subagents_tool_fails_the_run(self):
        async def work():
            async with tallystick.current_run().agent.limit(ONE):
                await send_note("inside")

        with pytest.raises(Exception, match="would wait forever"):
            self._run(work, ONE, texts=("twice", "twice"), runs=1)
