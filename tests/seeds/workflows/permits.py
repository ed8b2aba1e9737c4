"""Steps and blocks that share one permit. It is never given twice, never leaked, and every waiter gets it.

A holder writes to its agent twice. Its lease fences both writes, so it had the permit between their positions.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, cast

import tallystick
from tallystick import Agent, Client, RunStatus, ops
from tests.seeds.workflows.jobs import WITNESS, Fact
from tests.seeds.workflows.users import answered

_LIMIT: Final = tallystick.Limit("workload", concurrency=1, rate=2)
_PREFIX: Final = "limited-"
_START_S: Final = 2.0
_RUNS: Final = 6


async def _hold(agent: Agent, wait: Callable[[], Awaitable[None]], attempt: float = 0) -> None:
    first = await agent.append(ops.set("/holds", [True, attempt]))
    await wait()
    last = await agent.append(ops.set("/holds", [False, attempt]))
    WITNESS.get().tell("held", agent, agent.name, value=[first.revision.position, last.revision.position])


@tallystick.step(name="workload-limited-step", limit=_LIMIT)
async def limited_step(number: int) -> int:
    run = tallystick.current_run()
    assert run is not None
    # A write that equals one of an earlier attempt is skipped, and would have the position of that attempt's permit.
    await _hold(run.agent, partial(asyncio.sleep, 0.7), attempt=asyncio.get_running_loop().time())
    return number


@tallystick.workflow(name="workload-limited", max_recoveries=1000)
async def limited(agent: Agent, steps: int) -> None:
    """Stay open afterwards, since the end of the run would remove a leaked permit."""
    if steps:
        await asyncio.gather(*map(limited_step, range(steps)))
    else:
        async with agent.limit(_LIMIT):
            await _hold(agent, partial(agent.sleep, 2.5))
    await agent.receive()


class LimitedRuns:
    """Starts such runs, and cancels some of them."""

    def __init__(self, client: Client, rng: random.Random) -> None:
        self._client, self._rng = client, rng
        self._have_started = asyncio.Event()

    async def run(self) -> None:
        """Start the runs, and then wait until this task is cancelled."""
        for number in range(_RUNS):
            start = partial(self._client.agent(f"{_PREFIX}{number}").start, limited, number % 3, id="r")
            run = await answered(start)
            await asyncio.sleep(self._rng.uniform(0, _START_S))
            if self._rng.random() < 0.2:
                await answered(partial(run.cancel, force=self._rng.random() < 0.5))
        self._have_started.set()
        await asyncio.Event().wait()

    async def broken(self, facts: Sequence[Fact], patience_s: float) -> list[str]:
        """End the runs and return the violated guarantees, once the faults are over."""
        await self._have_started.wait()
        until_s = asyncio.get_running_loop().time() + patience_s
        while (left := await answered(self._unfinished)) and asyncio.get_running_loop().time() < until_s:  # noqa: ASYNC110
            await asyncio.sleep(1)
        for number in range(_RUNS):
            await answered(partial(self._client.agent(f"{_PREFIX}{number}").get_run("r").cancel, force=True))
        spans = sorted({(*cast("list[int]", each.value), each.agent) for each in facts if each.kind == "held"})
        twice = [f"{one} and {other} overlap" for one, other in itertools.pairwise(spans) if other[:1] < one[1:2]]
        return [f"permits: {each}" for each in (*twice, *left)]

    async def _unfinished(self) -> list[str]:
        runs = [each async for each in self._client.runs(prefix=_PREFIX) if each.status is not RunStatus.CANCELLED]
        left = [f"{each.agent} is {each.status}: {each.detail}" for each in runs if not each.wants_message]
        return left + [f"{each} is left" async for each in self._client.permits()]
