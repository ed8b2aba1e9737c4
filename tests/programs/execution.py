"""Executes a program. Its calls go to Tallystick, or to the reference that checks a history.

Each call has a *site*: the number of its statement and the rounds of the loops around it. The site is no argument, so
Tallystick can't tell equal calls apart by it, but the checks can.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, replace
from typing import Protocol

from tests.programs.program import CALLS, ROUNDS, Block, Statement

type _Task = asyncio.Task[str]

LIMIT_S = 0.5
"""The time limit of `wait_for`."""


class ServiceError(ConnectionError):
    """A service has failed. Each failure has its own text."""


class OwnError(Exception):
    """The program gives up by itself."""


FAILURES = (ServiceError, TimeoutError, OwnError)
"""The errors that programs catch."""


@dataclass(frozen=True, slots=True)
class Place:
    """Where a statement is executed.

    Attributes:
        rounds: of the loops around it.
        lane: an argument of all calls, since the guide asks for different arguments in parallel tasks.
        handled: the error of the innermost handler.
    """

    rounds: str = ""
    lane: str = ""
    handled: Exception | None = None

    def site(self, statement: Statement) -> str:
        return f"s{statement.number}{self.rounds}"

    def in_lane(self, name: str) -> Place:
        return replace(self, lane=self.lane + name)

    def in_round(self, number: int) -> Place:
        return replace(self, rounds=f"{self.rounds}.{number}")


class Calls(Protocol):
    """What a program calls."""

    is_dead: bool

    async def call(self, kind: str, site: str, argument: str) -> str | None:
        """Call a step, or ask a question."""

    async def enter(self, kind: str, site: str, argument: str, body: Callable[[Calls], Awaitable[str]]) -> str:
        """Execute a body as a child run, or inside a step."""

    async def is_done(self, kind: str, site: str) -> bool:
        """Return whether the step at a site has happened."""

    async def is_patched(self, site: str) -> bool:
        """Return whether the run takes the code that an edit has added at a site."""

    async def work(self) -> None:
        """Wait for a thread that makes no call. It takes another time in each execution."""

    def winner(self, site: str, first: str) -> str:
        """Return which call has won a race, given the one that returned first."""


def outcome_of(error: BaseException) -> str:
    """Return what a program learns from an error."""
    return "timeout" if isinstance(error, TimeoutError) else f"{type(error).__name__}:{error}"


async def execute(block: Block, calls: Calls, place: Place, last: str = "") -> str:
    """Execute a block, and return the outcome of its last statement."""
    for statement in block:
        if statement.kind in CALLS:
            argument = f"{place.lane}/{last if statement.takes_last else ''}"
            argument += statement.extra.format(site=place.site(statement))
            last = await calls.call(statement.kind, place.site(statement), argument) or last
        else:
            last = await _STATEMENTS[statement.kind](statement, calls, place, last)
    return last


async def caught(body: Awaitable[str]) -> str:
    """Return the outcome of a body, even if it fails."""
    try:
        return await body
    except FAILURES as error:
        return outcome_of(error)


async def _try(statement: Statement, calls: Calls, place: Place, last: str) -> str:
    try:
        return await execute(statement.blocks[0], calls, place, last)
    except FAILURES as error:
        return await execute(statement.blocks[1], calls, replace(place, handled=error), outcome_of(error))


async def _finally(statement: Statement, calls: Calls, place: Place, last: str) -> str:
    try:
        return await execute(statement.blocks[0], calls, place, last)
    finally:
        if not calls.is_dead:  # the simulation cancels the tasks of killed programs when it ends
            await execute(statement.blocks[1], calls, place, last)


async def _raise(_statement: Statement, _calls: Calls, place: Place, _last: str) -> str:
    """A bare `raise` won't do: between a cancel and the next wait, Python hides the errors that callers handle."""
    assert place.handled is not None
    raise place.handled


async def _raise_own(statement: Statement, _calls: Calls, place: Place, _last: str) -> str:
    raise OwnError(place.site(statement))


async def _if(statement: Statement, calls: Calls, place: Place, last: str) -> str:
    return await execute(statement.blocks[sum(last.encode()) % 2], calls, place, last)


async def _loop(statement: Statement, calls: Calls, place: Place, last: str) -> str:
    for number in range(ROUNDS):
        last = await execute(statement.blocks[0], calls, place.in_round(number), last)
    return last


async def _done(statement: Statement, calls: Calls, place: Place, last: str) -> str:
    """The loop of the guide: it asks `done` inside, and the step that happens once is the last in its block."""
    body, (final,) = statement.blocks
    for number in range(ROUNDS):
        inner = place.in_round(number)
        if not await calls.is_done(final.kind, inner.site(final)):
            await caught(execute((*body, final), calls, inner, last))
    return last


async def _gather(statement: Statement, calls: Calls, place: Place, last: str) -> str:
    return await _all(execute(block, calls, place.in_lane(f"g{at}"), last) for at, block in enumerate(statement.blocks))


async def _semaphore(statement: Statement, calls: Calls, place: Place, last: str) -> str:
    semaphore = asyncio.Semaphore(1 + statement.number % 2)

    async def limited(at: int, block: Block) -> str:
        async with semaphore:
            return await execute(block, calls, place.in_lane(f"m{at}"), last)

    return await _all(limited(at, block) for at, block in enumerate(statement.blocks))


