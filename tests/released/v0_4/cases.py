"""Executes the cases of a module such as `runs.py`, in one process with their worker.

A case is a coroutine function with two phases. In the first, which 0.4.0 has executed, it brings a run into some open
state, and the process is then killed. In the later one, it lets the run end, and checks the result and the steps that
really ran. Each step calls `tell`, which appends a line to `events.jsonl` in the current folder.
"""

import asyncio
import contextlib
import json
import os
import signal
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

import tallystick
import tallystick.sync
from checking import WITHIN_S, Findings, connect, equal, reported, until

EVENTS = Path("events.jsonl")
DECADES_S = 50 * 365 * 86400

phase = "later"


def is_first() -> bool:
    return phase == "first"


def tell(who: str, what: str, effect_key: str = "") -> str:
    """Note that a step really runs, and return a result that shows when it did."""
    with EVENTS.open("a") as file:
        file.write(json.dumps([who, phase, what, effect_key]) + "\n")
    return f"{what} ({phase})"


async def hang_if_first() -> None:
    if is_first():
        await asyncio.Event().wait()


class Case:
    """An agent, and its run with the id "1"."""

    def __init__(self, client: tallystick.Client, name: str) -> None:
        self.client, self.name, self.agent = client, name, client.agent(name)
        self.run = self.agent.get_run("1")

    def below(self, name: str) -> Case:
        return Case(self.client, f"{self.name}/{name}")

    def events(self) -> list[list[str]]:
        return [rest for who, *rest in map(json.loads, EVENTS.read_text().split("\n")[:-1]) if who == self.name]

    def told(self, when: str) -> list[str]:
        return [what for at, what, _ in self.events() if at == when]

    async def start(self, workflow: Any, *args: Any) -> None:
        await self.agent.start(workflow, *args, id="1")

    async def until_told(self, *steps: str) -> None:
        await until(lambda: set(steps) <= set(self.told(phase)), f"{' and '.join(steps)} have begun")

    async def until_info(self, holds: Any, what: str) -> None:
        async def is_met() -> bool:
            info = await self.run.info()
            assert holds(info) or not info.status.has_ended, f"the run is {info.status} before {what}: {info.error or info.detail}"
            return holds(info)

        await until(is_met, what, pause_s=0.3)

    async def until_waiting(self) -> None:
        await self.until_info(lambda info: info.status == "waiting", "it waits")

    async def until_ended(self, decision: str | None = None) -> None:
        """Wait for the end of the run. It may be held only if there is a decision for that."""

        async def has_ended() -> bool:
            info = await self.run.info()
            if info.hold:
                assert decision, f"the run is held: {info.detail}"
                with contextlib.suppress(tallystick.Conflict):  # A worker may be replaying the run just now.
                    await self.run.resolve(decision, hold=info.hold)
            return info.status.has_ended

        await until(has_ended, "the run has ended", pause_s=0.3)

    def has_run(self, first: Sequence[str], later: Sequence[str]) -> None:
        """Compare the steps that ran in each phase, in any order. A step that ran again must have kept its effect key."""
        equal({when: sorted(self.told(when)) for when in ("first", "later")}, {"first": sorted(first), "later": sorted(later)})
        keys = {(what, key) for _, what, key in self.events() if key}
        assert len(keys) == len({what for what, _ in keys}) == len({key for _, key in keys}), f"the effect keys are {sorted(keys)}"

    async def ends(self, result: Any, first: Sequence[str], later: Sequence[str], decision: str | None = None) -> None:
        await self.until_ended(decision)
        equal(await self.run.result(), result)
        self.has_run(first, later)


@contextlib.asynccontextmanager
async def _executed(module: ModuleType, endpoints: str, found: Findings, ttl_s: float) -> AsyncIterator[None]:
    """Execute a phase of all cases, and enter the block while their workers still run."""

    async def one(name: str) -> None:
        async with reported(found, f"{module.__name__}, the case {name}"):
            await module.CASES[name](Case(client, name))

    options = {"concurrency": 100, "ttl_s": ttl_s, "grace_s": 1}
    async with contextlib.AsyncExitStack() as stack:
        client = await stack.enter_async_context(connect(endpoints))
        await stack.enter_async_context(client.worker(*module.WORKFLOWS, **options))
        if module.BLOCKING_WORKFLOWS:
            blocking = stack.enter_context(tallystick.sync.connect(endpoints, timeout_s=WITHIN_S))
            stack.enter_context(blocking.worker(*module.BLOCKING_WORKFLOWS, **options))
        await asyncio.gather(*map(one, module.CASES))
        yield


async def begin_and_die(module: ModuleType, endpoints: str) -> None:
    global phase
    phase, found = "first", Findings(None)
    EVENTS.touch()
    async with _executed(module, endpoints, found, ttl_s=5):
        os.kill(os.getpid(), signal.SIGTERM if found.count else signal.SIGKILL)


async def end(module: ModuleType, endpoints: str, found: Findings) -> None:
    async with _executed(module, endpoints, found, ttl_s=300):  # With long leases, a busy machine repeats no step.
        pass
