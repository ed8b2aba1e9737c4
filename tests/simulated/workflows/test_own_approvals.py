"""A question of the program may look like a framework's approval, by which policies choose who may answer."""

import pytest

import tallystick
from tests.simulated.workflows.harness import has_status, simulated

pytestmark = pytest.mark.slow

REFUND = {"tool": "refund", "arguments": {}}


@tallystick.workflow
async def asking_manager(agent, value):
    return await agent.ask(value)


@pytest.mark.parametrize(
    ("value", "tools"), [(REFUND, {"refund"}), ({**REFUND, "needs": "manager"}, None), ({"request": REFUND}, None)]
)
@simulated()
async def test_only_the_exact_form_counts_and_is_logged(cluster, client, caplog, value, tools):
    async with client.worker(asking_manager):
        await has_status(await client.agent("ann").start(asking_manager, value), "waiting")
    assert [each.tools async for each in client.questions()] == [tools]
    assert ("has the form of a tool's approval" in caplog.text) == bool(tools)
