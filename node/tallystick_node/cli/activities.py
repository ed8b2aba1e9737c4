"""`tallystick agent list --state`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

import click
from rich.text import Text

import tallystick
from tallystick._model.overview import Activity, AgentSummary
from tallystick_node.cli import json_records
from tallystick_node.cli.connection import Connection
from tallystick_node.cli.output import cell, console, table, time_cell, write_json
from tallystick_node.cli.steps import shortened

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
        head = ("agent", "seq", "changed", "lease", "questions", "stopped")
        console().print(table(*with_errors(head, rows, [agent.error for agent in agents[:limit]])))
    click.echo(", ".join(f"{counts[each]} {each}" for each in Activity))
    if len(agents) > limit:
        click.echo(f"more agents exist; raise --limit (now {limit})", err=True)


async def read_errors(client: tallystick.Client, prefix: str, after: str, last: str) -> dict[str, str]:
    """Return the errors that ended the runs of agents, for the names after `after` and at least up to `last`.

    A node that is too old, or is still counting its agents, reports none or only some.
    """
    errors: dict[str, str] = {}
    with suppress(tallystick.Unavailable):
        while after < last:
            page = await client.overview(state=Activity.STOPPED, prefix=prefix, after=after, limit=_PAGE)
            errors |= {agent.name: agent.error for agent in page.agents if agent.error}
            after = page.next_after or last
    return errors


def with_errors(
    head: Sequence[str], rows: list[list[Text]], errors: Sequence[str | None]
) -> tuple[Sequence[str], list[list[Text]]]:
    """Return the head and the rows of a table of agents, with a column for errors if there are any."""
    if not any(errors):
        return head, rows
    cells = [cell(shortened(error), "red") if error else cell("-") for error in errors]
    return (*head, "error"), [[*row, each] for row, each in zip(rows, cells, strict=True)]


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
