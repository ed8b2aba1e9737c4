"""`tallystick agent list`: agents by name, with their states, or by what they are doing."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from typing import Final

import click
from rich.text import Text

import tallystick
from tallystick._model import json_records
from tallystick._model.overview import Activity, AgentSummary
from tallystick_node.cli.agent.states import list_states, part_options, parts
from tallystick_node.cli.agent.steps import shortened
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.output import cell, console, size, table, time_cell, write_json

_OVERVIEW_PAGE: Final = 1000
_OVERVIEW_CALLS: Final = 200
"""Enough for the longest list, and for a node that counts millions of agents first."""


@click.command("list")
@click.option("--prefix", default="", help="Only agents whose names begin with this.")
@click.option(
    "--limit", type=click.IntRange(1, 100_000), default=1000, show_default=True, help="Maximum number of agents."
)
@click.option("--after", default="", metavar="AGENT", help="Only names that sort after this one.")
@click.option("--states", is_flag=True, help="Show the newest states instead; --path and --last imply it.")
@click.option(
    "--state",
    "activity",
    type=click.Choice([each.value for each in Activity]),
    help="Only agents that are working, waiting for a person, idle or stopped.",
)
@part_options
@connection_options
def list_agents(
    connection: Connection,
    prefix: str,
    limit: int,
    after: str,
    states: bool,
    activity: str | None,
    paths: Sequence[str],
    last: int | None,
) -> None:
    """List agents.

    The list shows who holds each agent's lease, and the error that ended its run, if any. With --path, it shows that
    part of each state, and leaves out the agents that don't have it. With --json, each agent is one line of JSON.

    \b
    Examples:
      tallystick agent list --prefix chat/
      tallystick agent list --state waiting
      tallystick agent list --path /goal
    """
    shows_states = states or paths or last is not None
    if activity is not None:
        if shows_states:
            raise click.UsageError("--state cannot be combined with --states, --path or --last")
        asyncio.run(list_by_activity(connection, Activity(activity), prefix, after, limit))
    elif shows_states:
        asyncio.run(list_states(connection, prefix, after, limit, parts(paths, last)))
    else:
        asyncio.run(_list(connection, prefix, limit, after))


async def _list(connection: Connection, prefix: str, limit: int, after: str) -> None:
    async with connection.open() as client:
        infos, more = await _take(client.agents(prefix=prefix, after=after), limit)
        errors = await _read_errors(client, prefix, after, infos[-1].name if infos else "")
    if connection.as_json:
        for info in infos:
            write_json({**json_records.agent_info(info), "error": errors.get(info.name)}, indent=False)
        return
    rows = [
        [
            cell(info.name),
            cell(info.seq),
            cell(info.checkpoint or "-"),
            cell(size(info.log_size_bytes)),
            time_cell(info.time),
            cell(_owner(info.lease)),
        ]
        for info in infos
    ]
    head = ("agent", "seq", "checkpoint", "log", "last mutation", "lease")
    console().print(table(*_with_errors(head, rows, [errors.get(info.name) for info in infos])))
    if more:
        click.echo(f"more agents exist; raise --limit (now {limit})", err=True)


def _owner(lease: tallystick.LeaseInfo | None) -> str:
    """Return the holder of a lease, or how and when it ended."""
    if lease is None or lease.change is None:
        return "-"
    return f"held by {lease.holder}" if lease.is_held else f"{lease.change} {time_cell(lease.since)}"


async def _take[T](items: AsyncIterator[T], limit: int) -> tuple[list[T], bool]:
    """Return the first items, and whether there are more."""
    taken: list[T] = []
    async for item in items:
        if len(taken) == limit:
            return taken, True
        taken.append(item)
    return taken, False


async def list_by_activity(connection: Connection, activity: Activity, prefix: str, after: str, limit: int) -> None:
    """Print the agents with an activity, and the numbers of all."""
    async with connection.open() as client:
        agents, counts = await _read_by_activity(client, activity, prefix, after, limit + 1)
    if connection.as_json:
        for agent in agents[:limit]:
            record = json_records.fields(agent, name="agent", activity="state")
            empty = {key: None for key, value in (("time", agent.time), ("holder", agent.holder)) if not value}
            write_json({**record, **empty}, indent=False)
        return
    if agents:
        rows = [_activity_row(agent) for agent in agents[:limit]]
        head = ("agent", "seq", "changed", "lease", "questions", "stopped")
        console().print(table(*_with_errors(head, rows, [agent.error for agent in agents[:limit]])))
    click.echo(", ".join(f"{counts[each]} {each}" for each in Activity))
    if len(agents) > limit:
        click.echo(f"more agents exist; raise --limit (now {limit})", err=True)


async def _read_errors(client: tallystick.Client, prefix: str, after: str, last: str) -> dict[str, str]:
    """Return the errors that ended the runs of agents, for the names after `after` and at least up to `last`.

    A node that is too old, or is still counting its agents, reports none or only some.
    """
    errors: dict[str, str] = {}
    with suppress(tallystick.Unavailable):
        while after < last:
            page = await client.overview(state=Activity.STOPPED, prefix=prefix, after=after, limit=_OVERVIEW_PAGE)
            errors |= {agent.name: agent.error for agent in page.agents if agent.error}
            after = page.next_after or last
    return errors


def _with_errors(
    head: Sequence[str], rows: list[list[Text]], errors: Sequence[str | None]
) -> tuple[Sequence[str], list[list[Text]]]:
    """Return the head and the rows of a table of agents, with a column for errors if there are any."""
    if not any(errors):
        return head, rows
    cells = [cell(shortened(error), "red") if error else cell("-") for error in errors]
    return (*head, "error"), [[*row, each] for row, each in zip(rows, cells, strict=True)]


async def _read_by_activity(
    client: tallystick.Client, activity: Activity, prefix: str, after: str, limit: int
) -> tuple[list[AgentSummary], Mapping[Activity, int]]:
    agents: list[AgentSummary] = []
    for _ in range(_OVERVIEW_CALLS):
        page = await client.overview(
            state=activity, prefix=prefix, after=after, limit=min(_OVERVIEW_PAGE, limit - len(agents))
        )
        if page.is_complete:
            agents += page.agents
            after = page.next_after
            if not after or len(agents) == limit:
                return agents, page.counts
    raise tallystick.Unavailable(
        "the node has not counted all agents; retry, or list them without --state", reason=tallystick.Reason.BEHIND
    )


def _activity_row(agent: AgentSummary) -> list[Text]:
    return [
        cell(agent.name),
        cell(agent.seq),
        cell("-") if agent.time is None else time_cell(agent.time),
        cell(f"held by {agent.holder}" if agent.holder else "-"),
        cell(agent.questions or "-"),
        cell((agent.stop_reason or "-").replace("_", " ")),
    ]
