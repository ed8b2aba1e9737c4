"""Reads a page of agents, with their counts by state."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from tallystick import Activity, AgentSummary, Client, Reason, StopReason, Unavailable
from tallystick_node.console import limits
from tallystick_node.console.formats import ago, clock, count, holder, line
from tallystick_node.console.overview.first_items import first_items

TONES: Final = {Activity.WAITING: "ts-warn", Activity.WORKING: "ts-good", Activity.STOPPED: "ts-bad", Activity.IDLE: ""}
"""The class of each state, in the order in which they are shown."""

_STOP_REASONS: Final = {
    StopReason.PAUSED: "paused",
    StopReason.UNKNOWN_OUTCOME: "a step's outcome is unknown",
    StopReason.STEP_FAILED: "a step failed",
    StopReason.LEASE_EXPIRED: "its lease expired",
    StopReason.RUN_UNFINISHED: "its run did not finish",
}


@dataclass(frozen=True, slots=True)
class AgentPage:
    """A page of agents.

    Attributes:
        rows: `list` names the tab of the agent's page that shows why it stopped.
        counts: None if the nodes are too old to count; the rows then have no state.
        next_after: the start of the next page; "" if this is the last.
        is_complete: False while the node is still counting.
    """

    rows: list[dict[str, str]]
    counts: Mapping[Activity, int] | None
    next_after: str
    is_complete: bool = True


async def read_agents(client: Client, state: Activity | None, prefix: str, after: str) -> AgentPage:
    """Return the agents with this state and name prefix that sort after `after`."""
    try:
        found = await client.overview(state=state, prefix=prefix, after=after, limit=limits.AGENTS)
    except Unavailable as error:
        if error.reason is not Reason.BEHIND:
            raise
        return await _read_from_older_nodes(client, prefix, after)
    rows = [
        _row(each.name, each.activity, each.seq, each.time, _detail(each))
        | ({"list": "steps"} if each.stop_reason in (StopReason.UNKNOWN_OUTCOME, StopReason.STEP_FAILED) else {})
        for each in found.agents
    ]
    return AgentPage(rows, found.counts, found.next_after, found.is_complete)


async def _read_from_older_nodes(client: Client, prefix: str, after: str) -> AgentPage:
    agents, has_more = await first_items(client.agents(prefix=prefix, after=after), limits.AGENTS)
    rows = [
        _row(
            each.name,
            None,
            each.seq,
            each.time,
            _held_by(each.lease.holder if each.lease and each.lease.is_held else ""),
        )
        for each in agents
    ]
    return AgentPage(rows, None, agents[-1].name if has_more else "")


def _detail(agent: AgentSummary) -> str:
    if agent.questions:
        return count(agent.questions, "question")
    if agent.stop_reason is None:
        return _held_by(agent.holder)
    return _STOP_REASONS[agent.stop_reason] + (f": {line(agent.error)}" if agent.error else "")


def _held_by(name: str) -> str:
    return f"held by {holder(name)}" if name else ""


def _row(name: str, state: Activity | None, seq: int, time: datetime | None, detail: str) -> dict[str, str]:
    return {
        "name": name,  # nodes accept only printable ASCII
        "state": "" if state is None else state.name.lower(),
        "tone": "" if state is None else TONES[state],
        "seq": f"{seq:,}",
        "age": ago(time) if seq and time else "",
        "time": clock(time) if seq and time else "",
        "detail": detail,
    }
