"""All that is outside a program: services that fail and never give the same answer twice, and a person."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import dataclass
from random import Random

from tallystick import Agent, Client, NotFound, Question

TIMEOUT_S = 0.2
"""The time limit of questions that have one."""

LONG_S = 2.5
"""A workflow that waits for so long gives up its worker."""
SLEEPS_S = {"sleep": 0.05, "long_sleep": LONG_S}

CLEANUP = "cleanup"
"""The site of the step that a cancelled workflow calls."""

_STALLED_S = 3600.0
_FAILING_SHARE = 0.3
_SAME_SHARE = 0.8
"""The share of repeated requests that end as the last one did. Otherwise few failures would outlast their kills."""


@dataclass(frozen=True, slots=True)
class Effect:
    """One request to a service.

    Attributes:
        outcome: the answer, or the text of the failure.
        is_repeat: the program had already learned the outcome of its site, or had acted on its timeout.
    """

    agent: str
    kind: str
    argument: str
    key: str
    outcome: str
    has_failed: bool
    is_repeat: bool


class World:
    """The services and the person of one history, with a record of what they and the program did.

    Attributes:
        works: whether services have stopped failing, and the person answers at once.
        has_alarm: whether a run has stored a warning or a hold about its replay, or has raised `Conflict`.
        has_replaced_cancel: whether a call has failed in a cleanup, so that its error took the place of a cancel.
        version: of the source. Each has another comment, and from 1 on the steps have an optional parameter.
        effects: by site.
        calls: by site, the arguments with which the program has called it.
        seen: by site, the outcomes that the program has learned.
        cancelled: the sites whose calls have ended with `CancelledError`.
        given_up: the stalled ones among them after which the program has sent another request.
        around: by site, the sites of the steps that it is inside.
        in_handlers: the sites that were called while the program handled an error.
        outcomes: of all requests, in their order.
        answers: the question of each answer.
        denials: by site, how often the person said that a step did not happen.
        due_s: by site, the earliest time at which its sleep may end.
        sent: the messages to the program, in their order.
        receivers: the sites that have called `receive`.
        lines: all of this in its order, for people.
    """

    def __init__(self, seed: str, late_s: float = 1.5 * TIMEOUT_S) -> None:
        self._seed = seed
        self._late_s = late_s
        self.works = False
        self.has_alarm = self.has_replaced_cancel = False
        self.version = 0
        self.effects: defaultdict[str, list[Effect]] = defaultdict(list)
        self.calls: defaultdict[str, set[str]] = defaultdict(set)
        self.kinds: dict[str, str] = {}
        self.seen: defaultdict[str, set[str]] = defaultdict(set)
        self.cancelled: set[str] = set()
        self.given_up: set[str] = set()
        self.around: dict[str, tuple[str, ...]] = {}
        self.in_handlers: set[str] = set()
        self.outcomes: list[str] = []
        self.answers: dict[str, str] = {}
        self.denials = Counter[str]()
        self.due_s: dict[str, float] = {}
        self.sent: list[str] = []
        self.receivers: set[str] = set()
        self._unsent = asyncio.Queue[str]()
        self.lines: list[str] = []
        self._asked = Counter[str]()

    def request(self, site: str, agent: str, kind: str, argument: str, key: str) -> tuple[Effect, float]:
        """Let a service handle a request. Return what it did, and how long its answer takes."""
        earlier = self.effects[site]
        rng = Random(f"{self._seed} {site} {len(earlier)}")
        has_failed = earlier[-1].has_failed if earlier and rng.random() < _SAME_SHARE else rng.random() < _FAILING_SHARE
        outcome, has_failed = f"{site}-{len(earlier)}", has_failed and not self.works
        for known in earlier:
            if key and known.key == key and not known.has_failed:
                outcome, has_failed = known.outcome, False
        earlier.append(
            Effect(agent, kind, argument, key, outcome, has_failed, site in self.seen or site in self.given_up)
        )
        self.outcomes.append(outcome)
        self.lines.append(f"  effect {site} {kind}({argument}) {'fails' if has_failed else 'gives'} {outcome}")
        return earlier[-1], _STALLED_S if self.kinds[site] == "stalled" else rng.choice((0.0, 0.0, 0.001, 0.003, 0.02))

    def thread_jobs(self) -> int:
        """Return how many jobs a piece of work on a thread has this time."""
        return Random(f"{self._seed} {len(self.lines)}").choice((1, 4, 30))

    def see(self, site: str, outcome: str) -> None:
        """Record what the program has learned."""
        self.seen[site].add(outcome)
        self.lines.append(f"  {site} -> {outcome}")

    def expect_message(self, site: str) -> None:
        """Have one message sent for each site that receives."""
        if site not in self.receivers:
            self.receivers.add(site)
            self._unsent.put_nowait(site)

    async def send_all(self, agent: Agent) -> None:
        """Send the messages until cancelled, some of them late."""
        while True:
            is_late = Random(f"{self._seed} {await self._unsent.get()}").random() < 0.5
            await asyncio.sleep(self._late_s if is_late else 0.01)
            self.sent.append(f"message-{len(self.sent)}")
            await agent.send(self.sent[-1])
            self.lines.append(f"  sent {self.sent[-1]}")

    async def answer(self, client: Client, question: Question) -> None:
        """Answer a question, perhaps only after its time limit. The person knows whether a step has happened."""
        asked = str(question.value)
        self._asked[asked] += 1
        value: str | bool
        if asked.startswith("Did "):
            site = asked.split()[1].rpartition(":")[2]
            value = any(not effect.has_failed for effect in self.effects.get(site, ()))
            self.denials[site] += not value
        else:
            value = f"answer-{len(self.answers)}"
            self.answers[value] = asked
            is_late = Random(f"{self._seed} {asked} {self._asked[asked]}").random() < 0.5 and not self.works
            await asyncio.sleep(self._late_s if is_late else 0.01)
        with suppress(NotFound):  # its run has ended
            await client.answer(question.id, value, agent=question.agent)
            self.lines.append(f"  person: {asked[:40]!r} {value}")
