"""A store with many agents and one long log, written through the client."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

import tallystick
from tallystick import Agent, Client, Mutation, ops

NAMESPACE: Final = "big"
LONG: Final = "long"
"""The agent with the long log."""

_AT_ONCE: Final = 100
"""Agents of one transaction."""
_ROUND_MUTATIONS: Final = 1000
_SPECIAL_EVERY: Final = 200
_DONE: Final = "filled"


async def fill(client: Client, agents: int, mutations: int) -> None:
    """Write the agents and the long log, unless that is done. An interrupted call is continued."""
    with contextlib.suppress(tallystick.NotFound):
        if (await client.agent(_DONE).read()).state == [agents, mutations]:
            return
    await asyncio.gather(_many_agents(client, agents), _long_log(client.agent(LONG), mutations))
    await client.agent(_DONE).append(ops.replace([agents, mutations]))


def _name(number: int) -> str:
    return f"fleet/{number:07}"


async def _many_agents(client: Client, agents: int) -> None:
    """Of each 200, one waits for a person or is stopped, by turns."""
    for first in range(0, agents, _AT_ONCE):
        with contextlib.suppress(tallystick.Conflict):  # an earlier call wrote them
            async with client.transaction() as team:
                for number in range(first, min(agents, first + _AT_ONCE)):
                    team.agent(_name(number), expected_seq=0).append(ops.set("/task", f"ticket {number}"))
    for number in range(0, agents, _SPECIAL_EVERY):
        agent = client.agent(_name(number))
        if number // _SPECIAL_EVERY % 2:
            async with agent.lease():
                await agent.steps.begin("send")
        else:
            with contextlib.suppress(TimeoutError):
                await agent.ask(f"Close ticket {number}?", id=f"close-{number}", timeout_s=0)


async def _long_log(agent: Agent, mutations: int) -> None:
    """Each 1,000 mutations are a turn with a step and a checkpoint; each 100,000 have a lease and a branch."""
    seq = (await agent.append(ops.set("/task", "migrate the archive"))).seq
    while seq < mutations:
        end = min(mutations, seq + 100 * _ROUND_MUTATIONS)
        async with agent.lease(ttl_s=60):
            while seq < end:
                async with agent.turn():
                    await agent.step(f"copy-{seq}", _effect)
                    batch = [_mutation(seq + each) for each in range(_ROUND_MUTATIONS - 4)]
                    seq = (await agent.append_many(batch, checkpoint=f"batch-{seq}")).seq + 1
        await agent.fork(f"try-{seq}")


def _mutation(number: int) -> Mutation:
    return Mutation(operations=(ops.set(f"/row-{number % 50}", {"copied": number}),), cause="tool:copy")


async def _effect() -> str:
    return "copied"
