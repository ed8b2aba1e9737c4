"""`tallystick limit`: the holders and waiters of limits across workers."""

from __future__ import annotations

import asyncio
from dataclasses import asdict

import click

from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.errors import Group
from tallystick_node.cli.output import cell, console, table, time_cell, write_json

_HEAD = ("limit", "key", "state", "agent", "run", "step", "since")


@click.group(cls=Group)
def limit() -> None:
    """List the runs that hold or wait for permits."""


@limit.command("list")
@click.argument("name", default="")
@click.option("--prefix", default="", help="Only runs of the agents whose names begin with this.")
@connection_options
def list_permits(connection: Connection, name: str, prefix: str) -> None:
    """List the holders and waiters of all limits, or of the limit NAME.

    Waiters are listed in the order in which they are served. With --json, each holder or waiter is one line of JSON.
    """
    asyncio.run(_list(connection, name, prefix))


async def _list(connection: Connection, name: str, prefix: str) -> None:
    async with connection.open() as client:
        permits = [each async for each in client.permits(name, prefix=prefix)]
    rows = []
    for each in sorted(permits, key=lambda each: (each.limit, each.key, not each.is_held)):
        if connection.as_json:
            since = each.since.isoformat(timespec="milliseconds").replace("+00:00", "Z")
            write_json({**asdict(each), "since": since}, indent=False)
        else:
            texts = each.limit, each.key, "holds" if each.is_held else "waits", each.agent, each.run, each.step
            rows.append([*(cell(text or "-") for text in texts), time_cell(each.since)])
    if not connection.as_json:
        console().print(table(_HEAD, rows))
