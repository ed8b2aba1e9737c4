"""The processes that are counted: `tests/benchmarks/counts/roles.py ROLE ENDPOINTS`.

Each line of input has a number of callers and of runs.
"""

import asyncio
import sys
import uuid

import tallystick

TEXT = "x" * 200


@tallystick.step
async def small(i):
    return f"{i}{TEXT}"


@tallystick.step
def blocking_small(i):
    return f"{i}{TEXT}"


@tallystick.workflow(name="flow")
async def flow(agent):
    return len({await small(i) for i in range(3)})


def blocking_flow(agent, steps):
    return sum(len(blocking_small(i)) > len(TEXT) for i in range(steps))


async def worker(endpoints):
    async with tallystick.connect(endpoints, timeout_s=60) as client, client.worker(flow, concurrency=100):
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)


async def caller(endpoints):
    async def call(numbers):
        for _ in numbers:
            assert await (await client.agent(uuid.uuid4().hex).start("flow")).result() == 3

    async with tallystick.connect(endpoints, timeout_s=60) as client:
        print("ready", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            callers, runs = map(int, line.split())
            numbers = iter(range(runs))
            await asyncio.gather(*(call(numbers) for _ in range(callers)))
            print("done", flush=True)


def blocking(endpoints, *, has_one_run):
    with tallystick.sync.connect(endpoints, timeout_s=60) as client:
        print("ready", flush=True)
        for line in sys.stdin:
            count = int(line.split()[1])
            for steps in [count] if has_one_run else [3] * count:
                assert client.agent(uuid.uuid4().hex).run(blocking_flow, steps) == steps
            print("done", flush=True)


if __name__ == "__main__":
    role, address = sys.argv[1:]
    if role in ("blocking", "plain"):
        blocking(address, has_one_run=role == "blocking")
    else:
        asyncio.run({"worker": worker, "caller": caller}[role](address))
