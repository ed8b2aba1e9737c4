"""Filters don't make a command change more runs than its user meant."""

from __future__ import annotations

from contextlib import suppress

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
