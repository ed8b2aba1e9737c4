"""Tests of a tool that fails while the tool beside it is at work."""

import asyncio
from contextlib import suppress

import pytest

import tallystick
from tallystick.runs.questions import Questions
from tests.integrations.durable_scenario import simulate
from tests.integrations.loop_checks import PROGRAM, execute, replayed
from tests.simulated.workflows.harness import has_status, killed_afterwards, poll


def _failing_and_slow_tool(calls):
    async def ship() -> str:
        """Ship the order."""
        await asyncio.sleep(1)
        calls.append("ship")
        raise ConnectionError("down")

    async def book() -> str:
        """Book the order."""
        calls.append("book")
        await asyncio.sleep(100)
        calls.append("booked")
        return "booked"

    return ship, book


class ParallelErrors:
    """A subclass has `turn(agent, ship, book)`, whose model calls both tools at once and answers with their results."""

    def check_cleanup(self, has_cleaned_up, warning):
        assert has_cleaned_up
        assert "a retry still counts them as done" in warning

    def test_the_first_of_two_errors_ends_the_turn(self):
        """Both tools fail. The workflow gets the earlier error, and one retry makes both calls again."""
        calls = []

        @tallystick.step(attempts=1)
        async def fail_once(name, after_s):
            await asyncio.sleep(after_s)
            calls.append(name)
            if calls.count(name) == 1:
                raise ConnectionError(f"{name} is down")
            return name

        async def ship() -> str:
            """Ship the order."""
            return await fail_once("ship", 3)

        async def book() -> str:
            """Book the order."""
            return await fail_once("book", 1)

        async def scenario(_cluster, client):
            async with client.worker(replayed):
                run = await client.agent("ann").start(replayed)
                with pytest.raises(Exception, match="book is down"):
                    await run.result(timeout_s=30)
                await run.retry()
                assert await run.result(timeout_s=30) == "book ship"

        PROGRAM["body"] = lambda agent: self.turn(agent, ship, book)
        simulate(scenario)
        assert calls == ["book", "ship"] * 2

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("is_killed_first", [True, False])
    def test_a_cancel_reaches_a_turn_whose_error_waits(self, is_killed_first):
        """The worker dies before the cancel, or else during the cleanup."""
        calls = []

        @tallystick.step
        async def undo(effect_key):
            calls.append("undo")
            await asyncio.sleep(5)
            calls.append("undone")

        async def body(agent):
            try:
                await self.turn(agent, *_failing_and_slow_tool(calls))
            finally:
                await undo()

        async def has_called(name):
            async def look():
                return name in calls

            await poll(look, within_s=20, what=f"a call of {name}")
            await asyncio.sleep(1)  # This lets the simulated nodes store its outcome or its begin.

        async def scenario(cluster, client):
            async with killed_afterwards(cluster, replayed):
                run = await client.agent("ann").start(replayed)
                await has_called("ship")
                if not is_killed_first:
                    await run.cancel()
                    await has_called("undo")
            if is_killed_first:
                await run.cancel()
            async with client.worker(replayed):
                await has_called("undone")
                await has_status(run, "cancelled")

        PROGRAM["body"] = body
        simulate(scenario)
        assert calls == ["book", "ship", *["undo"] * (not is_killed_first), "undo", "undone"]

    @pytest.mark.long
    def test_a_tool_that_outlasts_that_wait_leaves_a_warning(self):
        calls = []

        async def body(agent):
            with suppress(Exception):  # OpenAI's SDK wraps the error.
                return await self.turn(agent, *_failing_and_slow_tool(calls))

        assert (execute(body), calls) == (None, ["book", "ship"])
        assert sum(each.startswith("tool/book was still at work") for each in PROGRAM["warnings"]) == 1

    @pytest.mark.long
    def test_a_cleanup_in_a_waiting_tool_that_is_cut_off_leaves_a_warning(self):
        ship, _ = _failing_and_slow_tool(calls := [])

        @tallystick.step
        async def release(effect_key):
            await asyncio.sleep(1)
            calls.append("released")

        async def book() -> str:
            """Book the order."""
            try:
                await tallystick.current_run().agent.sleep(100)
            finally:
                await release()

        async def body(agent):
            with suppress(Exception):
                return await self.turn(agent, ship, book)

        execute(body)
        (warning,) = (each for each in PROGRAM["warnings"] if each.startswith("tool/book was cut off"))
        self.check_cleanup("released" in calls, warning)

    @pytest.mark.long
    def test_a_tool_finishes_if_the_tool_beside_it_raises_a_cancel_by_itself(self):
        calls = []

        async def ship() -> str:
            """Ship the order."""
            await asyncio.sleep(1)
            raise asyncio.CancelledError

        async def book() -> str:
            """Book the order."""
            await asyncio.sleep(10)
            calls.append("booked")
            return "booked"

        async def scenario(_cluster, client):
            async with client.worker(replayed):
                await has_status(await client.agent("ann").start(replayed), "failed")

        PROGRAM["body"] = lambda agent: self.turn(agent, ship, book)
        simulate(scenario)
        assert calls == ["booked"]


