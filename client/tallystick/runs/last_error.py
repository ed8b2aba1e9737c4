"""Store the error that ends an execution of a run, so that people can see why the agent has stopped.

The error is the result of a step, so retention removes it with its run. The run itself never reads it.
"""

from __future__ import annotations

import asyncio
import itertools
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Final

from tallystick._model.digests import digest_of
from tallystick._model.step_names import ERROR, ERROR_CHARS
from tallystick.errors import TallystickError, Unavailable, Undecided
from tallystick.runs.names import call_name
from tallystick.steps.values import StepError

if TYPE_CHECKING:
    from tallystick.agents.agent import Agent

STORE_S: Final = 5.0
"""How long a run tries to store its error before it raises it all the same."""


async def store_error(agent: Agent, run: str, error: BaseException) -> None:
    """Store the type and the redacted text of an error as the agent's newest step, if the nodes accept that in time."""
    if not isinstance(error, Exception):  # the program was stopped from outside, and must not be held up
        return
    if isinstance(error, Unavailable | Undecided):  # the caller should not wait for the nodes a second time
        return
    text = _text(error, agent)
    with suppress(TallystickError, TimeoutError):
        async with asyncio.timeout(STORE_S):
            await _store(agent, run, text)


def _text(error: BaseException, agent: Agent) -> str:
    while isinstance(error, BaseExceptionGroup):  # the text of a group only counts its members
        error = error.exceptions[0]
    stored = StepError.of(error, agent.steps.results.error)
    return (str(stored) if stored.message else stored.type)[:ERROR_CHARS]


async def _store(agent: Agent, run: str, text: str) -> None:
    steps, digest = agent.steps, digest_of(text)
    count = next(each for each in itertools.count(1) if steps.loaded(call_name(run, ERROR, digest, each)) is None)
    if count > 1 and await _ends_log(agent, call_name(run, ERROR, digest, count - 1)):
        return  # a program that polls, and fails in the same way each time, must not fill the log
    name = call_name(run, ERROR, digest, count)
    begun = await steps.begin(name)
    if begun.is_ambiguous:
        begun = await steps.begin(name, retry_of=begun.step.attempt)
    if begun.is_granted:
        await steps.complete(name, begun.step.attempt, text)


async def _ends_log(agent: Agent, name: str) -> bool:
    """Return whether nothing was written after a completed step."""
    async with aclosing(agent.log(after_seq=(await agent.steps.get(name)).ended_seq)) as later:
        return await anext(later, None) is None
