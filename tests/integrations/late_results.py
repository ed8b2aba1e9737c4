"""Tests of blocking tools that outlast their turns."""

import asyncio
import threading
from contextlib import suppress

import tallystick
from tallystick.runs.current import CURRENT
from tests.integrations.durable_scenario import world
from tests.simulated.workflows.harness import has_status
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

    @tallystick.workflow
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


async def is_warned_of_thread(run):
    return any("hasn't finished" in each for each in (await run.info()).warnings)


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

    @tallystick.workflow
    async def impatient(agent, then_waits):
        await race(agent)
        if then_waits:
            await agent.receive()

    async with tallystick.connect(endpoints, namespace=namespace) as client, client.worker(impatient):
        run = await (ann := client.agent("ann")).start(impatient, then_waits)
        await until(lambda: winners and (then_waits or runs[0].has_ended))
        if then_waits:  # This gives the run the chance to be suspended too early.
            await asyncio.wait([runs[0].execution.suspension.over], timeout=2)
        await until(lambda: is_warned_of_thread(run))  # That warning would stay if the worker were killed now.
        may_end.set()
        if then_waits:
            await has_status(run, "waiting")
            await ann.send("go on")
        await run.result(timeout_s=WITHIN_S)
        assert (len(runs), winners) == (1, ["stop"] * (1 + then_waits))
        (warning,) = (await run.info()).warnings
    assert "the tool 'pay' has finished after its turn was cut off" in warning
    return warning


async def check_effect_after_deadline(folder, turn, *, has_effect):
    """Let `turn(agent, tool)` lose a race. The next effect has to wait for a blocking tool that has taken its key."""
    may_end, has_begun, has_released = threading.Event(), threading.Event(), asyncio.Event()
    events, world.is_down = [], False

    def pay(amount: int) -> str:
        """Pay an amount."""
        assert not has_effect or tallystick.current_run().effect_key
        has_begun.set()
        assert may_end.wait(WITHIN_S)
        events.append("paid")
        return "paid"

    @tallystick.step
    async def stop():
        await until(has_begun.is_set)

    @tallystick.step
    async def release(effect_key):
        events.append("released")
        has_released.set()

    async def race(agent):
        await agent.first(turn=turn(agent, pay), stop=stop())
        events.append("cut")

    @tallystick.workflow
    async def releasing(agent):
        await race(agent)
        await release()

    async with tallystick.connect(folder / "agents") as client, client.worker(releasing):
        run = await client.agent("ann").start(releasing)
        await until(lambda: events)
        with suppress(TimeoutError):  # This gives the effect the chance to overtake the tool.
            await asyncio.wait_for(has_released.wait(), 1 if has_effect else WITHIN_S)
        may_end.set()
        await run.result(timeout_s=WITHIN_S)
    assert events == (["cut", "paid", "released"] if has_effect else ["cut", "released", "paid"])


async def check_result_beside_error(folder, monkeypatch, turn, *, is_caught):
    """`turn(agent, ship, book)` calls two blocking tools. The second takes longer than the first one's error waits."""
    monkeypatch.setattr("tallystick.integrations._adapter.parallel_tools.SETTLE_S", 0)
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

    @tallystick.workflow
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
