"""A worker of Tallystick. Its argument is a folder or the addresses of a cluster."""

import asyncio
import sys
import time
from datetime import timedelta

import tallystick
from tests.benchmarks.workflows.work import LEASE_S, READY, pauses_s, report


@tallystick.step
async def mark(key, hold_s=0):
    report(key)
    await asyncio.sleep(hold_s)


@tallystick.step
async def talk(duration_s):
    for pause_s in pauses_s(duration_s):
        await asyncio.sleep(pause_s)
        await tallystick.emit(time.monotonic())


@tallystick.workflow
async def one_step(agent, key, hold_s=0):
    await mark(key, hold_s)


@tallystick.workflow
async def stream(agent, duration_s):
    await talk(duration_s)


@tallystick.workflow
async def sleeper(agent):
    await agent.sleep(timedelta(days=3))


async def main(endpoints):
    workflows = one_step, stream, sleeper
    async with (
        tallystick.connect(endpoints, namespace="bench") as client,
        client.worker(*workflows, concurrency=100, ttl_s=LEASE_S) as worker,
    ):
        report(READY)
        await worker.wait()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
