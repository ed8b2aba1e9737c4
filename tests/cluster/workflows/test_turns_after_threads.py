"""A deploy adds a step on a thread, whose result is the input of a stored turn of a framework's agent."""

import asyncio

import tallystick
from tests.simulated.workflows.test_deploys import (
    _first_version,  # noqa: F401 - a fixture
    before_deploy,
    code,
    deployed,
    is_held,
)
from tests.simulated.workflows.test_turn_inputs import turn


@tallystick.step
def think_on_thread(prompt):
    return prompt


async def test_a_step_that_is_added_on_a_thread_holds_the_turn(tmp_path):
    async def body(_agent):
        return await turn("old" if code.prompt == "old" else await asyncio.to_thread(think_on_thread, "new"))

    async with tallystick.connect(tmp_path / "store", timeout_s=60) as client:
        run = await before_deploy(client, body)
        async with client.worker(deployed, strict=True):
            assert "another input" in (await is_held(run)).detail
