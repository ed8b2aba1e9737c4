"""`tallystick agent list | log | show`, and the group of all `agent` commands."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Sequence
from datetime import datetime
from typing import TypeVar

import click
from rich.highlighter import JSONHighlighter
from rich.text import Text

import tallystick
from tallystick import Compacted, DecidedMutation, MutationEvent
from tallystick._model.overview import Activity
from tallystick._util.printable import one_line, printable
from tallystick_node.cli import json_records
from tallystick_node.cli.activities import list_by_activity, read_errors, with_errors
from tallystick_node.cli.branches import branch_option, delete_branch, fork, fork_team, list_branches
from tallystick_node.cli.causality import changed, compare
from tallystick_node.cli.checkpoints import list_checkpoints, pin, unpin
from tallystick_node.cli.confirm import YES, confirm
from tallystick_node.cli.connection import AGENT, Connection, connection_options
from tallystick_node.cli.conversation import print_conversation, readable, show_conversation
from tallystick_node.cli.copy import copy
from tallystick_node.cli.edit import edit_state
from tallystick_node.cli.erase import erase
from tallystick_node.cli.errors import Group
from tallystick_node.cli.export import export_log
from tallystick_node.cli.history import merge, redo, revert, show_diff, undo
from tallystick_node.cli.output import (
    cell,
    clock,
    console,
    indented_json,
    pluralize,
    size,
    table,
    time_cell,
    write_json,
)
from tallystick_node.cli.removal import compact, delete_checkpoint, delete_team
from tallystick_node.cli.states import Parts, list_states, part_options, parts, show_states
from tallystick_node.cli.steps import end_step, show_steps
from tallystick_node.cli.units import parse_time

T = TypeVar("T")
_LIMIT = click.IntRange(1, 100_000)


@click.group(cls=Group)
def agent() -> None:
    """Inspect and change agents: logs, states, branches."""


@agent.command("list")
@click.option("--prefix", default="", help="Agent name prefix.")
@click.option("--limit", type=_LIMIT, default=1000, show_default=True, help="Maximum number of agents.")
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
    """List agents; with --path, those that have it. With --json: JSON Lines."""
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
        errors = await read_errors(client, prefix, after, infos[-1].name if infos else "")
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
    console().print(table(*with_errors(head, rows, [errors.get(info.name) for info in infos])))
    if more:
        click.echo(f"more agents exist; raise --limit (now {limit})", err=True)


def _owner(lease: tallystick.LeaseInfo | None) -> str:
    """Return the holder of a lease, or how and when it ended."""
    if lease is None or lease.change is None:
        return "-"
    return f"held by {lease.holder}" if lease.is_held else f"{lease.change} {time_cell(lease.since)}"


async def _take(items: AsyncIterator[T], limit: int) -> tuple[list[T], bool]:
    """Return the first items, and whether there are more."""
    taken: list[T] = []
    async for item in items:
        if len(taken) == limit:
            return taken, True
        taken.append(item)
    return taken, False


@agent.command()
@AGENT
@click.option("--after", type=click.IntRange(0), help="Seq to start after.  [default: the newest mutations]")
@click.option(
    "--limit",
    type=_LIMIT,
    default=50,
    show_default=True,
    help="Maximum number of mutations.  [default: none with --follow --after]",
)
@click.option("-f", "--follow", is_flag=True, help="Continue with new mutations, until Ctrl-C.")
@branch_option
@connection_options
def log(connection: Connection, name: str, after: int | None, limit: int, follow: bool, branch: str) -> None:
    """List an agent's mutations, oldest first. With --json: JSON Lines."""
    asyncio.run(show_log(connection, name, branch, after, limit, follow=follow))


async def show_log(
    connection: Connection, name: str, branch: str, after: int | None, limit: int, *, follow: bool
) -> None:
    """Print the mutations after a seq, or the newest; then new events, if `follow` is set."""
    async with connection.open() as client:
        handle = client.agent(name, branch=branch)
        head = await handle.rehydrate(tail=0, missing_ok=follow)
        bounded = not (follow and after is not None)
        start = after if after is not None else max(0, head.seq - limit)
        revision = head.revision
        shown = itertools.count(1)
        if head.seq > start:
            log = handle.log(after_seq=start) if after is not None else _kept_after(handle, start)
            async for mutation in log:
                _show_event(connection, MutationEvent(name, mutation, mutation.revision, branch))
                revision = mutation.revision
                if next(shown) == limit and bounded:
                    break
        if follow:
            async for event in client.watch(agent=name, after=revision):
                if getattr(event, "branch", branch) == branch:
                    _show_event(connection, event)


async def _kept_after(handle: tallystick.Agent, seq: int) -> AsyncIterator[DecidedMutation]:
    """Iterate over the mutations after a seq. If retention removed some, start with the oldest one left."""
    try:
        async with contextlib.aclosing(handle.log(after_seq=seq)) as log:
            async for mutation in log:
                yield mutation
    except Compacted as error:
        async with contextlib.aclosing(handle.log(after_seq=int(error.metadata["oldest_seq"]))) as log:
            async for mutation in log:
                yield mutation


def _show_event(connection: Connection, event: tallystick.Event) -> None:
    if connection.as_json:
        write_json(json_records.event(event), indent=False)
    else:
        console().print(_line(event), soft_wrap=True)


