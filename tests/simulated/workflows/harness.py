"""What the tests of workflows share. A workflow can't capture variables, so its steps write to a global."""

from __future__ import annotations

import asyncio
import functools
import inspect
import re
from contextlib import asynccontextmanager

import pytest

import tallystick
from tallystick._warnings import WarningCode
from tallystick.testing import SimCluster, eventually

happened: list[object] = []


@tallystick.step
async def note(what):
    happened.append(what)
    return what


def prompt():
    """Return the prompt of the code that is deployed. A test changes it by adding "new prompt" to `happened`."""
    return next((each for each in reversed(happened) if each.endswith("prompt")), "old prompt")


def sent():
    return [each for each in happened if not each.endswith("prompt")]


def simulated(nodes=1, seed=1, **settings):
    """Make a test of an `async def` that takes `cluster` and `client`, and fixtures after them."""

    def decorate(scenario):
        @functools.wraps(scenario)
        def test(**fixtures):
            async def with_client(cluster):
                async with cluster.connect() as client:
                    await scenario(cluster, client, **fixtures)

            with SimCluster(nodes=nodes, seed=seed, **settings) as cluster:
                cluster.run(with_client)

        signature = inspect.signature(scenario)
        test.__signature__ = signature.replace(parameters=list(signature.parameters.values())[2:])
        del test.__wrapped__
        return test

    return decorate


@asynccontextmanager
async def killed_afterwards(cluster, *workflows, **options):
    """Run a worker whose process dies at the end of the block: it sends nothing more, and releases nothing."""
    client = cluster.connect()
    worker = await client.worker(*workflows, **{"ttl_s": 1, **options}).__aenter__()
    try:
        yield worker
    finally:
        client._calls.closed = True
        worker._is_stopping = True  # A killed process logs nothing.
        worker._serving.cancel()
        await asyncio.wait([worker._serving])
        client._calls.closed = False
        await client.close()


async def poll(look, *, within_s, what, growth=0.1):
    """Like `eventually`, but with growing pauses, since a minute of frequent requests takes seconds of real time.

    A pause is the share `growth` of the time so far, so a state that is shorter than that can be missed.
    """
    now_s = asyncio.get_running_loop().time
    began_s = now_s()

    async def look_or_pause():
        return await look() or await asyncio.sleep((now_s() - began_s) * growth)

    return await eventually(look_or_pause, within_s=within_s, what=what)


async def has_status(run, status):
    async def look():
        return await run.status() == status

    await poll(look, within_s=60, what=f"the run is {status}")


async def waiting_run(client, workflow, *args, **options):
    await has_status(run := await client.agent("a").start(workflow, *args, **options), "waiting")
    return run


async def is_held(run):
    """Return the `RunInfo` once the run is held."""

    async def look():
        return (info := await run.info()).is_held and info

    return await poll(look, within_s=100, what="the run is held")


async def has_happened(what, times=1):
    async def look():
        return happened.count(what) >= times

    await eventually(look, within_s=60, what=f"{what!r} has happened")


def codes_of(warnings, about=""):
    """Return the code of each warning or log message. One that has none, or doesn't mention `about`, stays a text."""
    return [
        WarningCode[found[1]] if about in each and (found := re.search(r" \[([A-Z_]+)\]$", each)) else each
        for each in warnings
    ]


async def warning_codes(run, about=""):
    return codes_of((await run.info()).warnings, about)


def raises_reason(reason, kind=tallystick.Invalid, **metadata):
    """Like `pytest.raises`, for an error with this reason that has at least this metadata."""

    def check(error):
        assert (error.reason, {name: error.metadata.get(name) for name in metadata}) == (reason, metadata), repr(error)
        return True

    return pytest.raises(kind, check=check)


async def output_of(run, **options):
    return [(event.kind, event.value) async for event in run.output(**options)]


async def shown_output(run):
    """Return the values that a reader of the output shows in the end."""
    shown = []
    async for event in run.output():
        if event.kind == "reset":
            shown = [each for each in shown if each.step != event.step]
        elif event.kind == "value":
            shown.append(event)
    return [each.value for each in shown]
