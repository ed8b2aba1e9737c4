"""A step that a cleanup has undone still counts as done, so each retry and each further attempt has to say so."""

import asyncio

import pytest

import tallystick
from tallystick._client_state.calls import calls_of
from tallystick._warnings import WarningCode
from tallystick.workflows.store import WorkflowStore
from tests.simulated.workflows.harness import codes_of, happened, simulated

pytestmark = pytest.mark.slow


@tallystick.step(name="room")
async def room(action, *, effect_key):
    happened.append(action)


@tallystick.step(attempts=1)
async def order_van():
    raise ConnectionError


async def own_error():
    raise ConnectionError


async def wrapped_error():
    try:
        await order_van()
    except ConnectionError as error:
        raise OSError from error


ERRORS = {"of step": order_van, "own": own_error, "wrapped": wrapped_error, "timeout": lambda: asyncio.sleep(20)}
CLEANUPS = {
    "direct": lambda: room("release"),
    "task": lambda: asyncio.gather(room("release")),
    "none": lambda: asyncio.gather(asyncio.sleep(0)),
}


async def move(error, cleanup):
    happened.append("attempt")
    await asyncio.gather(room("reserve"))
    try:
        await ERRORS[error]()
    finally:
        await CLEANUPS[cleanup]()


PLACES = {
    "workflow": move,
    "step": tallystick.step(name="move-once", attempts=1)(move),
    "attempts": tallystick.step(name="move-twice", attempts=2, timeout_s=10)(move),
}


@tallystick.workflow
async def moves(agent, place, error, cleanup):
    try:
        await PLACES[place](error, cleanup)
    finally:
        await agent.sleep(60)  # The run fails in a replay, which doesn't enter the step.


async def failed_run(client, *arguments):
    async with client.worker(moves):
        run = await client.agent("a").start(moves, *arguments)
        with pytest.raises(OSError):  # noqa: PT011 - any of the errors above
            await run.result(timeout_s=600)
    return run


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("cleanup", CLEANUPS)
@pytest.mark.parametrize("error", ["of step", "own"])
@pytest.mark.parametrize("place", ["workflow", "step"])
@simulated()
async def test_a_failed_run_has_stored_its_cleanup(cluster, client, caplog, place, error, cleanup):
    run = await failed_run(client, place, error, cleanup)
    store = WorkflowStore(calls_of(client), client.namespace, "test")
    failure = await store.failure((await store.get("a", run.id)).run)
    assert failure["step_after"] == ("" if cleanup == "none" else "room")  # An HTTP policy refuses the retry for it.
    assert (await run.info()).warnings == ()
    await run.retry()
    assert (WarningCode.STEPS_UNDONE in codes_of(caplog.messages, about="room")) == (cleanup != "none")


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("cleanup", CLEANUPS)
@pytest.mark.parametrize("error", ["own", "wrapped", "timeout"])
@simulated()
async def test_a_step_gets_no_further_attempt_after_a_cleanup(cluster, client, error, cleanup):
    await failed_run(client, "attempts", error, cleanup)
    assert happened.count("reserve") == 1
    assert happened.count("attempt") == (2 if cleanup == "none" else 1)
