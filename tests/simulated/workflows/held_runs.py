"""A workflow whose code a test can change while its runs are open, for the tests of checks and decisions."""

from __future__ import annotations

from types import SimpleNamespace

from msgspec.structs import replace

import tallystick
from tallystick.runs.call_identity.origin import Origin
from tests.simulated.workflows.harness import happened, has_status, note, poll

code = SimpleNamespace(body=None)


@tallystick.workflow
async def changing(agent):
    result = await code.body(agent)
    await agent.receive()
    return result


def payment(**options):
    @tallystick.step(**options)
    async def pay(order, amount, *, effect_key):
        happened.append(("pay", order, amount))
        return amount

    return pay


pay = payment()


def paying(amount, orders=("o1",)):
    """Return a version of the code that pays an amount for each order."""

    async def body(_agent):
        return [await pay(order, amount) for order in orders]

    return body


async def waiting(client, body, agent="a"):
    """Return a run that has executed a version of the code as far as it can, and has no worker now."""
    code.body = body
    async with client.worker(changing):
        run = await client.agent(agent).start(changing)
        await has_status(run, "waiting")
    return run


async def hold_of(run, after=""):
    """Return the `RunInfo` once the run is held, by another hold than `after`."""

    async def look():
        info = await run.info()
        return info.divergence and info.hold != after and info

    return await poll(look, within_s=100, what="the run is held")


async def deploy(client, body, *runs):
    """Let a new version of the code hold waiting runs, and return the `RunInfo` of each."""
    code.body = body
    async with client.worker(changing):
        for run in runs:
            await client.agent(run.agent).send("go on")
        return [await hold_of(run) for run in runs]


async def held(client, before, after, agent="a"):
    """Return a run that a change of its code has held, and its `RunInfo`."""
    run = await waiting(client, before, agent)
    return run, *await deploy(client, after, run)


async def result_of(client, run):
    async with client.worker(changing):
        return await run.result(timeout_s=100)


def refused_by(call):
    async def body(agent):
        await paying(5)(agent)
        await agent.receive()
        try:
            await call()
        except tallystick.Invalid:
            await note("undone")
            return "refused"
        return "allowed"

    return body


async def first_part(agent):
    await paying(5)(agent)


async def begun_by_earlier_release(client, monkeypatch):
    cause = Origin.cause.fget
    with monkeypatch.context() as earlier:
        earlier.setattr(Origin, "cause", property(lambda origin: cause(replace(origin, arguments=""))))
        return await waiting(client, first_part)
