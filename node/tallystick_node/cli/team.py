"""`tallystick team checkpoint | list | show | rollback | delete`: checkpoints of several agents together."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import click

from tallystick import TeamCheckpoint, Transacted
from tallystick._common.printable import one_line
from tallystick._model import json_records
from tallystick._model.json import clock
from tallystick_node.cli.confirm import YES, confirm
from tallystick_node.cli.connection import MAIN, Connection, complete_agent, connection_options, upcasters_option
from tallystick_node.cli.errors import Group
from tallystick_node.cli.output import cell, console, table, time_cell, write_json

_CUTS = ("cut", "agents", "of", "actor", "taken", "revision")
_MEMBERS = ("agent", "branch", "seq", "state")


@click.group(cls=Group)
def team() -> None:
    """Checkpoint and roll back several agents together."""


@team.command()
@click.argument("name", metavar="NAME")
@click.option("--prefix", default="", help="Agent name prefix.")
@click.option(
    "--agent",
    "agents",
    multiple=True,
    metavar="AGENT",
    shell_complete=complete_agent,
    help="Agent name, instead of a prefix. May be repeated.",
)
@click.option("--branch", default=MAIN, show_default=True, metavar="NAME", help="Branch of the agents.")
@connection_options
def checkpoint(connection: Connection, name: str, prefix: str, agents: tuple[str, ...], branch: str) -> None:
    """Create a checkpoint of several agents at one point in time."""
    if prefix and agents:
        raise click.UsageError("use either --prefix or --agent")
    asyncio.run(_checkpoint(connection, name, prefix, agents, branch))


async def _checkpoint(connection: Connection, name: str, prefix: str, agents: Sequence[str], branch: str) -> None:
    async with connection.open() as client:
        _show(connection, await client.team(prefix, branch=branch).checkpoint(name, agents=agents))


@team.command("list")
@connection_options
def list_cuts(connection: Connection) -> None:
    """List the team checkpoints of the namespace, oldest first.

    With --json, each checkpoint is one line of JSON, without its agents.
    """
    asyncio.run(_list(connection))


async def _list(connection: Connection) -> None:
    async with connection.open() as client:
        cuts = [cut async for cut in client.team().checkpoints()]
    if connection.as_json:
        for cut in cuts:
            write_json(json_records.team_checkpoint(cut), indent=False)
        return
    rows = [
        [
            cell(cut.name),
            cell(cut.agents),
            cell(_of(cut)),
            cell(cut.actor or "-"),
            time_cell(cut.time),
            cell(str(cut.revision)),
        ]
        for cut in cuts
    ]
    console().print(table(_CUTS, rows))


@team.command()
@click.argument("name", metavar="NAME")
@connection_options
def show(connection: Connection, name: str) -> None:
    """Show a team checkpoint: its agents and their seqs."""
    asyncio.run(_show_one(connection, name))


async def _show_one(connection: Connection, name: str) -> None:
    async with connection.open() as client:
        _show(connection, await client.team().get_checkpoint(name))


@team.command()
@click.argument("name", metavar="NAME")
@connection_options
@upcasters_option
def rollback(connection: Connection, name: str) -> None:
    """Roll all agents back to a team checkpoint, all or none.

    The agents keep their histories. The rollback is refused if an agent writes in the meantime or is under a lease, or
    if the states are too large for one transaction. In that case, fork the agents from Python: call `client.fork_team`
    with the revision of the checkpoint. If a state has been migrated to another schema version since the checkpoint,
    pass the upcasters with --with.
    """
    asyncio.run(_rollback(connection, name))


async def _rollback(connection: Connection, name: str) -> None:
    async with connection.open() as client:
        done = await client.team().roll_back(name)
    if connection.as_json:
        write_json(_rolled_back(name, done))
    elif done is None:
        click.echo(one_line(f"restored all agents to {name}"))
    else:
        for part in done.parts:
            click.echo(one_line(f"{part.agent}: restored to {name} with seq {part.seq} of branch {part.branch}"))


@team.command()
@click.argument("name", metavar="NAME")
@YES
@connection_options
def delete(connection: Connection, name: str, yes: bool) -> None:
    """Delete a team checkpoint. Its agents are unchanged, and the name can be used again."""
    if not yes:
        confirm(f"team checkpoint {name}")
    asyncio.run(_delete(connection, name))


async def _delete(connection: Connection, name: str) -> None:
    async with connection.open() as client:
        revision = await client.team().delete_checkpoint(name)
    if connection.as_json:
        write_json({"cut": name, "revision": str(revision)})
    else:
        click.echo(one_line(f"deleted team checkpoint {name}"))


def _rolled_back(name: str, done: Transacted | None) -> json_records.Record:
    parts = done.parts if done is not None else ()
    return {
        "cut": name,
        "agents": [{"agent": part.agent, "branch": part.branch, "seq": part.seq} for part in parts],
        "revision": str(done.revision) if done is not None else None,
    }


def _show(connection: Connection, cut: TeamCheckpoint) -> None:
    if connection.as_json:
        write_json(json_records.team_checkpoint(cut))
        return
    click.echo(one_line(f"{cut.name}: {cut.agents} agents at {cut.revision}, taken {clock(cut.time)} ({_of(cut)})"))
    rows = [
        [cell(member.agent), cell(member.branch), cell(member.seq), cell(member.state_digest.hex()[:12])]
        for member in cut.members
    ]
    console().print(table(_MEMBERS, rows))
    for context, cursor in cut.contexts.items():
        click.echo(one_line(f"had read context {context} in epoch {cursor.epoch}"))


def _of(cut: TeamCheckpoint) -> str:
    if cut.prefix is None:
        return "listed"
    return f"{cut.prefix}* of {cut.branch}"
