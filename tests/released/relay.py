"""A worker and client that `rolling` runs with each installation. It starts runs all the time, which either worker takes.

    relay.py write NAME FILE      until a line comes in; FILE gets a line of JSON for each step and each result

A run has a step before and after each kind of wait. Each worker has few places, so waiting runs are suspended early, and
often continue on the other worker.
"""

import asyncio
import json
import os
import sys
import time

import tallystick

_, _, NAME, FILE = sys.argv
TTL_S = 120
"""No lease may expire while a node restarts, because a step could then rightly run twice."""


def tell(**told):
    with open(FILE, "a") as file:
        file.write(json.dumps(told) + "\n")


@tallystick.step()
async def leg(agent_name, what, *, effect_key):
    tell(kind="step", agent=agent_name, what=what)
    await tallystick.emit(what)
    return NAME


@tallystick.workflow
async def helper(agent):
    return await leg(agent.name, "help")


@tallystick.workflow
async def relay(agent):
    workers = [await leg(agent.name, "start")]
    await agent.sleep(3)
    workers.append(await leg(agent.name, "slept"))
    workers.append(await leg(agent.name, await agent.ask("What next?", id="next", response_schema={"type": "string"})))
    workers.append(await leg(agent.name, await agent.receive()))
    child = await agent.client.agent(f"{agent.name}/helper").start(helper)
    return [*workers, await child.result()]


async def one_run(client, name):
    agent = client.agent(name)
    try:
        run = await agent.start(relay, id="1")
        while not [each async for each in client.questions(agent=name)]:
            if (await run.status()).has_ended:
                await run.result()
            await asyncio.sleep(0.5)
        await client.answer("next", "answered", agent=name)
        await agent.send("received")
        tell(kind="result", agent=name, workers=await run.result(), output=[each.value async for each in run.output()])
    except Exception as error:  # noqa: BLE001 - every failure is reported
        tell(kind="result", agent=name, error=f"{type(error).__name__}: {error}")


async def main():
    over = asyncio.Event()

    async def lane(number):
        while not over.is_set():
            await one_run(client, f"{NAME}-{number}-{time.monotonic_ns()}")

    async with tallystick.connect(os.environ["TALLYSTICK_ENDPOINTS"], namespace="relay", timeout_s=TTL_S) as client:
        async with client.worker(relay, helper, concurrency=2, ttl_s=TTL_S):
            lanes = asyncio.gather(*map(lane, range(3)))
            await asyncio.to_thread(sys.stdin.readline)
            over.set()
            await lanes


asyncio.run(main())
