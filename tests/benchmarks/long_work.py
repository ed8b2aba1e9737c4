"""Print the CPU time of a chat's turn and of a chain's link, early and late, with client and node in one process.

python -m tests.benchmarks.long_work [--turns 3000] [--links 10000]
"""

import argparse
import statistics
import time
from itertools import pairwise

import tallystick
from tallystick import ops
from tallystick.testing import SimCluster

TEXT = "x" * 3000
"""Without a trim, the state would be full before turn 2,800."""
WINDOW = 50

times_s: list[float] = []


@tallystick.step
async def reply_to(messages: list[object]) -> dict[str, str]:
    await tallystick.emit(len(messages))
    tallystick.usage(tokens=1)
    return {"role": "assistant", "content": TEXT}


@tallystick.workflow
async def chat_turn(agent: tallystick.Agent) -> None:
    await agent.append(ops.append("/messages", {"role": "user", "content": TEXT}), ops.trim("/messages", keep=50))
    await agent.append(ops.append("/messages", await reply_to((await agent.get_state())["messages"])))


@tallystick.workflow(budget={"tokens": 1e9})
async def link(agent: tallystick.Agent, left: int) -> None:
    times_s.append(time.process_time())
    await reply_to([])
    if left:
        await agent.continue_as(link, left - 1)


def report(what: str, early: int) -> None:
    """Print the median and the mean of the rounds from `early` on, and of the last ones."""
    spent_ms = [(after - before) * 1000 for before, after in pairwise(times_s)]
    for first in (early, len(spent_ms) - WINDOW):
        window = spent_ms[first : first + WINDOW]
        figures = f"median {statistics.median(window):.1f} ms, mean {statistics.mean(window):.1f} ms"
        print(f"{what} {first + 1} to {first + WINDOW}: {figures}")
    times_s.clear()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=3000)
    parser.add_argument("--links", type=int, default=10_000)
    options = parser.parse_args()

    async def measure(cluster: SimCluster) -> None:
        async with cluster.connect() as client, client.worker(chat_turn, link):
            for _ in range(options.turns + 1):
                times_s.append(time.process_time())
                await (await client.agent("chat").start(chat_turn)).result()
            report("turns", 29)
            await (await client.agent("chain").start(link, options.links)).result()
            report("links", 50)

    with SimCluster(nodes=1, seed=1) as cluster:
        cluster.run(measure)


if __name__ == "__main__":
    main()
