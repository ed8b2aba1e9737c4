"""The workflows of the workload. A job gets a list of actions, and reports what each of them gives it.

A *site* is one action of one run. The reports go past the store, so they also show what a lost execution has seen.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final, NamedTuple

import tallystick
from tallystick import JSON, Agent, ops

WORDS: Final = 3
"""Number of values that one attempt of `speak` emits."""
CHILD_ACTIONS: Final = ("speak", "sleep 1", "write")
FOREVER_S: Final = 3e8
RELAYED: Final = "relayed"

_RECOVERIES: Final = 1000
_WORD_S: Final = 0.15


class Fact(NamedTuple):
    """Something that an execution has reported.

    Attributes:
        kind: "began" (an execution), "called" (an action), or "got" (the outcome of an action).
        at_s: true time, which no fault changes.
    """

    kind: str
    agent: str
    site: str
    action: str
    value: JSON
    at_s: float


class Witness:
    """What the workflows know of the process that executes them."""

    def __init__(self, name: str, clock: Callable[[], float], report: Callable[[Fact], None]) -> None:
        self.rng = random.Random(name)
        self._name, self._clock, self._report = name, clock, report
        self._numbers = itertools.count()

    def unique(self) -> str:
        """Return a text that no process returns again."""
        return f"{self._name}.{next(self._numbers)}"

    def tell(self, kind: str, agent: Agent, site: str, action: str = "", value: JSON = None) -> None:
        self._report(Fact(kind, agent.name, site, action, value, self._clock()))


WITNESS: Final[ContextVar[Witness]] = ContextVar("witness")


class ServiceDown(Exception):
    """The only error with which a job may fail."""


@tallystick.step(name="workload-speak")
async def speak(site: str) -> str:
    witness = WITNESS.get()
    attempt = witness.unique()
    for number in range(WORDS):
        await tallystick.emit([site, attempt, number])
        await asyncio.sleep(witness.rng.expovariate(1 / _WORD_S))
    return attempt


@tallystick.step(name="workload-gamble", attempts=1)
async def gamble(site: str) -> str:
    if WITNESS.get().rng.random() < 0.6:
        raise ServiceDown(site)
    return WITNESS.get().unique()


@tallystick.step(name="workload-clean-up")
async def clean_up(site: str) -> str:
    await asyncio.sleep(_WORD_S)
    return site


@tallystick.workflow(name="workload-job", max_recoveries=_RECOVERIES)
async def job(agent: Agent, name: str, actions: list[str]) -> str:
    """Return a different text in each execution, so that a second end of the run would show."""
    witness, site = WITNESS.get(), name
    witness.tell("began", agent, name)
    try:
        for number, action in enumerate(actions):
            site = f"{name}:{number}"
            witness.tell("called", agent, site, action)
            witness.tell("got", agent, site, action, await _act(agent, site, action))
    except asyncio.CancelledError:
        witness.tell("got", agent, f"{name}:cancel", "cancel", await clean_up(site))
        if agent.name.startswith("plain"):  # If this fails, the run is retried, and its cancel must keep its place.
            await gamble(f"{name}:cancel")
        raise
    return witness.unique()


@tallystick.workflow(name="workload-tick", max_recoveries=_RECOVERIES)
async def tick(agent: Agent) -> None:
    await agent.sleep(0.5)


@tallystick.workflow(name="workload-relay", max_recoveries=_RECOVERIES)
async def relay(agent: Agent, names: list[str], *, stays: bool = False) -> None:
    """Start a chain with one run on each of these agents. Its last run is planned, and the one before never ends."""
    if len(names) == 2:
        await agent.client.agent(names[1]).start(relay, [], id=RELAYED, at=FOREVER_S)
    if names:
        await agent.client.agent(names[0]).start(relay, names[1:] if len(names) > 2 else [], id=RELAYED)
    if stays or not names:
        await agent.sleep(FOREVER_S)


@tallystick.workflow(name="workload-fragile", max_recoveries=1)
async def fragile(agent: Agent) -> None:
    """Work for longer than a stopping worker waits."""
    WITNESS.get().tell("began", agent, agent.name)
    await asyncio.sleep(1.5)


WORKFLOWS: Final = (job, tick, relay, fragile)


async def _act(agent: Agent, site: str, action: str) -> JSON:
    match action.split():
        case ["write"]:
            return (await agent.append(ops.append("/log", site))).seq
        case ["read"]:
            return await agent.get_state()
        case ["speak"]:
            return await speak(site)
        case ["emit"]:
            await tallystick.emit([site, "", 0])
        case ["gamble"]:
            return await gamble(site)
        case ["sleep", seconds]:
            await agent.sleep(float(seconds))
        case ["receive", *seconds]:
            return await agent.receive(timeout_s=float(seconds[0]) if seconds else None)
        case ["ask"]:
            return await agent.ask(site, response_schema={"type": "string"})
        case ["child"]:
            name = child_name(site)
            child = await agent.client.agent(name).start(job, name, list(CHILD_ACTIONS))
            if (way := sum(site.encode()) % 3) == 0:
                return await child.result()
            sibling = await agent.client.agent(f"sibling-of-{name}").start(tick)
            both = agent.results([child, sibling]) if way == 1 else asyncio.gather(child.result(), sibling.result())
            return (await both)[0]
        case _:
            raise ValueError(action)
    return None


def child_name(site: str) -> str:
    """Return the name of the agent and of the job that a site starts."""
    return f"child-{site.replace(':', '-')}"
