"""`tallystick.testing.run` with workflows, and `replace_step`."""

import asyncio
from datetime import timedelta
from unittest.mock import AsyncMock

import pytest
from pydantic import SecretStr

import tallystick
from tallystick import ops
from tallystick.testing import replace_step, run


@tallystick.step(backoff=3600)
async def forecast(city):
    return "real"


@tallystick.step
def count_visit(state):
    state["visits"] += 1
    return tallystick.current_run().client.agent("other").get_state()


@tallystick.workflow
def nap(agent, days):
    agent.sleep(timedelta(days=days))
    return days


@tallystick.workflow
async def journey(agent, *, messages):
    began = await agent.now()
    await agent.append(ops.append("/seen", await forecast("Oslo")))
    children = [await agent.client.agent(f"n{days}").start(nap, days, at=timedelta(days=1)) for days in (5, 2)]
    got = [await each for each in asyncio.as_completed([child.result() for child in children])]
    got += [await agent.receive(), await agent.receive(timeout_s=86400), await agent.ask("Go on?"), messages]
    return [*got, (await agent.now() - began).days]


async def test_a_workflow_has_its_state_timers_messages_and_children():
    state, model = {"seen": ["sun"]}, AsyncMock(side_effect=[OSError(), "rain"])
    with replace_step(forecast, model):
        got = await run(journey, messages=1, state=state, inbox=["hi"], answers={"Go": True})
    assert got == [2, 5, "hi", None, True, 1, 7]
    assert (state, model.call_count) == ({"seen": ["sun", "rain"]}, 2)


@tallystick.workflow
def visit_and_ask(agent, inbox):
    assert (count_visit(), inbox) == ({}, "mine")
    agent.ask("Anybody?")


def test_a_blocking_workflow_raises_its_own_error_and_leaves_its_state():
    state = {"visits": 1}
    with pytest.raises(LookupError, match="Anybody") as raised:
        run(visit_and_ask, inbox="mine", state=state)
    assert "visit_and_ask" in [each.name for each in raised.traceback]
    assert state == {"visits": 2}


@tallystick.workflow
async def wait_in_vain(agent):
    child = await agent.client.agent("child").start("not-imported")
    await asyncio.gather(agent.receive(), child.result())


async def test_a_wait_that_cannot_end_is_an_error():
    with pytest.raises(LookupError, match=r"cannot come.*not-imported.*wait_in_vain"):
        await run(wait_in_vain)


@tallystick.workflow
def call_given(agent, function):
    return function()


def test_a_blocking_workflow_still_takes_arguments_that_are_not_json():
    assert run(call_given, lambda: tallystick.current_run().agent.name) == "test"


@tallystick.workflow
def pair_up(agent, value):
    return value, value


@pytest.mark.parametrize("value", [1, timedelta(days=1), SecretStr("open")])
def test_a_blocking_workflow_takes_and_returns_objects_without_annotations(value):
    assert run(pair_up, value) == (value, value)


async def test_replacements_nest_and_end_with_their_blocks():
    with replace_step(forecast, str.upper):
        with replace_step(forecast, str.lower):
            assert await forecast.plain("Oslo") == "oslo"
        assert await forecast.plain("Oslo") == "OSLO"
    assert await forecast.plain("Oslo") == "real"


@pytest.mark.parametrize(("step", "body"), [(print, print), (forecast, "rain"), (count_visit, AsyncMock())])
def test_a_replacement_that_cannot_work_is_refused(step, body):
    with pytest.raises(TypeError, match="replacement"), replace_step(step, body):
        pass
