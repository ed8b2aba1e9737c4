"""What the tests of frameworks use to change the code of an open run, and to decide about its holds."""

import asyncio
from types import SimpleNamespace

import tallystick
from tests.simulated.workflows.held_runs import hold_of

code = SimpleNamespace(prompt="old", missing="")


@tallystick.step
async def think(prompt):
    return prompt


@tallystick.step(attempts=1)
async def look_up(order):
    if order in code.missing:
        raise ConnectionError
    return order


async def is_held(run):
    """Return the `RunInfo` once the run is held."""
    return await hold_of(run)


async def repeat_until_it_goes_on(run):
    """Answer each hold with `repeat`, and return their codes."""
    codes = []
    while True:
        for _ in range(8):
            await asyncio.sleep(4)
            if (info := await run.info()).is_held:
                break
        else:
            return codes
        codes.append(info.divergence.code)
        assert len(codes) < 20
        await run.resolve("repeat", hold=info.hold)