def _line(event: tallystick.Event) -> Text:
    if isinstance(event, MutationEvent):
        return _mutation_line(event.mutation)
    if isinstance(event, tallystick.CheckpointEvent):
        made = event.checkpoint
        return Text(
            one_line(f"checkpoint {made.name} at {made.seq}, step {made.step}  {clock(made.time)}"), style="cyan"
        )
    if isinstance(event, tallystick.CheckpointDeletedEvent):
        return Text(one_line(f"checkpoint {event.name} at {event.seq} deleted  {clock(event.time)}"), style="red")
    if isinstance(event, tallystick.ContextEvent):
        return Text(one_line(f"context {event.context} {event.change}  {clock(event.time)}"))
    if isinstance(event, tallystick.TeamCheckpointEvent):
        return Text(
            one_line(f"team checkpoint {event.name} of {event.agents} agents  {clock(event.time)}"), style="cyan"
        )
    if isinstance(event, tallystick.TeamCheckpointDeletedEvent):
        return Text(one_line(f"team checkpoint {event.name} deleted  {clock(event.time)}"), style="red")
    if isinstance(event, tallystick.SchemaEvent):
        return Text(one_line(f"schema of {event.subject}, version {event.version}  {clock(event.time)}"), style="cyan")
    if isinstance(event, tallystick.LeaseEvent):
        style = "red" if event.change is tallystick.LeaseChange.EXPIRED else "cyan"
        text = f"lease {event.change} by {event.holder}, epoch {event.epoch}  {clock(event.time)}"
        return Text(one_line(text), style=style)
    if isinstance(event, tallystick.ForkedEvent):
        text = f"branch {event.branch} forked from {event.parent} at seq {event.fork_seq}  {clock(event.time)}"
        return Text(one_line(text), style="cyan")
    if isinstance(event, (tallystick.CompactedEvent, tallystick.PinnedEvent, tallystick.RetentionEvent)):
        return Text(one_line(json_records.line(event)), style="cyan")
    return Text(f"deleted at seq {event.last_seq}  {clock(event.time)}", style="bold red")


def _mutation_line(mutation: DecidedMutation) -> Text:
    what = json_records.summary(mutation, limit=160)
    return Text.assemble(
        (f"{mutation.seq:>6} ", "bold"),
        (f"{clock(mutation.time)} ", "dim"),
        one_line(f"{mutation.actor or '-'} "),
        (one_line(f"{mutation.kind} "), "" if mutation.kind == "state" else "magenta"),
        (one_line(f"{mutation.cause} ") if mutation.cause else "", "blue"),
        one_line(what),
    )


@agent.command()
@AGENT
@YES
@connection_options
def delete(connection: Connection, name: str, yes: bool) -> None:
    """Delete an agent with all its data."""
    asyncio.run(_delete(connection, name, yes=yes))


async def _delete(connection: Connection, name: str, *, yes: bool) -> None:
    async with connection.open() as client:
        found = await client.agent(name).read()
        if not yes:
            confirm(f"agent {name} with {pluralize(found.seq, 'mutation')}")
        revision = await client.agent(name).delete()
    if connection.as_json:
        write_json({"agent": name, "revision": str(revision)})
    else:
        click.echo(printable(f"deleted {name}"))


@agent.command()
@AGENT
@click.option("--at-seq", type=click.IntRange(0), help="Seq of a mutation: the state after it.")
@click.option("--at-checkpoint", metavar="NAME", help="Name of a checkpoint: the state at it.")
@click.option("--at-time", metavar="TIME", help='The state at this time: ISO 8601, UTC by default, or "10m ago".')
@click.option("--raw", is_flag=True, help="Show a framework's thread or session as it is stored, not as messages.")
@part_options
@branch_option
@connection_options
def show(
    connection: Connection,
    name: str,
    at_seq: int | None,
    at_checkpoint: str | None,
    at_time: str | None,
    raw: bool,
    paths: Sequence[str],
    last: int | None,
    branch: str,
) -> None:
    """Show an agent's state, now or at an earlier point."""
    if sum(at is not None for at in (at_seq, at_checkpoint, at_time)) > 1:
        raise click.UsageError("use only one of --at-seq, --at-checkpoint and --at-time")
    time = None if at_time is None else parse_time(at_time)
    asyncio.run(
        _show(
            connection,
            name,
            branch,
            at_seq,
            at_checkpoint,
            time,
            parts(paths, last),
            raw=raw or bool(paths) or last is not None,
        )
    )


async def _show(
    connection: Connection,
    name: str,
    branch: str,
    seq: int | None,
    checkpoint: str | None,
    time: datetime | None,
    wanted: Parts | None = None,
    *,
    raw: bool = False,
) -> None:
    async with connection.open() as client:
        handle = client.agent(name, branch=branch)
        snapshot = await handle.read(seq=seq, checkpoint=checkpoint, time=time, **(wanted or Parts()))
        conversation = None if raw or connection.as_json else await readable(client, handle, snapshot)
    if connection.as_json:
        write_json({"agent": name, "branch": branch, **json_records.snapshot(snapshot)})
        return
    at = f"seq {snapshot.seq}"
    if snapshot.checkpoint is not None:
        at += f", newest checkpoint {snapshot.checkpoint.name} at {snapshot.checkpoint.seq}"
    if snapshot.time is not None:
        at += f", {clock(snapshot.time)}"
    out = console()
    out.print(Text(printable(f"{name}: {at}"), style="bold"), soft_wrap=True)
    if conversation is not None:
        print_conversation(conversation)
        return
    out.print(JSONHighlighter()(Text(printable(indented_json(snapshot.state)))), soft_wrap=True)


for _command in (
    show_states,
    show_conversation,
    show_diff,
    compare,
    changed,
    undo,
    redo,
    revert,
    merge,
    export_log,
    end_step,
    show_steps,
    edit_state,
    list_checkpoints,
    pin,
    unpin,
    fork,
    fork_team,
    list_branches,
    delete_branch,
    delete_checkpoint,
    delete_team,
    erase,
    compact,
    copy,
):
    agent.add_command(_command)
