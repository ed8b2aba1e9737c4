"""Filters don't make a command change more runs than its user meant."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from types import SimpleNamespace

import pytest

import tallystick
from tests.simulated.cli import test_cli_workflows
from tests.simulated.workflows.harness import has_status, simulated

pytestmark = pytest.mark.slow
says = test_cli_workflows.says


@tallystick.workflow
async def by_express(agent):
    await agent.sleep(1)
    raise ConnectionError


@tallystick.workflow
async def dispatch(agent):
    with suppress(ConnectionError):
        await (await agent.client.agent("handled").start(by_express, id="1")).result()
    await agent.client.agent("detached").start(by_express, id="1")


@simulated()
async def test_a_child_whose_error_was_handled_is_retried_only_on_request(cluster, client, says):
    handled, detached = (client.agent(name).get_run("1") for name in ("handled", "detached"))
    async with client.worker(dispatch, by_express):
        await (await client.agent("parent").start(dispatch)).result()
        await has_status(detached, "failed")
    retry = ("run", "retry", "--since", "1h", "--yes")
    assert "Left out 1 run" in (await says(cluster, *retry)).err
    assert (await handled.status(), await detached.status()) == ("failed", "queued")
    await says(cluster, *retry, "--children")
    assert await handled.status() == "queued"


@simulated()
async def test_an_empty_filter_is_refused(cluster, client, says):
    run = await client.agent("a").start("w")
    for option in ("--agent", "--prefix", "--workflow", "--error"):
        said = await says(cluster, "run", "cancel", "--status", "queued", option, "", "--yes")
        assert f"{option} is empty" in said.err
    assert await run.status() == "queued"


@tallystick.workflow
async def dispatch_and_wait(agent):
    with suppress(ConnectionError):
        await (await agent.client.agent("handled").start(by_express)).result()
    await agent.ask("Send it by post?")


@simulated()
async def test_the_child_of_an_open_parent_is_left_out(cluster, client, says):
    async with client.worker(dispatch_and_wait, by_express):
        await client.agent("parent").start(dispatch_and_wait)
        await cluster.sleep(5)
    assert "Left out 1 run" in (await says(cluster, "run", "retry", "--since", "1h", "--yes")).err


@tallystick.workflow
async def overload(agent, is_grouped):
    error = type("RateLimitError", (Exception,), {"__module__": "only_in_workers"})("slow down")
    raise ExceptionGroup("tasks", [error]) if is_grouped else error


@simulated()
async def test_an_error_is_found_by_a_class_that_only_the_worker_has(cluster, client, says):
    async with client.worker(overload, by_express):
        for call in ((by_express,), (overload, True), (overload, False)):
            await has_status(run := await client.agent("a").start(*call), "failed")
    text = "RateLimitError: slow down"
    assert (await run.info()).error == text
    listed = test_cli_workflows.records(await says(cluster, "run", "list", "--json"))
    assert [each["error"] for each in listed[:2]] == [text, f"ExceptionGroup: tasks (1 sub-exception): {text}"]
    assert "Changed 2 of 2" in (await says(cluster, "run", "retry", "--error", "RateLimitError", "--yes")).out


world = SimpleNamespace()


@tallystick.step(attempts=1)
async def ship(number):
    await asyncio.sleep(number / 10)
    if not world.is_fixed:
        raise ConnectionError
    return "express"


@tallystick.workflow
async def send_both(agent, has_fallback):
    async def second():
        try:
            return await ship(2)
        except ConnectionError:
            if not has_fallback:
                raise
            await agent.record("posted")
            return "post"

    try:
        return await asyncio.gather(ship(1), second())
    finally:
        if not world.has_waited:
            await asyncio.Event().wait()  # The worker stops before the run can end.


@pytest.mark.parametrize("has_fallback", [False, True])
@simulated()
async def test_a_retry_forgets_the_unhandled_errors_that_a_replay_did_not_get_to(cluster, client, has_fallback):
    world.has_waited, world.is_fixed = False, False
    async with client.worker(send_both, grace_s=0):
        run = await client.agent("a").start(send_both, has_fallback)
        await cluster.sleep(1)
    world.has_waited = True
    async with client.worker(send_both):
        await has_status(run, "failed")
        world.is_fixed = True
        await run.retry()
        assert await run.result() == ["express", "post" if has_fallback else "express"]
