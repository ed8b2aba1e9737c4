"""`tallystick schedule`: the schedules that start runs of workflows."""

from __future__ import annotations

import asyncio

import click

from tallystick._model import json_records
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.errors import Group
from tallystick_node.cli.output import cell, console, table, time_cell, write_json

_HEAD = ("agent", "schedule", "workflow", "cron", "time zone", "next", "last run")


@click.group(cls=Group)
def schedule() -> None:
    """List the schedules that start workflows."""


@schedule.command("list")
@click.option("--prefix", default="", help="Only schedules of the agents whose names begin with this.")
@connection_options
def list_schedules(connection: Connection, prefix: str) -> None:
    """List schedules with their next times, and mark held runs.

    With --json, each schedule is one line of JSON.
    """
    asyncio.run(list_all(connection, prefix))


async def list_all(connection: Connection, prefix: str) -> None:
    """Print the schedules of the agents with a prefix."""
    rows, has_held = [], False
    async with connection.open() as client:
        async for each in client.schedules(prefix=prefix):
            held = [run.id async for run in client.runs(status="held", agent=each.agent)] if each.last_run else []
            is_held = each.last_run in held
            has_held |= is_held
            if connection.as_json:
                write_json({**json_records.schedule(each), "is_held": is_held}, indent=False)
            else:
                names = each.agent, each.name, each.workflow, each.cron, each.timezone or "UTC"
                last_run = f"{each.last_run} (held)" if is_held else each.last_run or "-"
                rows.append([*map(cell, names), time_cell(each.due), cell(last_run)])
    if not connection.as_json:
        console().print(table(_HEAD, rows))
        if has_held:
            click.echo("A held run stops its schedule. `tallystick run list --status held` shows why.", err=True)
