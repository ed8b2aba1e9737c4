"""Clients that use workflows. Each repeats a call until the cluster answers, so every outcome is known in the end."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from tallystick import Client, NotFound, OutputEvent, Question, RunHandle, RunInfo, RunStatus
from tallystick.errors import Conflict, StaleOwner, Unavailable, Undecided
from tests.seeds.workflows.jobs import FOREVER_S, RELAYED, Fact, job, relay, tick

NAMESPACE: Final = "workflows"
MAILED: Final = ("mailed-0", "mailed-1", "mailed-2")
"""Agents that get messages. Their runs are not cancelled by force, which may drop a message that was just taken."""
INTERRUPTED: Final = "interrupted"
AGENTS: Final = (*MAILED, INTERRUPTED, "plain-0", "plain-1")
SCHEDULED: Final = "scheduled"
PERIOD_S: Final = 3

_ACTIONS: Final = ("write", "write", "read", "speak", "speak", "emit", "gamble", "sleep 0.5", "sleep 3", "ask", "child")
_RECEIVES: Final = ("receive", "receive", "receive", "receive 0", "receive 0.5", "receive 3") * 2
_START_S: Final = 0.8
"""Average time between two starts."""
_CHAIN_S: Final = 3.0
_SEND_S: Final = 1.0
_RELEASE_S: Final = 2.0
_AGAIN_S: Final = 0.2
_UNENDED_MOST: Final = 14


@dataclass
class Story:
    """One run, and what its user did and saw.

    Attributes:
        at_s: true time before the first attempt to start it.
        cancels: whether the user cancels it.
        retries: how often the user has called `retry`.
        output: what a reader got who reconnects often.
        ends: the run whenever it was seen to have ended.
    """

    agent: str
    name: str
    actions: list[str]
    at_s: float
    delay_s: float | None = None
    timeout_s: float | None = None
    cancels: bool = False
    retries: int = 0
    output: list[OutputEvent] = field(default_factory=list)
    ends: list[RunInfo] = field(default_factory=list)


@dataclass
class WorkflowRecords:
    """What the executions have reported, what the users did, and the messages of each agent in their order."""

    facts: list[Fact] = field(default_factory=list)
    complaints: list[str] = field(default_factory=list)
    stories: list[Story] = field(default_factory=list)
    sent: defaultdict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    stored_s: dict[str, float] = field(default_factory=dict)
    """The true time by which each message was stored."""

    def taken(self, agent: str) -> list[Fact]:
        """Return the first report of each site that has got a message, oldest first."""
        first: dict[str, Fact] = {}
        for fact in sorted(self.facts, key=lambda fact: fact.at_s):
            if fact.agent == agent and fact.action.startswith("receive") and fact.value is not None:
                first.setdefault(fact.site, fact)
        return list(first.values())


class Stuck(Exception):
    """Something does not end, although the cluster and the workers are healthy."""


async def answered[T](call: Callable[[], Awaitable[T]]) -> T:
    """Repeat a call until the cluster answers it."""
    while True:
        with suppress(Unavailable, Undecided):
            return await call()
        await asyncio.sleep(_AGAIN_S)


class Users:
    """All users of one cluster. `run` works until `finish` has returned.

    Args:
        clock: true time.
    """

    def __init__(
        self, client: Client, records: WorkflowRecords, rng: random.Random, clock: Callable[[], float]
    ) -> None:
        self._client, self._records, self._rng, self._clock = client, records, rng, clock
        self._unended: dict[str, Story] = {}
        self._sending = Counter[str]()
        self._numbers = itertools.count()
        self._is_finishing = False
        self._is_scheduled = asyncio.Event()
        self._has_finished = asyncio.Event()

    async def run(self) -> None:
        """Start runs, send messages and answer questions."""
        async with asyncio.TaskGroup() as self._tasks:
            endless = [self._tasks.create_task(each) for each in (self._answer_all(), *map(self._mail, MAILED))]
            self._tasks.create_task(self._schedule())
            self._tasks.create_task(self._release_leases(random.Random(self._rng.random())))
            self._chains = self._tasks.create_task(self._cancel_chains())
            while not self._is_finishing:
                if len(self._unended) < _UNENDED_MOST:
                    self._begin(self._drawn_story())
                await asyncio.sleep(self._rng.expovariate(1 / _START_S))
            await self._has_finished.wait()
            for task in endless:
                task.cancel()

    def slow_down(self) -> None:
        """Start no more runs, and send only the messages that runs wait for."""
        self._is_finishing = True

    async def finish(self, patience_s: float) -> None:
        """Let all runs end and empty the inboxes, once the faults are over.

        Raises:
            Stuck: no run has ended for `patience_s`.
        """
        self.slow_down()
        await self._until_all_end(patience_s)
        for agent in MAILED:
            left = len(self._records.sent[agent]) - len(self._records.taken(agent))
            self._begin(Story(agent, f"last-{agent}", ["receive 0"] * (left + 1), self._clock()))
        await self._until_all_end(patience_s)
        try:
            async with asyncio.timeout(patience_s):
                await self._end_schedule()
                await asyncio.wait([self._chains])
        except TimeoutError:
            raise Stuck("the schedule starts no further run, or its runs or a child do not end") from None
        self._has_finished.set()

    def _drawn_story(self) -> Story:
        rng = self._rng
        agent = rng.choice(AGENTS)
        actions = rng.choices((*_ACTIONS, *_RECEIVES) if agent in MAILED else _ACTIONS, k=rng.randint(2, 4))
        story = Story(agent, f"job-{next(self._numbers)}", actions, self._clock(), cancels=rng.random() < 0.25)
        story.delay_s = rng.uniform(0.5, 4.0) if rng.random() < 0.15 else None
        story.timeout_s = rng.uniform(0.5, 4.0) if rng.random() < 0.15 else None
        if (story.cancels or story.timeout_s) and "gamble" not in actions and rng.random() < 0.5:
            actions.append(f"sleep {FOREVER_S}")  # Only the cancel or the timeout ends this run.
        return story

    def _begin(self, story: Story) -> None:
        self._records.stories.append(story)
        self._unended[story.name] = story
        self._tasks.create_task(self._live(story, random.Random(self._rng.random())))

    async def _live(self, story: Story, rng: random.Random) -> None:
        start = partial(
            self._client.agent(story.agent).start,
            job,
            story.name,
            story.actions,
            id=story.name,
            at=story.delay_s,
            timeout=story.timeout_s,
            if_busy="interrupt" if story.agent == INTERRUPTED else "queue",
        )
        run = await answered(start)
        async with asyncio.TaskGroup() as beside:
            if story.cancels:
                force = story.agent not in MAILED and rng.random() < 0.3
                beside.create_task(_after(rng.uniform(0.0, 4.0), partial(run.cancel, force=force)))
            if rng.random() < 0.3:
                beside.create_task(_after(rng.uniform(0.0, 4.0), start))
            while await self._followed(story, run, rng) is RunStatus.FAILED and "ServiceDown" in story.ends[-1].error:
                with suppress(Conflict):  # An attempt without an answer has already retried it.
                    await answered(partial(_retry, story, run))
        if rng.random() < 0.3:  # Neither changes a run that has ended.
            await answered(rng.choice((start, run.cancel)))
        del self._unended[story.name]

    async def _followed(self, story: Story, run: RunHandle[Any], rng: random.Random) -> RunStatus:
        """Read the output up to an end, over many connections, and return the status that the run has then."""
        while True:
            after = story.output[-1].seq if story.output else None
            with suppress(Unavailable):
                async with aclosing(run.output(after=after)) as events:
                    async for event in events:
                        story.output.append(event)
                        if rng.random() < 0.3:
                            break
            if story.output and story.output[-1].kind == "end":
                info = await answered(run.info)
                if info.status.has_ended:
                    story.ends.append(info)
                    if info.status == story.output[-1].value:
                        return info.status
            await asyncio.sleep(rng.uniform(0.0, _AGAIN_S))

    async def _mail(self, agent: str) -> None:
        """Send one message after the other. In the end none is sent in vain, since it would hide a lost wake-up."""
        rng, sent = random.Random(self._rng.random()), self._records.sent[agent]
        while True:
            await asyncio.sleep(rng.expovariate(1 / _SEND_S) * (1 if self._is_finishing else len(MAILED)))
            if self._is_finishing and (len(self._records.taken(agent)) < len(sent) or not self._awaits_message(agent)):
                continue
            sent.append(f"{agent}.{len(sent)}")
            self._sending[agent] += 1
            for _ in range(rng.choice((1, 1, 2))):
                await answered(partial(self._client.agent(agent).send, sent[-1], key=sent[-1]))
                self._records.stored_s.setdefault(sent[-1], self._clock())
            self._sending[agent] -= 1

    def _awaits_message(self, agent: str) -> bool:
        facts = [fact for fact in self._records.facts if fact.agent == agent and fact.action == "receive"]
        open_sites = {fact.site for fact in facts} - {fact.site for fact in facts if fact.kind == "got"}
        return any(site.partition(":")[0] in self._unended for site in open_sites)

    async def _answer_all(self) -> None:
        known = set[str]()
        while True:
            with suppress(Unavailable):
                async with aclosing(self._client.questions(follow=True)) as questions:
                    async for question in questions:
                        if question.id not in known:
                            known.add(question.id)
                            self._tasks.create_task(self._answer(question, self._rng.choice((0.1, 2.0, 3.0))))
            await asyncio.sleep(_AGAIN_S)

    async def _answer(self, question: Question, after_s: float) -> None:
        with suppress(NotFound, Conflict):  # Its run was cancelled, or an earlier attempt has answered.
            await _after(after_s, partial(self._client.answer, question.id, question.value, agent=question.agent))

    async def _release_leases(self, rng: random.Random) -> None:
        """Do as an operator who wrongly thinks that a worker is dead. It goes on writing until a node refuses that."""
        while not self._is_finishing:
            await asyncio.sleep(rng.expovariate(1 / _RELEASE_S))
            with suppress(Unavailable, Undecided, StaleOwner):
                if held := [lease async for lease in self._client.leases()]:
                    lease = rng.choice(held)
                    await self._client.agent(lease.agent).release_lease(lease.epoch)

    async def _cancel_chains(self) -> None:
        """Cancel runs behind children that have ended. A run that a cancel misses never ends."""
        for number in itertools.count():
            names = [f"relay-{number}-{place}" for place in range(4 + number % 3)]
            first, *middle, last, planned = (self._client.agent(name).get_run(RELAYED) for name in names)
            await answered(partial(self._client.agent(names[0]).start, relay, names[1:], stays=True, id=RELAYED))
            for run in middle:
                await _until_ended(run)
            await answered(first.cancel)
            await _until_ended(last)
            if (status := await answered(planned.status)) is not RunStatus.QUEUED:
                has_begun = (await answered(planned.info)).started is not None
                promise, wrong = ("timers", "began before its time") if has_begun else ("ends", f"is {status}")
                self._records.complaints.append(f"{promise}: the planned run of {planned.agent} {wrong}")
            await answered(partial(middle[0].cancel, descendants=True))
            await _until_ended(planned)
            await asyncio.sleep(_CHAIN_S)
            if self._is_finishing:
                return

    async def _schedule(self) -> None:
        """Set the schedule again and again, as a program does at each of its starts."""
        schedule = partial(self._client.agent(SCHEDULED).schedule, "ticks", tick, cron=f"*/{PERIOD_S} * * * * *")
        await answered(schedule)
        while not self._is_finishing:
            await _after(self._rng.uniform(0.0, 2 * PERIOD_S), schedule)
        self._is_scheduled.set()

    async def _end_schedule(self) -> None:
        async def listed(**options: Any) -> list[RunInfo]:
            return [run async for run in self._client.runs(**options)]

        await self._is_scheduled.wait()
        ticks = partial(listed, workflow=tick.name)
        before = len(await answered(ticks))
        while len(await answered(ticks)) == before:  # noqa: ASYNC110 - polling
            await asyncio.sleep(_AGAIN_S)
        await answered(partial(self._client.agent(SCHEDULED).unschedule, "ticks"))
        while await answered(partial(listed, status=("queued", "running", "waiting"))):  # noqa: ASYNC110
            await asyncio.sleep(_AGAIN_S)

    async def _until_all_end(self, patience_s: float) -> None:
        count, changed_s = len(self._unended), self._clock()
        while self._unended or self._sending.total():
            await asyncio.sleep(_AGAIN_S)
            if len(self._unended) != count:
                count, changed_s = len(self._unended), self._clock()
            elif self._clock() > changed_s + patience_s:
                raise Stuck("; ".join([await self._described(each) for each in list(self._unended.values())[:5]]))

    async def _described(self, story: Story) -> str:
        try:
            info = await self._client.agent(story.agent).get_run(story.name).info()
        except (NotFound, Unavailable) as error:
            return f"{story.name} of {story.agent}: {error}"
        return f"{story.name} of {story.agent} with {story.actions} is {info.status} ({info.detail or info.worker})"


async def _after(seconds: float, call: Callable[[], Awaitable[object]]) -> None:
    await asyncio.sleep(seconds)
    await answered(call)


async def _until_ended(run: RunHandle[Any]) -> None:
    while True:
        with suppress(NotFound):  # Its parent has yet to start it.
            if (await answered(run.status)).has_ended:
                return
        await asyncio.sleep(2 * _AGAIN_S)


async def _retry(story: Story, run: RunHandle[Any]) -> None:
    story.retries += 1
    await run.retry()