async def _all(branches: Iterable[Awaitable[str]]) -> str:
    outcomes = await asyncio.gather(*branches, return_exceptions=True)
    for outcome in outcomes:
        if isinstance(outcome, BaseException):
            raise outcome
    return "+".join(map(str, outcomes))


async def _compete(at: int, block: Block, calls: Calls, place: Place, last: str) -> str:
    return f"{at}={await caught(execute(block, calls, place.in_lane(f'r{at}'), last))}"


async def _race(statement: Statement, calls: Calls, place: Place, last: str) -> str:
    """Make calls at once, and go on with the one that ended first."""
    ended = []

    async def compete(at: int, block: Block) -> None:
        ended.append(await _compete(at, block, calls, place, last))

    await asyncio.gather(*(compete(at, block) for at, block in enumerate(statement.blocks)))
    return calls.winner(place.site(statement), ended[0])


async def _beside(
    statement: Statement, calls: Calls, place: Place, last: str, body: Callable[[list[_Task]], Awaitable[str]]
) -> str:
    """Give a body a task for each block but the last, and leave none of them behind."""
    blocks = enumerate(statement.blocks[:-1])
    tasks = [asyncio.create_task(_compete(at, block, calls, place, last)) for at, block in blocks]
    try:
        outcome = await body(tasks)
        await asyncio.wait(tasks)
    except asyncio.CancelledError:
        for task in tasks:
            task.cancel()
        raise
    finally:
        if not calls.is_dead:
            await asyncio.gather(*tasks, return_exceptions=True)
    for task in tasks:
        task.result()
    return outcome


async def _wait(statement: Statement, calls: Calls, place: Place, last: str) -> str:
    """Execute the last block as soon as one of the others has ended, beside those that haven't."""

    async def after_first(tasks: list[_Task]) -> str:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        first = calls.winner(place.site(statement), "&".join(sorted(task.result() for task in done)))
        return await caught(execute(statement.blocks[-1], calls, place.in_lane("w"), first))

    return await _beside(statement, calls, place, last, after_first)


async def _as_completed(statement: Statement, calls: Calls, place: Place, last: str) -> str:
    """Execute the last block for each of the others, in the order in which they end."""

    async def after_each(tasks: list[_Task]) -> str:
        for number, ended in enumerate(asyncio.as_completed(tasks)):
            inner = place.in_lane("w").in_round(number)
            outcome = calls.winner(inner.site(statement), await ended)
            outcome = await caught(execute(statement.blocks[-1], calls, inner, outcome))
        return outcome

    return await _beside(statement, calls, place, last, after_each)


async def _wait_for(statement: Statement, calls: Calls, place: Place, last: str) -> str:
    """The second block is the fallback."""
    try:
        return await asyncio.wait_for(execute(statement.blocks[0], calls, place, last), LIMIT_S)
    except TimeoutError:
        return await execute(statement.blocks[1], calls, place, "timeout")


async def _task_group(statement: Statement, calls: Calls, place: Place, last: str) -> str:
    """The first failure cuts off the calls of the other tasks. Every execution must have got equally far by then."""
    outcomes = [last] * len(statement.blocks)

    async def work(at: int, block: Block) -> None:
        for each in block:
            outcomes[at] = await execute((each,), calls, place.in_lane(f"t{at}"), outcomes[at])

    try:
        async with asyncio.TaskGroup() as group:
            for at, block in enumerate(statement.blocks):
                group.create_task(work(at, block))
    except BaseExceptionGroup as failed:
        errors = sorted(failed.exceptions, key=lambda error: isinstance(error, FAILURES))
        if isinstance(errors[0], FAILURES):
            calls.winner(place.site(statement), "+".join([*outcomes, *map(outcome_of, errors)]))
    else:
        return "+".join(outcomes)
    raise errors[0]


async def _thread(statement: Statement, calls: Calls, place: Place, last: str) -> str:
    await calls.work()
    return await execute(statement.blocks[0], calls, place, last)


async def _patched(statement: Statement, calls: Calls, place: Place, last: str) -> str:
    if await calls.is_patched(place.site(statement)):
        await caught(execute(statement.blocks[0], calls, place))
    return last


async def _enter(statement: Statement, calls: Calls, place: Place, last: str) -> str:
    """A second call of a child that has failed would continue its run, so equal children catch their errors."""
    site = place.site(statement)

    async def body(inner: Calls) -> str:
        executing = execute(statement.blocks[0], inner, place)
        return await (caught(executing) if statement.kind == "equal_child" else executing)

    argument = f"{place.lane}/{site if statement.kind == 'child' else ''}{statement.extra.format(site=site, last=last)}"
    return await calls.enter(statement.kind, site, argument, body) or last


_STATEMENTS = {
    "try": _try,
    "finally": _finally,
    "raise": _raise,
    "raise_own": _raise_own,
    "if": _if,
    "loop": _loop,
    "done": _done,
    "gather": _gather,
    "race": _race,
    "wait": _wait,
    "as_completed": _as_completed,
    "wait_for": _wait_for,
    "semaphore": _semaphore,
    "task_group": _task_group,
    "thread": _thread,
    "patched": _patched,
    "child": _enter,
    "equal_child": _enter,
    "nested": _enter,
}
