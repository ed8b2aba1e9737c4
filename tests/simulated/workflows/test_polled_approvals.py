"""A person may approve the earlier result of a changed step in ways that the run sees only as a sleep or a read."""

import pytest

import tallystick
from tests.simulated.workflows.harness import happened, simulated
from tests.simulated.workflows.test_replaced_steps import prompt, send, sent, waiting, write

pytestmark = pytest.mark.slow


@tallystick.step
async def is_approved():
    return "approving prompt" in happened


@tallystick.step
async def show(draft):
    pass


@tallystick.step
async def polish(draft):
    return draft


@tallystick.workflow(strict=True)
async def proposes(agent, way):
    draft = await write(prompt())
    if way == "show":
        await show(draft)
    elif way == "polish":
        draft = await polish(draft)
    while way == "step" and not await is_approved():
        await agent.sleep(600)
    while way == "state" and not (await agent.get_state() or {}).get("approved"):
        await agent.sleep(600)
    if way in ("show", "polish"):
        await agent.sleep(600)
    await send(draft)


@pytest.mark.parametrize(
    ("way", "warning"),
    [("state", "began to poll"), ("step", "began to poll"), ("show", "shown the earlier one"), ("polish", None)],
)
@pytest.mark.parametrize("changed", ["new prompt", "old and longer prompt"])
@simulated()
async def test_a_run_warns_if_a_person_may_have_accepted_another_result(cluster, client, way, warning, changed):
    async with client.worker(proposes):
        run = await waiting(client, proposes, way)
        await client.agent("a").append(tallystick.ops.set("/approved", "yes"))
        happened.extend(["approving prompt", changed])
        await run.result(timeout_s=6000)
    assert sent() == [changed.split()[0]]
    is_due = bool(warning) and sent() == ["new"]
    assert [warning in each for each in (await run.info()).warnings] == [True] * is_due
