"""`tallystick agent checkpoints | pin | unpin`."""

from __future__ import annotations

import asyncio
from typing import Unpack

import click
from rich.text import Text

from tallystick import Checkpoint
from tallystick._common.printable import printable
from tallystick._model import json_records
from tallystick_node.cli.agent.states import Filters, filter_options
from tallystick_node.cli.connection import AGENT, Connection, branch_option, connection_options
from tallystick_node.cli.output import cell, compact_json, console, table, time_cell, write_json

_WIDTH = 80
_COLUMNS = ("checkpoint", "seq", "step", "made", "by", "pinned", "pending", "metadata")


@click.command("checkpoints")
@AGENT
@click.option(
    "--limit", type=click.IntRange(1, 100_000), default=1000, show_default=True, help="Maximum number of checkpoints."
)
@filter_options
@branch_option
@connection_options
def list_checkpoints(connection: Connection, name: str, branch: str, limit: int, **filters: Unpack[Filters]) -> None:
    """List an agent's checkpoints, oldest first.

    With --json, the output is JSON Lines.
    """
    asyncio.run(_list(connection, name, branch, limit, filters))


async def _list(connection: Connection, name: str, branch: str, limit: int, filters: Filters) -> None:
    made: list[Checkpoint] = []
    more = False
    async with connection.open() as client:
        async for checkpoint in client.agent(name, branch=branch).checkpoints(limit=limit + 1, **filters):
            more = len(made) == limit
            if more:
                break
            made.append(checkpoint)
    if connection.as_json:
        for checkpoint in made:
            write_json(json_records.checkpoint(checkpoint), indent=False)
        return
    console().print(table(_COLUMNS, [_row(checkpoint) for checkpoint in made]))
    if more:
        click.echo(f"more checkpoints exist; raise --limit (now {limit})", err=True)


def _row(made: Checkpoint) -> list[Text]:
    return [
        cell(made.name),
        cell(made.seq),
        cell(made.step),
        time_cell(made.time),
        cell(made.actor or "-"),
        cell("pinned" if made.is_pinned else "-"),
        cell(len(made.pending_calls)),
        cell(compact_json(made.metadata, _WIDTH)),
    ]


@click.command()
@AGENT
@click.argument("checkpoint")
@branch_option
@connection_options
def pin(connection: Connection, name: str, checkpoint: str, branch: str) -> None:
    """Make retention keep a checkpoint and its state."""
    asyncio.run(set_pin(connection, name, checkpoint, branch, is_pinned=True))


@click.command()
@AGENT
@click.argument("checkpoint")
@branch_option
@connection_options
def unpin(connection: Connection, name: str, checkpoint: str, branch: str) -> None:
    """Unpin a checkpoint, so that retention may remove it."""
    asyncio.run(set_pin(connection, name, checkpoint, branch, is_pinned=False))


async def set_pin(connection: Connection, name: str, checkpoint: str, branch: str, *, is_pinned: bool) -> None:
    """Pin or unpin a checkpoint, and print the result."""
    async with connection.open() as client:
        agent = client.agent(name, branch=branch)
        revision = await (agent.pin(checkpoint) if is_pinned else agent.unpin(checkpoint))
    if connection.as_json:
        record = {"agent": name, "branch": branch, "checkpoint": checkpoint, "is_pinned": is_pinned}
        write_json({**record, "revision": str(revision)})
    else:
        click.echo(printable(f"{checkpoint} of {name}: {'pinned' if is_pinned else 'not pinned'}"))
