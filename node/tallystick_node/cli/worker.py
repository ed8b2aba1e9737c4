"""`tallystick worker`: the workers that are connected to the store."""

from __future__ import annotations

import asyncio

import click

from tallystick import WorkerInfo
from tallystick._model import json_records
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.errors import Group
from tallystick_node.cli.output import cell, console, table, time_cell, write_json

_HEAD = ("worker", "workflows", "agents", "running", "concurrency", "connected")


@click.group(cls=Group)
def worker() -> None:
    """List the live workers.

    To start one, use `tallystick work`.
    """


@worker.command("list")
@connection_options
def list_workers(connection: Connection) -> None:
    """List the live workers with their workflows and load.

    With --json, each worker is one line of JSON.
    """
    asyncio.run(_list(connection))


async def _list(connection: Connection) -> None:
    async with connection.open() as client:
        workers = await client.workers()
    if connection.as_json:
        for each in workers:
            write_json(json_records.fields(each), indent=False)
    elif workers:
        console().print(table(_HEAD, [[*map(cell, _texts(each)), time_cell(each.connected)] for each in workers]))
    else:
        click.echo(f"No worker is connected in the namespace {client.namespace}. Start one with `tallystick work`.")


def _texts(each: WorkerInfo) -> tuple[str, ...]:
    return each.name, ", ".join(each.workflows), each.agents, str(each.running), str(each.concurrency or "-")
