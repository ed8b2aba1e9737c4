"""`tallystick agent send`: adds a message to the inbox of an agent."""

from __future__ import annotations

import asyncio
import uuid

import click

from tallystick import JSON, Undecided
from tallystick._common.printable import one_line
from tallystick_node.cli.connection import AGENT, Connection, connection_options
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.json_input import read_value
from tallystick_node.cli.output import write_json


@click.command()
@AGENT
@click.argument("message")
@click.option("--key", metavar="KEY", help="A second message with the same key is dropped.")
@click.option(
    "--run", metavar="ID", help="Only this run can receive the message. It is refused once the run has ended."
)
@connection_options
def send(connection: Connection, name: str, message: str, key: str | None, run: str | None) -> None:
    """Send a message to an agent's inbox.

    MESSAGE is read as JSON if it is valid JSON, and as text otherwise. It stays in the inbox until a workflow of the
    agent calls `receive`. Sending a message does not start a run.

    \b
    Example:
      tallystick agent send table/7 soup --key order-1
    """
    asyncio.run(send_one(connection, name, read_value(message)[0], key or uuid.uuid4().hex, run))


async def send_one(connection: Connection, name: str, message: JSON, key: str, run: str | None = None) -> None:
    """Send a message, and say so."""
    async with connection.open() as client:
        try:
            agent = client.agent(name)
            await (agent if run is None else agent.get_run(run)).send(message, key=key)
        except Undecided as error:
            raise CliError(str(error), ExitCode.UNDECIDED, f"Repeat the command with --key {key}.") from error
    if connection.as_json:
        write_json({"agent": name, "key": key})
    else:
        click.echo(one_line(f"sent to {name}"))
