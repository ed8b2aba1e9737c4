"""`tallystick namespaces`."""

from __future__ import annotations

import asyncio

import click

from tallystick._common.printable import printable
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.output import write_json


@click.command()
@connection_options
def namespaces(connection: Connection) -> None:
    """List the namespaces that have agents or contexts.

    With --json, each namespace is one line of JSON.
    """
    asyncio.run(_show(connection))


async def _show(connection: Connection) -> None:
    async with connection.open() as client:
        async for name in client.namespaces():
            if connection.as_json:
                write_json({"namespace": name}, indent=False)
            else:
                click.echo(printable(name))
