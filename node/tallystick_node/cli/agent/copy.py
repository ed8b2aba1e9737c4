"""`tallystick agent copy`."""

from __future__ import annotations

import asyncio

import click

from tallystick._common.printable import printable
from tallystick_node.cli.connection import AGENT, Connection, branch_option, connection_options
from tallystick_node.cli.output import write_json


@click.command()
@AGENT
@click.argument("new_name", metavar="NEW_AGENT")
@branch_option
@connection_options
def copy(connection: Connection, name: str, new_name: str, branch: str) -> None:
    """Copy an agent with its history.

    The new agent gets the state, mutations and checkpoints of one branch. Later changes to either agent don't affect
    the other.
    """
    asyncio.run(copy_agent(connection, name, branch, new_name))


async def copy_agent(connection: Connection, name: str, branch: str, new_name: str) -> None:
    """Copy a branch to a new agent, and print the result."""
    async with connection.open() as client:
        await client.agent(name, branch=branch).copy_to(new_name)
    if connection.as_json:
        write_json({"agent": name, "branch": branch, "copy": new_name})
    else:
        click.echo(printable(f"copied {name} to {new_name}"))
