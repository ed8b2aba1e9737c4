"""Clients that run steps and may die during them, and checks that each step has one result.

A client that dies forgets everything. Only the side effects remain, each with its key. Every result that a client ever
got for a step must be the one with which it finally completed.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from tallystick import JSON, Agent, Client, Consistency, DecidedMutation, Happened, Step, StepStatus
from tallystick.errors import TallystickError
from tallystick.steps import OnAmbiguous
from tallystick_node.sim.cluster import SimCluster

STEPPERS: Final = 2
AGENTS: Final = ("steps-0", "steps-1")
NAMES: Final = 16
"""Number of steps of an agent."""
PAUSE_S: Final = 0.3
"""Average time between two operations of a client."""
EFFECT_S: Final = 0.2
"""Average duration of a side effect."""


class Effect(NamedTuple):
    """Side effect that happened."""

    agent: str
    step: str
    key: str
    value: str


@dataclass
class StepRecords:
    """Side effects, and the results that clients got: agent, step and value."""

    effects: list[Effect] = field(default_factory=list)
    told: list[tuple[str, str, JSON]] = field(default_factory=list)


class _DiedError(BaseException):
    """The process of the client has ended."""


class StepClient:
    """Runs one process after another, which compete for the steps of the same agents."""

    def __init__(self, records: StepRecords, client: Client, name: str, rng: random.Random) -> None:
        self._records = records
        self._client = client
        self._name = name
        self._rng = rng
        self._count = 0

    async def run(self, cluster: SimCluster, ends_s: float) -> None:
        """Run steps and turns until `ends_s`, and continue after each death."""
        while cluster.now_s < ends_s:
            await asyncio.sleep(self._rng.expovariate(1 / PAUSE_S))
            agent = self._client.agent(self._rng.choice(AGENTS))
            try:
                act = self._rng.choices((self._step, self._turn, self._meddle), (4, 2, 2))[0]
                await act(agent)
            except TallystickError, _Failed, _DiedError:
                continue

    async def _turn(self, agent: Agent) -> None:
        on_open = self._rng.choices(("raise", "resume", "abandon"), (1, 2, 2))[0]
        match on_open:
            case "resume":
                turn = agent.turn(on_open="resume")
            case "abandon":
                turn = agent.turn(on_open="abandon")
            case _:
                turn = agent.turn()
        async with turn:
            await self._step(agent)

    async def _step(self, agent: Agent) -> None:
        name = self._name_step()
        fate = self._rng.choices(("happens", "fails", "dies before", "dies after"), (6, 1, 1, 1))[0]

        async def effect(*, effect_key: str) -> str:
            await asyncio.sleep(self._rng.expovariate(1 / EFFECT_S))
            if fate == "fails":
                raise _Failed(self._name)
            if fate == "dies before":
                raise _DiedError
            self._count += 1
            value = f"{self._name}.{self._count}"
            self._records.effects.append(Effect(agent.name, name, effect_key, value))
            if fate == "dies after":
                raise _DiedError
            return value

        rules: tuple[OnAmbiguous, ...] = ("raise", "retry", "fail", self._probe)
        result = await agent.step(name, effect, on_ambiguous=self._rng.choice(rules), on_failed="retry")
        self._records.told.append((agent.name, name, result))

    async def _meddle(self, agent: Agent) -> None:
        """Begin and complete steps out of order, as a faulty program would."""
        name, attempt = self._name_step(), self._rng.randrange(4)
        if self._rng.random() < 0.5:
            await agent.steps.begin(name, retry_of=attempt)
        else:
            await agent.steps.complete(name, attempt, f"{self._name} meddled")

    def _name_step(self) -> str:
        return f"step-{self._rng.randrange(NAMES)}"

    def _probe(self, step: Step) -> Happened | None:
        happened = [effect.value for effect in self._records.effects if effect.key == step.effect_key]
        return Happened(happened[-1]) if happened else None


class _Failed(Exception):
    """The side effect did not happen."""


async def broken(cluster: SimCluster, client: Client, records: StepRecords, living: Iterable[str]) -> list[str]:
    """Return violated guarantees. Call it after the cluster is healed and all nodes are identical."""
    complaints: list[str] = []
    there = [info.name async for info in client.agents(prefix="steps-")]
    for agent in there:
        log = [mutation async for mutation in client.agent(agent).log()]
        complaints += [f"{agent}: {complaint}" for complaint in complaints_of_turns(log)]
        attempts = Attempts()
        complaints += [f"{agent}: {complaint}" for complaint in attempts.follow(log)]
        complaints += [f"{agent}: {complaint}" for complaint in attempts.compare(agent, records)]
        for node in living:
            async with cluster.connect(client.namespace, nodes=[node]) as local:
                steps = local.agent(agent).steps.list(results=True, consistency=Consistency.LOCAL)
                if (seen := {step.name: step async for step in steps}) != attempts.expected(seen):
                    complaints.append(f"{agent}: what {node} knows of its steps is not what its log says")
    lost = {agent for agent, _, _ in records.told} - set(there)
    return complaints + [f"{agent} is gone, and its steps were told" for agent in sorted(lost)]


class Attempts:
    """Attempts of each step according to a log, with the outcome of the newest."""

    def __init__(self) -> None:
        self._newest: dict[str, tuple[int, StepStatus, JSON]] = {}

    def follow(self, log: Iterable[DecidedMutation]) -> Iterator[str]:
        """Yield errors unless attempts begin in order, each ends once, and a completed step stays completed."""
        for mutation in log:
            payload = mutation.payload
            if not mutation.kind.startswith("step.") or not isinstance(payload, dict):
                continue
            name, attempt = str(payload["step"]), payload["attempt"]
            number, status, _ = self._newest.get(name, (0, StepStatus.FAILED, None))
            if mutation.kind == "step.begun":
                if attempt != number + 1 or status is StepStatus.COMPLETED:
                    yield f"attempt {attempt} at {name} was begun after attempt {number}, which is {status}"
                self._newest[name] = (number + 1, StepStatus.BEGUN, None)
            else:
                if attempt != number or status is not StepStatus.BEGUN:
                    yield f"attempt {attempt} at {name} ended, and attempt {number} is {status}"
                ended = StepStatus.COMPLETED if mutation.kind == "step.completed" else StepStatus.FAILED
                self._newest[name] = (number, ended, payload.get("result"))

    def compare(self, agent: str, records: StepRecords) -> Iterator[str]:
        """Yield errors unless clients got the final result, each effect has an attempt, and each step has one key."""
        for told_of, name, result in records.told:
            if told_of == agent and self._newest.get(name, (0, None, None))[1:] != (StepStatus.COMPLETED, result):
                yield f"{name} was told to have returned {result}, and is {self._newest.get(name)}"
        effects = [effect for effect in records.effects if effect.agent == agent]
        keys = {(effect.step, effect.key) for effect in effects}
        for name, count in Counter(effect.step for effect in effects).items():
            if count > self._newest.get(name, (0,))[0]:
                yield f"{name} happened {count} times, and there are fewer attempts"
            if sum(step == name for step, _ in keys) != 1:
                yield f"{name} has more than one key"

    def expected(self, seen: dict[str, Step]) -> dict[str, Step] | None:
        """Return `seen` if it agrees with the log, else None."""
        found = {name: (step.attempt, step.status, step.result) for name, step in seen.items()}
        return seen if found == self._newest else None


def complaints_of_turns(log: Iterable[DecidedMutation]) -> Iterator[str]:
    """Yield errors unless at most one turn is open at a time, and each end refers to it."""
    opened = 0
    for mutation in log:
        payload = mutation.payload
        if not mutation.kind.startswith("turn.") or not isinstance(payload, dict):
            continue
        begins = mutation.kind == "turn.begun"
        named = payload["abandons" if begins else "turn"]
        if named != opened or not (begins or named):
            yield f"{mutation.kind} at {mutation.seq} names {named}, and {opened} is open"
        opened = mutation.seq if begins else 0
