"""Tests of tools that outlast their turns, or the errors of the tools beside them."""

import asyncio
import threading
from contextlib import suppress

import pytest

import tallystick
from tallystick.runs.current import CURRENT
from tallystick.runs.questions import Questions
from tests.integrations.durable_scenario import simulate, world
from tests.integrations.loop_checks import PROGRAM, execute, replayed
from tests.simulated.workflows.harness import has_status, killed_afterwards, poll
from tests.wait import WITHIN_S, until


async def check_late_result(endpoints, namespace, turn, conversation):
    """Cancel `turn(agent, tool)` while its blocking tool is paying, and replay its cleanup."""
    begun, may_end, world.is_down = threading.Event(), threading.Event(), False
    runs = []

    def pay(amount: int) -> str:
        runs.append(CURRENT.get().run)
        begun.set()
        assert may_end.wait(WITHIN_S)
        return "paid"

    @tallystick.workflow(strict=True)
    async def paying(agent):
        try:
            await turn(agent, pay)
        finally:
            await agent.receive()

    async with tallystick.connect(endpoints, namespace=namespace) as client, client.worker(paying):
        run = await (ann := client.agent("ann")).start(paying)
        await until(begun.is_set)
        await run.cancel()
        await until(lambda: runs[0].execution.cancellation.is_delivered)
        assert await run.status() == "running"
        may_end.set()
        await has_status(run, "waiting")
        await ann.send("go on")
        await has_status(run, "cancelled")
        (step,) = [each async for each in ann.steps.list(results=True) if ":tool/pay:" in each.name]
        assert b"paid" in step.result_json
        assert [each.text for each in await conversation(client, "ann") if each.role == "tool"] == ["paid"]
        assert (len(runs), [*(await run.info()).warnings]) == (1, [])


async def check_result_after_deadline(endpoints, namespace, turn, *, then_waits):
    """Let `turn(agent, tool)` lose a race while its blocking tool is paying. Return the run's warning."""
    may_end, runs, winners, world.is_down = threading.Event(), [], [], False

    def pay(amount: int) -> str:
        """Pay an amount."""
        runs.append(CURRENT.get().run)
        assert may_end.wait(WITHIN_S)
        return "paid"

    @tallystick.step
    async def stop():
        await until(lambda: runs)

    async def race(agent):
        winners.append((await agent.first(turn=turn(agent, pay), stop=stop()))[0])

    @tallystick.workflow(strict=True)
    async def impatient(agent, then_waits):
        await race(agent)
        if then_waits:
            await agent.receive()

    async with tallystick.connect(endpoints, namespace=namespace) as client, client.worker(impatient):
        run = await (ann := client.agent("ann")).start(impatient, then_waits)
        await until(lambda: winners and (then_waits or runs[0].has_ended))
        if then_waits:  # This gives the run the chance to be suspended too early.
            await asyncio.wait([runs[0].execution.suspension.over], timeout=2)
        may_end.set()
        if then_waits:
            await has_status(run, "waiting")
            await ann.send("go on")
        await run.result(timeout_s=WITHIN_S)
        assert (len(runs), winners) == (1, ["stop"] * (1 + then_waits))
        (warning,) = (await run.info()).warnings
    assert "the tool 'pay' has finished after its turn was cut off" in warning
    return warning


def check_tool_finishes_beside_error(turn, *, is_caught):
    """`turn(agent, ship, book)` calls both tools at once. The first fails while the second is at work."""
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
            return await turn(agent, ship, book)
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


def check_cancel_beside_error(turn, *, is_killed_first):
    """Cancel such a turn while its error waits. The worker dies before the cancel, or else during the cleanup."""
    calls = []

    @tallystick.step
    async def undo(effect_key):
        calls.append("undo")
        await asyncio.sleep(5)
        calls.append("undone")

    async def body(agent):
        try:
            await turn(agent, *_failing_and_slow_tool(calls))
        finally:
            await undo()

    async def has_called(name):
        async def look():
            return name in calls

        await poll(look, within_s=20, what=f"a call of {name}")
        await asyncio.sleep(1)  # Its outcome or its begin is stored meanwhile.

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


