"""A test for the adapters whose tool calls are steps."""

import threading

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
