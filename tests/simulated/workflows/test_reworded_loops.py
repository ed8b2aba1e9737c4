"""A loop whose model calls all have the same arguments keeps its results over several deploys."""

import pytest

import tallystick
from tests.simulated.workflows.harness import happened, has_happened, has_status, simulated

pytestmark = pytest.mark.slow

PROMPT = ["old"]


@tallystick.model_call(identified_by=())
async def poll_model(prompt):
    happened.append(prompt)
    return f"{prompt} {len(happened)}"


@tallystick.workflow
async def polling(agent):
    replies = [await poll_model(PROMPT[0])]
    while await agent.receive() == "again":
        replies.append(await poll_model(PROMPT[0]))
    return replies


@simulated()
async def test_a_later_call_with_the_new_prompt_does_not_attract_the_first(cluster, client):
    agent, PROMPT[0] = client.agent("a"), "old"
    async with client.worker(polling):
        run = await agent.start(polling)
        await has_status(run, "waiting")
        PROMPT[0] = "new"
        await agent.send("again")
        await has_happened("new")
        await has_status(run, "waiting")
        await agent.send("stop")
        assert await run.result(timeout_s=60) == ["old 1", "new 2"]
