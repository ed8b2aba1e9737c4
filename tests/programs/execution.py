"""Executes a program. Its calls go to Tallystick, or to the reference that checks a history.

Each call has a *site*: the number of its statement and the rounds of the loops around it. The site is no argument, so
Tallystick can't tell equal calls apart by it, but the checks can.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import Protocol

from tests.programs.program import CALLS, ROUNDS, Block, Statement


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
    """

    rounds: str = ""
    lane: str = ""

    def site(self, statement: Statement) -> str:
        return f"s{statement.number}{self.rounds}"


class Calls(Protocol):
    """What a program calls."""

    is_dead: bool

    async def call(self, kind: str, site: str, argument: str) -> str | None:
        """Call a step, or ask a question."""

    async def enter(self, kind: str, site: str, argument: str, body: Callable[[Calls], Awaitable[str]]) -> str:
        """Execute a body as a child run, or inside a step."""

    async def is_done(self, kind: str, site: str) -> bool:
        """Return whether the step at a site has happened."""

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
        return await execute(statement.blocks[1], calls, place, outcome_of(error))


async def _finally(statement: Statement, calls: Calls, place: Place, last: str) -> str:
    try:
        return await execute(statement.blocks[0], calls, place, last)
    finally:
        if not calls.is_dead:  # the simulation cancels the tasks of killed programs when it ends
            await execute(statement.blocks[1], calls, place, last)


async def _raise(*_: object) -> str:
    raise


async def _raise_own(statement: Statement, _calls: Calls, place: Place, _last: str) -> str:
    raise OwnError(place.site(statement))


async def _if(statement: Statement, calls: Calls, place: Place, last: str) -> str:
    return await execute(statement.blocks[sum(last.encode()) % 2], calls, place, last)


async def _loop(statement: Statement, calls: Calls, place: Place, last: str) -> str:
    for number in range(ROUNDS):
        last = await execute(statement.blocks[0], calls, replace(place, rounds=f"{place.rounds}.{number}"), last)
    return last


async def _done(statement: Statement, calls: Calls, place: Place, last: str) -> str:
    """The loop of the guide: it asks `done` inside, and the step that happens once is the last in its block."""
    body, (final,) = statement.blocks
    for number in range(ROUNDS):
        inner = replace(place, rounds=f"{place.rounds}.{number}")
        if not await calls.is_done(final.kind, inner.site(final)):
            await caught(execute((*body, final), calls, inner, last))
    return last


async def _gather(statement: Statement, calls: Calls, place: Place, last: str) -> str:
    lanes = [replace(place, lane=f"{place.lane}g{at}") for at in range(len(statement.blocks))]
    branches = (execute(block, calls, lane, last) for block, lane in zip(statement.blocks, lanes, strict=True))
    outcomes = await asyncio.gather(*branches, return_exceptions=True)
    for outcome in outcomes:
        if isinstance(outcome, BaseException):
            raise outcome
    return "+".join(map(str, outcomes))


async def _race(statement: Statement, calls: Calls, place: Place, last: str) -> str:
    """Make calls at once, and go on with the one that ended first."""
    ended = []

    async def compete(at: int, block: Block) -> None:
        outcome = await caught(execute(block, calls, replace(place, lane=f"{place.lane}r{at}"), last))
        ended.append(f"{at}={outcome}")

    await asyncio.gather(*(compete(at, block) for at, block in enumerate(statement.blocks)))
    return calls.winner(place.site(statement), ended[0])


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
    "child": _enter,
    "equal_child": _enter,
    "nested": _enter,
}
