"""Keep retention away from the part of a log from which delta channels are rebuilt.

Retention stops where a branch begins. So a hold is an empty branch at the oldest checkpoint that the newest one needs.
Unlike a pin, it keeps the later mutations too, and the right to write is enough to create it.

A new hold is made before its checkpoint is stored, and the earlier ones are released afterwards. A crash between the
two leaves a hold too many, which the next move releases.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Final

from tallystick._client import Client
from tallystick._model.listings import BranchInfo
from tallystick._model.log import Consistency
from tallystick.errors import Compacted, NotFound, TallystickError
from tallystick.integrations.langgraph.saver.history import Entry, History, HistoryChanged

PREFIX: Final = "delta-channels-"

_HOLDS: Final = 8
"""With so many holds of one log, one of them is used again if it fits. A saver that may not delete releases none."""


async def hold_ancestors(client: Client, history: History, entry: Entry, channels: Collection[str]) -> list[BranchInfo]:
    """Hold the ancestors that these channels of a checkpoint need. Return the holds that this one replaces.

    Raises:
        Changed: a part of the history was removed meanwhile.
    """
    chain, _ = await history.ancestors(client, entry, channels)
    seqs = {each.agent: each.seq for each, _ in sorted(chain, key=lambda pair: -pair[0].seq)}
    logs, cut = [history.agent] if history.seq else [], history.state.get("cut", {})
    if cut.get("older"):
        logs.append(history.agent + cut["older"])
        if logs[-1] in seqs:  # readers reach it through the start of the agent's own log
            seqs[history.agent] = min(each.seq for each in history.entries if each.agent == history.agent)
    replaced = []
    try:
        for log in logs:
            replaced += await _hold(client, log, seqs.get(log))
    except (Compacted, NotFound) as error:
        raise HistoryChanged from error
    return replaced


async def release(client: Client, holds: Iterable[BranchInfo]) -> None:
    """Release holds. One that stays only keeps more history than is needed."""
    for hold in holds:
        with suppress(TallystickError):
            await client.agent(hold.agent, branch=hold.name).delete_branch()


async def _hold(client: Client, log: str, seq: int | None) -> list[BranchInfo]:
    agent = client.agent(log)
    holds = [
        each async for each in agent.branches(consistency=Consistency.LINEARIZABLE) if each.name.startswith(PREFIX)
    ]
    if seq is None:
        return holds
    fitting = [hold for hold in holds if hold.fork_seq <= seq]
    if fitting and len(holds) >= _HOLDS:
        holds.remove(max(fitting, key=lambda hold: hold.fork_seq))
    else:
        await agent.fork(PREFIX + secrets.token_hex(4), at=seq)
    return holds