def check_deadline_beside_error(turn):
    """Let such a turn lose a race while its error waits, and replay that."""
    calls = []

    async def body(agent):
        return (await agent.first(turn=turn(agent, *_failing_and_slow_tool(calls)), late=agent.sleep(10)))[0]

    assert (execute(body), calls) == ("late", ["book", "ship"])


def check_slow_tool_beside_error(turn):
    """A tool that takes longer than the error waits is cut off with a warning."""
    calls = []

    async def body(agent):
        with suppress(Exception):  # OpenAI's SDK wraps the error.
            return await turn(agent, *_failing_and_slow_tool(calls))

    assert (execute(body), calls) == (None, ["book", "ship"])
    assert sum(each.startswith("tool/book was still at work") for each in PROGRAM["warnings"]) == 1


def check_first_error_wins(turn):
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

    PROGRAM["body"] = lambda agent: turn(agent, ship, book)
    simulate(scenario)
    assert calls == ["book", "ship"] * 2


def check_cleanup_beside_error(turn):
    """A waiting tool is cut off by the error of another. Return whether it has cleaned up, and its warning."""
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
            return await turn(agent, ship, book)

    execute(body)
    (warning,) = (each for each in PROGRAM["warnings"] if each.startswith("tool/book was cut off"))
    return "released" in calls, warning


def check_answer_during_withdrawal(turn, monkeypatch):
    """A tool's question is answered just as the run withdraws it. The retry gets that answer, and doesn't ask again."""
    calls, withdraw = [], Questions.withdraw_unanswered

    async def answer_first(questions, agent, question_id):
        await questions.answer(question_id, answer=True, agent=agent, timeout_s=None)
        return await withdraw(questions, agent, question_id)

    async def ship() -> str:
        """Ship the order."""
        await asyncio.sleep(0.5)
        calls.append("ship")
        if len(calls) == 1:
            raise ConnectionError("down")
        return "shipped"

    async def book() -> str:
        """Book the order."""
        await asyncio.sleep(2 * len(calls))  # In the retry, another call comes first.
        return str(await tallystick.current_run().agent.ask("May I?"))

    monkeypatch.setattr(Questions, "withdraw_unanswered", answer_first)
    assert execute(lambda agent: turn(agent, ship, book), retries=1) == "True shipped"


async def check_result_beside_error(folder, monkeypatch, turn, *, is_caught):
    """Do the same with a blocking tool, which takes longer than the error waits."""
    monkeypatch.setattr("tallystick.integrations._loops.parallel_tools.SETTLE_S", 0)
    has_begun, may_end, calls, turns = threading.Event(), threading.Event(), [], []

    def ship() -> str:
        """Ship the order."""
        assert has_begun.wait(WITHIN_S)
        calls.append("ship")
        if calls.count("ship") == 1:
            raise ConnectionError("down")
        return "shipped"

    def book() -> str:
        """Book the order."""
        calls.append("book")
        has_begun.set()
        assert may_end.wait(WITHIN_S)
        return "booked"

    @tallystick.step
    async def apologize(effect_key):
        calls.append("apologize")

    async def try_turn(agent):
        try:
            return await turn(agent, ship, book)
        finally:
            turns.append(agent.name)
            may_end.set()

    @tallystick.workflow(strict=True)
    async def order(agent, is_caught):
        try:
            return await try_turn(agent)
        except Exception:
            if not is_caught:
                raise
        await agent.receive()
        await apologize()
        return "failed"

    async with tallystick.connect(folder / "agents") as client, client.worker(order):
        run = await (ann := client.agent("ann")).start(order, is_caught)
        await has_status(run, "waiting" if is_caught else "failed")
        await (ann.send("go on") if is_caught else run.retry())
        assert await run.result(timeout_s=WITHIN_S) == ("failed" if is_caught else "booked shipped")
        assert (calls, len(turns)) == (["book", "ship", "apologize" if is_caught else "ship"], 2)
        assert sum("only a retry of that turn gets its result" in each for each in (await run.info()).warnings) == 1
