"""Erase the LangGraph threads that `run_graph` has made for an agent."""

from __future__ import annotations

import asyncio
import logging
from contextlib import aclosing
from copy import replace
from typing import TYPE_CHECKING, Final

from tallystick._model.log import Consistency
from tallystick._model.thread_names import THREADS, owner_mark, prefix_of_threads
from tallystick._warnings import WarningCode, warn
from tallystick.errors import Denied

if TYPE_CHECKING:
    from tallystick._client import Client
    from tallystick.erasure import Erasure

_AT_ONCE: Final = 64

logger = logging.getLogger(__name__)


async def find(client: Client, agent: str, timeout_s: float | None) -> list[list[str]]:
    """Return the agents of its threads in batches. The marks are last, so that an interrupted erasure can continue."""
    if agent.startswith(THREADS):
        return []
    listed = client.agents(prefix=prefix_of_threads(agent), consistency=Consistency.LINEARIZABLE, timeout_s=timeout_s)
    try:
        mark_of = {each.name: owner_mark(f"{THREADS}{each.name.split('/')[1]}/", agent) async for each in listed}
    except Denied:
        warn(
            logger,
            "this client may not list %s, so any LangGraph thread of agent %s isn't erased",
            THREADS,
            agent,
            code=WarningCode.ERASURE_INCOMPLETE,
        )
        return []
    marks = [name for name, mark in mark_of.items() if name == mark]
    others = [name for name, mark in mark_of.items() if name != mark and mark in mark_of]
    return [names[at : at + _AT_ONCE] for names in (others, marks) for at in range(0, len(names), _AT_ONCE)]


def prefixes(batches: list[list[str]]) -> set[str]:
    """Return the prefixes of the threads that these agents belong to."""
    return {f"{THREADS}{name.split('/')[1]}/" for batch in batches for name in batch}


async def erase(
    client: Client, agent: str, batches: list[list[str]], wait_s: float, timeout_s: float | None
) -> list[Erasure]:
    """Erase the threads of an erased agent. If the call was a repetition and the agent is back, they are its own."""
    if not batches:
        return []
    async with aclosing(
        client.agents(prefix=agent, consistency=Consistency.LINEARIZABLE, timeout_s=timeout_s)
    ) as found:
        if (first := await anext(found, None)) and first.name == agent:
            return []
    erased: list[Erasure] = []
    clock = asyncio.get_running_loop().time
    ends_s = clock() + wait_s
    for batch in batches:
        left_s = max(0.0, ends_s - clock())
        erased += await asyncio.gather(
            *[client.agent(each).erase(wait_s=left_s, timeout_s=timeout_s) for each in batch]
        )
    return erased


def combined(own: Erasure, others: list[Erasure]) -> Erasure:
    """Return how far the erasure of an agent and its threads has come."""
    parts = [own, *others]
    unfinished = {node: why for each in parts for node, why in each.unfinished.items()}
    return replace(
        own,
        finished=tuple([node for node in own.finished if node not in unfinished]),
        unfinished=unfinished,
        leftovers=tuple({left: None for each in parts for left in each.leftovers}),
        team_checkpoints=tuple({name: None for each in parts for name in each.team_checkpoints}),
        unreferenced_payloads=parts[-1].unreferenced_payloads,
    )
