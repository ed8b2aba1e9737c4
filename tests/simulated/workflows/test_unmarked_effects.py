"""A deploy changes the argument of a step that has an effect, but no key."""

import pytest

import tallystick
from tests.simulated.workflows.harness import has_status, simulated

pytestmark = pytest.mark.slow

CODE = {}


@tallystick.step(name="send_draft")
async def send_draft(text):
    return CODE["result"]


@tallystick.workflow(strict=True)
async def mailing(agent):
    await send_draft(CODE["text"])
    await agent.receive()


@pytest.mark.parametrize(
    ("text", "result", "is_logged"), [("new", None, True), ("old", None, False), ("new", 1, False)]
)
@simulated()
async def test_a_repeated_step_that_returns_nothing_is_logged(cluster, client, caplog, text, result, is_logged):
    CODE.update(text="old", result=result)
    async with client.worker(mailing):
        await has_status(run := await client.agent("ann").start(mailing), "waiting")
        CODE["text"] = text
        await client.agent("ann").send("thanks")
        await run.result()
    assert ("send_draft has run again with other arguments" in caplog.text) == is_logged