class ParallelToolSteps(ParallelErrors):
    """Further tests for the adapters that make each tool call a step."""

    @pytest.mark.parametrize("is_caught", [False, True])
    def test_a_tool_finishes_if_the_tool_beside_it_fails(self, is_caught):
        calls = []

        async def ship() -> str:
            """Ship the order."""
            await asyncio.sleep(1)
            calls.append("ship")
            if calls.count("ship") == 1:
                raise ConnectionError("down")
            return "shipped"

        async def book() -> str:
            """Book the order."""
            calls.append("book")
            await asyncio.sleep(10)
            calls.append("booked")
            return "booked"

        async def body(agent):
            try:
                return await self.turn(agent, ship, book)
            except Exception:
                if not is_caught:
                    raise
            await agent.receive()
            return "failed"

        async def scenario(_cluster, client):
            async with client.worker(replayed):
                run = await (ann := client.agent("ann")).start(replayed)
                await has_status(run, "waiting" if is_caught else "failed")
                await (ann.send("go on") if is_caught else run.retry())
                assert await run.result(timeout_s=30) == ("failed" if is_caught else "booked shipped")

        PROGRAM["body"] = body
        simulate(scenario)
        assert calls == ["book", "ship", "booked"] + ["ship"] * (not is_caught)

    @pytest.mark.long
    def test_a_deadline_ends_a_turn_whose_error_waits(self):
        calls = []

        async def body(agent):
            return (await agent.first(turn=self.turn(agent, *_failing_and_slow_tool(calls)), late=agent.sleep(10)))[0]

        assert (execute(body), calls) == ("late", ["book", "ship"])

    @pytest.mark.long
    def test_an_error_that_does_not_wait_names_the_tool_that_it_has_cut_off(self):
        _, book = _failing_and_slow_tool(calls := [])

        async def ship() -> str:
            """Ship the order."""
            await asyncio.sleep(1)
            raise tallystick.Denied("no access")

        async def body(agent):
            with suppress(Exception):
                return await self.turn(agent, ship, book)

        assert (execute(body), calls) == (None, ["book"])
        (warning,) = (each for each in PROGRAM["warnings"] if "was still at work" in each)
        assert warning.startswith("tool/book ")

    @pytest.mark.long
    @pytest.mark.parametrize("is_before_read", [True, False])
    def test_an_answer_is_kept_if_it_comes_while_its_question_is_withdrawn(self, monkeypatch, is_before_read):
        """The retry gets that answer, and doesn't ask again."""
        withdraw, read = Questions.withdraw_unanswered, Questions._state
        tries, has_shipped = [], asyncio.Event()

        async def withdraw_with_answer(questions, agent, question_id):
            async def read_with_answer(self, *args):
                monkeypatch.setattr(Questions, "_state", read)
                earlier = await read(self, *args)
                await questions.answer(question_id, answer=True, agent=agent, timeout_s=None)
                return await read(self, *args) if is_before_read else earlier

            monkeypatch.setattr(Questions, "_state", read_with_answer)
            return await withdraw(questions, agent, question_id)

        async def ship() -> str:
            """Ship the order."""
            await asyncio.sleep(0.5)
            tries.append("ship")
            if len(tries) == 1:
                raise ConnectionError("down")
            has_shipped.set()
            return "shipped"

        async def book() -> str:
            """Book the order."""
            if tries:  # In the retry, another call comes first.
                await has_shipped.wait()
            return str(await tallystick.current_run().agent.ask("May I?"))

        monkeypatch.setattr(Questions, "withdraw_unanswered", withdraw_with_answer)
        assert execute(lambda agent: self.turn(agent, ship, book), retries=1) == "True shipped"
