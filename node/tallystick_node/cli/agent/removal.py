"""`tallystick agent delete | delete-team | delete-checkpoint | compact`: remove agents, or parts of a history."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import click

from tallystick._common.printable import one_line, printable
from tallystick_node.cli.confirm import YES, confirm
from tallystick_node.cli.connection import AGENT, Connection, branch_option, complete_agent, connection_options
from tallystick_node.cli.output import pluralize, size, write_json
from tallystick_node.cli.units import read_duration


@click.command()
@click.argument("name", metavar="[AGENT]", required=False, shell_complete=complete_agent)
@click.option("--prefix", default="", help="Delete the idle agents with this name prefix, instead of one agent.")
@click.option("--idle", "idle_s", metavar="DURATION", callback=read_duration, help="Time without a write, such as 90d.")
@click.option("--skip", metavar="PREFIX", multiple=True, help="Keep the agents with this prefix. Can be repeated.")
@click.option("--dry-run", is_flag=True, help="List the idle agents, and delete nothing.")
@YES
@connection_options
def delete(
    connection: Connection, name: str | None, prefix: str, idle_s: int, skip: tuple[str, ...], dry_run: bool, yes: bool
) -> None:
    """Delete an agent, or all idle agents with a prefix.

    All their data goes with them, also what `once_per` remembers. An agent with a lease, a kept run, a schedule, an
    unread message, an open question or a pin is not idle. The agents of claims and integrations stay too. If only
    0.3.0 or older has used an integration with a prefix of your own, pass that prefix as --skip.

    If an earlier release has copied an agent, or you have deleted a copy's newest checkpoint, the copy's age counts
    from its newest entry.
    """
    if name is None and prefix and idle_s:
        from tallystick_node.cli.agent.idle import delete_idle

        asyncio.run(delete_idle(connection, prefix, idle_s, skip, dry_run=dry_run, yes=yes))
    elif name is None or prefix or idle_s or skip or dry_run:
        raise click.UsageError("give either an AGENT, or --prefix and --idle, to which --skip and --dry-run belong")
    else:
        asyncio.run(_delete_agent(connection, name, yes=yes))


async def _delete_agent(connection: Connection, name: str, *, yes: bool) -> None:
    async with connection.open() as client:
        found = await client.agent(name).read()
        if not yes:
            confirm(f"agent {name} with {pluralize(found.seq, 'mutation')}")
        revision = await client.agent(name).delete()
    if connection.as_json:
        write_json({"agent": name, "revision": str(revision)})
    else:
        click.echo(printable(f"deleted {name}"))


@click.command("delete-checkpoint")
@AGENT
@click.argument("checkpoints", metavar="CHECKPOINT...", nargs=-1, required=True)
@click.option("--missing-ok", is_flag=True, help="Skip names without a checkpoint.")
@YES
@branch_option
@connection_options
def delete_checkpoint(
    connection: Connection, name: str, checkpoints: tuple[str, ...], missing_ok: bool, yes: bool, branch: str
) -> None:
    """Delete checkpoints, all or none.

    Their metadata is deleted too. The mutations stay in the log until you run `agent compact`.
    """
    if not yes:
        confirm(f"{pluralize(len(set(checkpoints)), 'checkpoint')} of agent {name}")
    asyncio.run(delete_checkpoints(connection, name, branch, checkpoints, missing_ok=missing_ok))


async def delete_checkpoints(
    connection: Connection, name: str, branch: str, checkpoints: Sequence[str], *, missing_ok: bool
) -> None:
    """Delete checkpoints, and print their number."""
    async with connection.open() as client:
        count = await client.agent(name, branch=branch).delete_checkpoints(checkpoints, missing_ok=missing_ok)
    if connection.as_json:
        write_json({"agent": name, "branch": branch, "deleted": count})
    else:
        click.echo(one_line(f"deleted {pluralize(count, 'checkpoint')} of {name}"))


@click.command()
@AGENT
@click.option(
    "--before",
    type=click.IntRange(0),
    metavar="SEQ",
    help="Seq of the oldest state to keep.  [default: the end of the log]",
)
@YES
@branch_option
@connection_options
def compact(connection: Connection, name: str, before: int | None, yes: bool, branch: str) -> None:
    """Remove an agent's old history now.

    Its state and pinned checkpoints stay. If the retention policy names an archive, the history is written there first.
    """
    if not yes:
        confirm(f"the history of agent {name}" + (f" before seq {before}" if before is not None else ""))
    asyncio.run(compact_log(connection, name, branch, before))


async def compact_log(connection: Connection, name: str, branch: str, before: int | None) -> None:
    """Compact a log, and print what was removed and what blocks more."""
    async with connection.open() as client:
        done = await client.agent(name, branch=branch).compact(before=before)
    if connection.as_json:
        write_json(
            {
                "agent": name,
                "branch": branch,
                "oldest_seq": done.oldest_seq,
                "mutations": done.mutations,
                "size_bytes": done.size_bytes,
                "checkpoints": done.checkpoints,
                "archived_to": done.archived_to or None,
                "held": [{"hold": each.hold.value, "seq": each.seq, "detail": each.detail} for each in done.held],
                "revision": str(done.revision),
            }
        )
        return
    removed = f"{pluralize(done.mutations, 'mutation')} ({size(done.size_bytes)})"
    removed += f" and {pluralize(done.checkpoints, 'checkpoint')}"
    click.echo(one_line(f"{name}: removed {removed}; the history begins at seq {done.oldest_seq}"))
    if done.archived_to:
        click.echo(one_line(f"archived to {done.archived_to}"))
    for each in done.held:
        click.echo(one_line(f"{each.hold.value} {each.detail} needs the mutations from seq {each.seq} on"))


@click.command("delete-team")
@click.option("--prefix", default="", help="Agent name prefix.")
@click.option("--all", "all_agents", is_flag=True, help="All agents of the namespace, instead of a prefix.")
@YES
@connection_options
def delete_team(connection: Connection, prefix: str, all_agents: bool, yes: bool) -> None:
    """Delete all agents with a name prefix.

    Up to 1,000 agents are deleted at once. A larger team is deleted in batches.
    """
    if bool(prefix) == all_agents:
        raise click.UsageError("use either --prefix or --all")
    if not yes:
        confirm(f"all agents whose names start with {prefix}" if prefix else "all agents of the namespace")
    asyncio.run(delete_agents(connection, prefix))


async def delete_agents(connection: Connection, prefix: str) -> None:
    """Delete the agents with a name prefix, which may be empty, and print their number."""
    async with connection.open() as client:
        count = await client.team(prefix).delete(all_agents=not prefix)
    if connection.as_json:
        write_json({"prefix": prefix, "deleted": count})
    else:
        click.echo(f"deleted {pluralize(count, 'agent')}")
