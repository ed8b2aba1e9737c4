"""The turn after one that has ended at a node which the graph no longer has."""

import pytest

from tallystick.integrations._adapter.loop import NO_RESULT, NOT_MADE
from tests.integrations.durable_scenario import pay, simulate
from tests.integrations.langgraph import test_run_graph as base
from tests.simulated.workflows.harness import has_status

agents = pytest.importorskip("langchain.agents")
pytestmark = pytest.mark.slow


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("node", ["approval", "tools"])
def test_an_open_call_gets_its_result(node):
    async def scenario(_cluster, client):
        async with client.worker(base.chat):
            await has_status(run := await client.agent("ann").start(base.chat, "buy"), "waiting")
            await run.cancel()
            await has_status(run, "cancelled")
            base.deploy(agents.create_agent(base.Model(), [pay] if node == "approval" else []))
            assert await (await client.agent("ann").start(base.chat, "hi")).result() == "done: hi"
        return (await setup.conversation(client, "ann"))[-3].text

    setup = base.TestCreateAgent() if node == "approval" else base.TestOwnGraph()
    base.deploy(setup.graph())
    assert simulate(scenario) == (NOT_MADE if node == "approval" else NO_RESULT)
