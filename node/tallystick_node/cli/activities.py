"""`tallystick agent list --state`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import click
from rich.text import Text

import tallystick
from tallystick._model.overview import Activity, AgentSummary
from tallystick_node.cli import json_records
from tallystick_node.cli.connection import Connection
from tallystick_node.cli.output import cell, console, table, time_cell, write_json

_PAGE: Final = 1000
_CALLS: Final = 200
"""Enough for the longest list, and for a node that counts millions of agents first."""


async def list_by_activity(connection: Connection, activity: Activity, prefix: str, after: str, limit: int) -> None:
    """Print the agents with an activity, and the numbers of all."""
    async with connection.open() as client:
        agents, counts = await _read(client, activity, prefix, after, limit + 1)
    if connection.as_json:
        for agent in agents[:limit]:
            record = json_records.fields(agent, name="agent", activity="state")
            empty = {key: None for key, value in (("time", agent.time), ("holder", agent.holder)) if not value}
            write_json({**record, **empty}, indent=False)
        return
    if agents:
        rows = [_row(agent) for agent in agents[:limit]]
        console().print(table(("agent", "seq", "changed", "lease", "questions", "stopped"), rows))
    click.echo(", ".join(f"{counts[each]} {each}" for each in Activity))
    if len(agents) > limit:
        click.echo(f"more agents exist; raise --limit (now {limit})", err=True)


async def _read(
    client: tallystick.Client, activity: Activity, prefix: str, after: str, limit: int
) -> tuple[list[AgentSummary], Mapping[Activity, int]]:
    agents: list[AgentSummary] = []
    for _ in range(_CALLS):
        page = await client.overview(state=activity, prefix=prefix, after=after, limit=min(_PAGE, limit - len(agents)))
        if page.is_complete:
            agents += page.agents
            after = page.next_after
            if not after or len(agents) == limit:
                return agents, page.counts
    raise tallystick.Unavailable(
        "the node has not counted all agents; retry, or list them without --state", reason=tallystick.Reason.BEHIND
    )


def _row(agent: AgentSummary) -> list[Text]:
    return [
        cell(agent.name),
        cell(agent.seq),
        cell("-") if agent.time is None else time_cell(agent.time),
        cell(f"held by {agent.holder}" if agent.holder else "-"),
        cell(agent.questions or "-"),
        cell((agent.stop_reason or "-").replace("_", " ")),
    ]
