"""A lead says that a child which it waits for is held."""

import pytest

import tallystick
from tests.simulated.workflows.harness import has_status, simulated
from tests.simulated.workflows.test_deploys import (
    _first_version,  # noqa: F401 - a fixture
    code,
    deployed,
    is_held,
    refund,
)

pytestmark = pytest.mark.slow


@tallystick.workflow
async def lead(agent):
    await agent.results([await agent.client.agent(name).start(deployed, id="m") for name in "ab"])


@simulated()
async def test_the_detail_of_a_lead_names_its_held_child(cluster, client):
    code.body, child = refund, client.agent("b").get_run("m")
    async with client.worker(lead, deployed, strict=True):
        run = await client.agent("lead").start(lead)
        await has_status(run, "waiting")
        await has_status(child, "waiting")
        waits = (await run.info()).detail
        code.prompt = "new"
        await client.agent("b").send("go on")
        await is_held(child)
        assert (await run.info()).detail == f"{waits}; run m of agent b is held"
        await child.resolve("keep")
        await child.result()
        assert "held" not in (await run.info()).detail
