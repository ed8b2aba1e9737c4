"""Tests of plain tools that use their agent from a thread."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import anyio.to_thread

import tallystick
from tests.integrations.loop_checks import PROGRAM
from tests.simulated.workflows.harness import has_status


@tallystick.workflow
async def lead(agent):
    return await PROGRAM["body"](agent)


async def check_waiting_tools(endpoints, namespace, turn):
    """`turn(agent, ship, book)` calls both tools at once. Both must get to their questions, with a single thread."""

    def ship() -> str:
        """Ship the order."""
        return "ship" * tallystick.current_run().agent.ask("Ship?")

    def book() -> str:
        """Book the order."""
        return "book" * tallystick.current_run().agent.ask("Book?")

    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    anyio.to_thread.current_default_thread_limiter().total_tokens = 1
    PROGRAM["body"] = lambda agent: turn(agent, ship, book)
    async with tallystick.connect(endpoints, namespace=namespace) as client, client.worker(lead):
        await has_status(run := await client.agent("ann").start(lead), "waiting")
        questions = [each async for each in client.questions()]
        assert sorted(each.value for each in questions) == ["Book?", "Ship?"]
        for each in questions:
            await client.answer(each.id, value=True)
        assert await run.result(timeout_s=60) == "book ship"


async def check_plain_steps(endpoints, namespace, turn):
    """A plain step gets a blocking agent, whether it is the tool or the tool calls it."""

    @tallystick.step
    def ship() -> str:
        """Ship the order."""
        tallystick.current_run().agent.update({"shipped": True})
        return "ship"

    @tallystick.step
    def note_booking():
        tallystick.current_run().agent.update({"booked": True})

    def book() -> str:
        """Book the order."""
        note_booking()
        return "book"

    PROGRAM["body"] = lambda agent: turn(agent, ship, book)
    async with tallystick.connect(endpoints, namespace=namespace) as client, client.worker(lead):
        assert await client.agent("ann").run(lead) == "book ship"
        assert await client.agent("ann").get_state() == {"shipped": True, "booked": True}
