"""Teams that share a plan, which is trimmed and compacted meanwhile.

Each finding must be in the plan once, each task must be finished by one run, and no waiter may be left behind.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import tallystick
from tallystick import Agent, Client, Conflict, NotFound, RunHandle, RunStatus, Unavailable, Undecided
from tallystick.contexts import Draft
from tests.seeds.workflows.jobs import WITNESS, Fact
from tests.seeds.workflows.users import answered

TASKS: Final = ("t0", "t1", "t2", "t3")
MEMBERS: Final = 2

_RECOVERIES: Final = 1000
_SHRINKS: Final = 10
"""The most trims and compactions of one plan."""
_PAUSE_S: Final = 1.0
_RUN: Final = "teamwork"


def _add_tasks(plan: Draft) -> None:
    for task in TASKS:
        plan.board("tasks").add(task)


def _hand_in(task: str, plan: Draft) -> str:
    plan.list("findings").append([task, finding := WITNESS.get().unique()])
    plan.counter("done").add(1)
    return finding


@tallystick.workflow(name="workload-member", max_recoveries=_RECOVERIES)
async def member(agent: Agent, team: str) -> None:
    for task in TASKS:
        try:
            claim = await agent.claim(team, "tasks", task)
        except Conflict:
            continue
        if task == TASKS[0]:
            await agent.sleep(3)  # The claim must outlast a suspension.
        finding = await agent.edit_context(team, partial(_hand_in, task))
        await claim.finish()
        WITNESS.get().tell("finished", agent, team, task, finding)
    await agent.wait_for(agent.client.agent(team), path="/is_over", equals=True)


@tallystick.workflow(name="workload-lead", max_recoveries=_RECOVERIES)
async def lead(agent: Agent) -> None:
    team, client = agent.name, agent.client
    await agent.edit_context(team, _add_tasks)
    members = [await client.agent(f"{team}-{number}").start(member, team) for number in range(MEMBERS)]
    await agent.wait_for(client.context(team), path="/done", equals=len(TASKS))
    await agent.update({"is_over": True})
    await agent.results(members)


@tallystick.workflow(name="workload-read-plan", max_recoveries=_RECOVERIES)
async def read_plan(agent: Agent, team: str) -> dict[str, Any]:
    return await agent.read_context(team)


TEAM_WORKFLOWS: Final = (lead, member, read_plan)


class Teams:
    """Starts one team after the other.

    Attributes:
        leads: the run of each team's lead.
    """

    def __init__(self, client: Client, rng: random.Random) -> None:
        self._client, self._rng = client, rng
        self._is_finishing = False
        self._has_ended = asyncio.Event()
        self.leads: list[RunHandle[None]] = []

    async def run(self) -> None:
        """Work until `finish` is called, and then wait to be cancelled."""
        while not self._is_finishing:
            run = await answered(partial(self._client.agent(f"team-{len(self.leads)}").start, lead, id=_RUN))
            self.leads.append(run)
            plan, looks = self._client.stored_context(run.agent), itertools.count()
            while not (await answered(run.status)).has_ended:
                await asyncio.sleep(self._rng.expovariate(1 / _PAUSE_S))
                if next(looks) < _SHRINKS:
                    with suppress(NotFound, Conflict, Unavailable, Undecided):
                        await self._rng.choice((plan.trim, plan.compact))()
        self._has_ended.set()
        await asyncio.Event().wait()

    async def finish(
        self, patience_s: float, facts: Callable[[], Sequence[Fact]], *, has_lost_documents: bool = False
    ) -> list[str]:
        """Let the last team end once the faults are over, and return the violated guarantees.

        Args:
            has_lost_documents: a node's disk has lost edits, so even acknowledged findings may be missing.
        """
        self._is_finishing = True
        with suppress(TimeoutError):
            await asyncio.wait_for(self._has_ended.wait(), patience_s)
        complaints: list[str] = []
        for run in self.leads:
            info = await answered(run.info)
            reader = self._client.agent(f"{run.agent}-reader")
            reading = await answered(partial(reader.start, read_plan, run.agent, id=_RUN))
            plan = await reading.result(timeout_s=patience_s)
            finished = [fact for fact in facts() if fact.kind == "finished" and fact.site == run.agent]
            complaints += _doubled(run.agent, plan, finished)
            found = {tuple(each) for each in plan.get("findings", ())}
            reported = {(fact.action, fact.value) for fact in finished}
            if has_lost_documents and (found < reported or await self._has_undecided_edit(run.agent)):
                await answered(run.cancel)
            elif info.status is not RunStatus.DONE:
                complaints.append(f"team: {run.agent} is {info.status} ({info.error or info.detail}) with {plan}")
            elif found != reported or len(found) != len(TASKS):
                complaints.append(f"team: the members of {run.agent} have added {reported}, and the plan is {plan}")
        return complaints

    async def _has_undecided_edit(self, team: str) -> bool:
        failed = [run async for run in self._client.runs(status="failed")]
        return any(f"an edit of context {team!r} may have been stored" in run.error for run in failed)


def _doubled(team: str, plan: dict[str, Any], finished: Sequence[Fact]) -> Iterator[str]:
    findings = Counter(task for task, _ in plan.get("findings", ()))
    if findings.total() != len(findings) or plan.get("done", 0) != len(findings):
        yield f"team: the plan of {team} has an edit twice or in part: {plan}"
    for task in TASKS:
        if len(runs := {fact.agent for fact in finished if fact.action == task}) > 1:
            yield f"team: {task} of {team} was finished by {sorted(runs)}"
