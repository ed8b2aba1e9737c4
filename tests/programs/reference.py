"""Checks that a history is that of one uninterrupted execution.

The reference executes the program once, without Tallystick. Each of its calls gets the last answer that the service
gave at that site. It must make exactly the calls that the real processes made between them, with the same arguments
and outcomes.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

from tests.programs.execution import FAILURES, Calls, Place, ServiceError, caught, execute, outcome_of
from tests.programs.program import WAITS, Block
from tests.programs.world import CLEANUP, Effect, World


class Broken(Exception):
    """A promise was broken. The text begins with one word for the kind."""


def check_so_far(world: World) -> None:
    """Raise `Broken` if the processes of an unfinished run already contradict each other."""
    if world.has_alarm:
        raise Broken("alarm: the program makes the same calls, but got a warning, a hold or a Conflict")
    for site, outcomes in world.seen.items():
        if len(outcomes) > 1:
            raise Broken(f"outcome: {site} had several: {sorted(outcomes)}")
    for site, effects in world.effects.items():
        _check_repeats(site, effects, world)
    taken = [outcome for site, (outcome,) in world.seen.items() if site in world.receivers and outcome]
    if taken != world.sent[: len(taken)]:
        raise Broken(f"messages: the program took {taken}")


async def check(program: Block, world: World, states: Mapping[str, list[str]]) -> None:
    """Raise `Broken` unless the history of a finished run, and the states that it wrote, are right."""
    _check_shared_keys(world)
    # A stalled call looks the same whether its time limit or the run's cancel has ended it, so one reading has to fit.
    stalled = sum(world.kinds.get(site) == "stalled" for site in world.cancelled) if world.has_replaced_cancel else 0
    for timeouts in range(stalled, 0, -1):
        with suppress(Broken):
            return await _check_execution(program, world, states, timeouts)
    return await _check_execution(program, world, states, 0)


async def _check_execution(program: Block, world: World, states: Mapping[str, list[str]], timeouts: int) -> None:
    reference = _Reference(world, timeouts)
    await caught(execute(program, reference, Place()))
    # The end of an execution can cancel the code too, but its cleanup must then have no effect.
    if others := (world.calls.keys() - {CLEANUP} | world.effects.keys()) - reference.sites:
        raise Broken(f"way: one execution would not have called {sorted(others)}")
    for agent in states.keys() | reference.written.keys():
        found, written = states.get(agent, []), reference.written[agent]
        if sorted(found) != sorted(written) or found != [each for each in world.outcomes if each in written]:
            raise Broken(f"state: {agent} has {found}, and its steps wrote {written}")


def _check_shared_keys(world: World) -> None:
    """A key is passed on only to an equal call, and only by one that has failed or whose outer step has."""
    failed = world.cancelled | {site for site, outcomes in world.seen.items() if any("Error" in x for x in outcomes)}
    failed |= {site for site, effects in world.effects.items() if any(each.has_failed for each in effects)}
    keyed = {site: effects[0] for site, effects in world.effects.items() if effects[0].key}
    keepers = Counter(each.key for site, each in keyed.items() if failed.isdisjoint([site, *world.around[site]]))
    requests = Counter(key for key, _ in {(each.key, each.argument) for each in keyed.values()})
    if max([*keepers.values(), *requests.values()], default=1) > 1:
        raise Broken("key: two sites have the same one")


def _check_repeats(site: str, effects: list[Effect], world: World) -> None:
    if any(effect.is_repeat for effect in effects):
        raise Broken(f"repeat: {site} ran again after the program had learned its outcome")
    if len({effect.key for effect in effects}) > 1:
        raise Broken(f"key: {site} had several")
    if effects[0].kind == "once_unkeyed" and len(effects) > 1 + world.denials[site]:
        raise Broken(f"repeat: {site} ran again, and no person said that it had not happened")


class _Reference:
    """The calls of one execution, in which `timeouts` stalled calls run into their limits before a cancel can come."""

    is_dead = False

    def __init__(self, world: World, timeouts: int) -> None:
        self._world, self._timeouts = world, timeouts
        self._has_got_cancel = False
        self._used_answers: set[str] = set()
        self.sites: set[str] = set()
        self.written: defaultdict[str, list[str]] = defaultdict(list)

    async def call(self, kind: str, site: str, argument: str) -> str | None:
        return await self._compared(site, argument, self._call(kind, site, argument))

    async def enter(self, _kind: str, site: str, argument: str, body: Callable[[Calls], Awaitable[str]]) -> str:
        return await self._compared(site, argument, body(self))

    async def is_done(self, _kind: str, _site: str) -> bool:
        return False

    async def work(self) -> None:
        pass

    def winner(self, site: str, _first: str) -> str:
        return self._seen(site)

    async def _compared(self, site: str, argument: str, calling: Awaitable[str]) -> str:
        self.sites.add(site)
        try:
            outcome = await calling
        except FAILURES as error:
            self._compare(site, argument, outcome_of(error))
            raise
        self._compare(site, argument, outcome)
        return outcome

    def _compare(self, site: str, argument: str, outcome: str) -> None:
        arguments = self._world.calls[site] | {effect.argument for effect in self._world.effects.get(site, ())}
        if arguments != {argument}:
            raise Broken(f"arguments: {site} got {sorted(arguments)}, and not only {argument!r}")
        if self._world.seen.get(site, {outcome}) != {outcome}:
            raise Broken(f"outcome: {site} gave {self._seen(site)!r}, and not {outcome!r}")

    async def _call(self, kind: str, site: str, argument: str) -> str:
        if kind == "stalled" and self._timeouts:
            self._timeouts -= 1
        elif self._world.has_replaced_cancel and site not in self._world.seen and not self._has_got_cancel:
            self._has_got_cancel = True  # It has come at the next call that never ended.
            raise asyncio.CancelledError
        if kind == "stalled":
            await asyncio.Event().wait()
        if site in self._world.cancelled and site not in self._world.seen:  # A `TaskGroup` has cut it off.
            raise asyncio.CancelledError
        if kind.startswith("ask"):
            return self._answer(site, argument)
        if kind in WAITS:
            seen = self._seen(site)
            if kind == "receive" and not seen:
                raise Broken(f"outcome: {site} has no timeout, and got no message")
            return seen if kind.startswith("receive") else ""
        if site not in self._world.effects:
            raise Broken(f"outcome: {site} never ran, but one execution would have run it")
        effect = self._world.effects[site][-1]
        if effect.has_failed:
            raise ServiceError(effect.outcome)
        if kind == "state":
            self.written[effect.agent].append(effect.outcome)
        return "" if kind == "once_unkeyed" else effect.outcome

    def _answer(self, site: str, question: str) -> str:
        answer = self._seen(site)
        if answer == "timeout":
            raise TimeoutError
        if self._world.answers.get(answer) != question or answer in self._used_answers:
            raise Broken(f"outcome: {site} got {answer}, which was given to another question")
        self._used_answers.add(answer)
        return answer

    def _seen(self, site: str) -> str:
        if site not in self._world.seen:
            raise Broken(f"way: {site} never ended, but one execution would have ended it")
        return min(self._world.seen[site])
