"""Turns whose block ends early although their agent has finished. Each run ends with a replay."""

import asyncio
from contextlib import suppress

import pytest

import tallystick
from tallystick.integrations.pydantic_ai import TallystickConversationStore
from tests.integrations.durable_scenario import world
from tests.integrations.loop_checks import PROGRAM, execute
from tests.integrations.pydantic_ai.test_durable import bot

pytestmark = pytest.mark.slow


@tallystick.step
async def save_in_step():
    await PROGRAM["save"]()


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("saved", ["never", "before", "in a step", "afterwards", "by a timeout", "by a retry"])
def test_an_error_after_the_agent_leaves_a_warning_unless_the_turn_is_saved(saved):
    failures = [RuntimeError()] * (saved == "by a retry")

    async def body(agent):
        world.is_down, store = False, TallystickConversationStore(agent.client)
        with suppress(ZeroDivisionError, TimeoutError):
            async with asyncio.timeout(None) as timeout, store.turn("ann") as conversation:
                result = await bot().run("fail", conversation=conversation)
                if failures:
                    raise failures.pop()
                if saved in ("before", "by a retry"):
                    await store.save(result)
                elif saved == "in a step":
                    PROGRAM["save"] = lambda: store.save(result)
                    await save_in_step()
                elif saved == "by a timeout":
                    timeout.reschedule(0)
                    await asyncio.Event().wait()
                raise ZeroDivisionError
        if saved == "afterwards":
            await store.save(result)

    execute(body, retries=len(failures))
    assert ["asked for pay. Later turns" in each for each in PROGRAM["warnings"]] == [True] * (saved == "never")
