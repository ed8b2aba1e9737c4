"""The worker and the caller of Tallystick. Each run has an agent of its own."""

import asyncio
import sys

import tallystick
from tests.benchmarks.workflows.runs.roles import STEPS, TEXT, call, stay


@tallystick.step
async def small(number):
    return f"{number}{TEXT}"


@tallystick.workflow
async def flow(agent):
    return len({await small(number) for number in range(STEPS)})


async def main(role, address):
    async def run(key):
        return await (await client.agent(key).start("flow")).result()

    async with tallystick.connect(address, timeout_s=60) as client:
        if role == "worker":
            async with client.worker(flow, concurrency=100):
                await stay()
        else:
            await call(run)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
