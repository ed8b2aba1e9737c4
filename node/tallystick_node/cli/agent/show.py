"""`tallystick agent show | conversation`: the state of an agent, as JSON or as the messages of a framework."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from datetime import datetime
from typing import TYPE_CHECKING

import click
from rich.highlighter import JSONHighlighter
from rich.text import Text

from tallystick import Invalid, Snapshot, TallystickError
from tallystick._common.printable import one_line, printable
from tallystick._model import json_records
from tallystick._model.json import clock
from tallystick.integrations._conversations import MESSAGES, Conversation, conversation_of
from tallystick_node.cli.agent.states import Parts, part_options, parts
from tallystick_node.cli.connection import AGENT, Connection, branch_option, connection_options
from tallystick_node.cli.output import console, indented_json, write_json
from tallystick_node.cli.units import parse_time

if TYPE_CHECKING:  # importing them would load the whole client, also for `--help`
    from tallystick import Agent, Client

_ROLE_STYLES = {"user": "bold green", "assistant": "bold blue"}


@click.command()
@AGENT
@click.option("--at-seq", type=click.IntRange(0), help="Show the state after the mutation with this seq.")
@click.option("--at-checkpoint", metavar="NAME", help="Show the state at this checkpoint.")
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
    """Show an agent's state, now or at an earlier point.

    A framework's thread or session is shown as messages, unless you pass --raw.

    \b
    Examples:
      tallystick agent show support
      tallystick agent show support --at-time "10m ago"
      tallystick agent show support --path /messages --last 5
    """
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
        conversation = None if raw or connection.as_json else await _readable_conversation(client, handle, snapshot)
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
        _print_conversation(conversation)
        return
    out.print(JSONHighlighter()(Text(printable(indented_json(snapshot.state)))), soft_wrap=True)


@click.command("conversation")
@AGENT
@click.option("--last", type=click.IntRange(1), default=MESSAGES, show_default=True, help="Number of messages.")
@click.option("--at-seq", type=click.IntRange(0), help="Show the conversation as it was at this seq.")
@branch_option
@connection_options
def show_conversation(connection: Connection, name: str, last: int, at_seq: int | None, branch: str) -> None:
    """Show the messages of a thread or session.

    The framework that stored them does not have to be installed.

    \b
    Example:
      tallystick agent conversation langgraph/THREAD/graph --last 10
    """
    asyncio.run(_show_conversation(connection, name, branch, at_seq, last))


async def _show_conversation(connection: Connection, name: str, branch: str, seq: int | None, last: int) -> None:
    async with connection.open() as client:
        agent = client.agent(name, branch=branch)
        snapshot = await agent.read(seq=seq)
        found = await conversation_of(client, agent, snapshot.state, snapshot.seq, last)
    if found is None:
        raise Invalid(
            f"agent {name!r} is no thread or session of a framework; `tallystick agent show` prints its state",
            metadata={"agent": name},
        )
    if not connection.as_json:
        _print_conversation(found)
        return
    messages = [each.to_json() for each in found.messages]
    about = {"agent": name, "branch": branch, "seq": snapshot.seq, "framework": found.framework, "note": found.note}
    write_json({**about, "has_earlier": found.has_earlier, "messages": messages, "values": found.values})


async def _readable_conversation(client: Client, agent: Agent, snapshot: Snapshot) -> Conversation | None:
    """Return the conversation of a state, if it has one that can be read. Otherwise the state itself is shown."""
    try:
        return await conversation_of(client, agent, snapshot.state, snapshot.seq)
    except TallystickError as error:
        click.echo(printable(f"The conversation cannot be read, so this is the stored state: {error}"), err=True)
        return None


def _print_conversation(found: Conversation) -> None:
    """Print the messages and values. Their text is indented, so that it cannot pass for another message."""
    out = console()
    earlier = "Earlier messages are left out; `tallystick agent conversation --last` shows more."
    for remark in filter(None, [found.note, earlier if found.has_earlier else ""]):
        out.print(Text(remark, style="dim"), soft_wrap=True)
    parts = [(each.heading, _ROLE_STYLES.get(each.role, "bold magenta"), each.text) for each in found.messages]
    parts += [(f"value of {name}", "bold", text) for name, text in found.values.items()]
    for heading, style, text in parts:
        out.print(Text(one_line(heading) + ":", style=style), soft_wrap=True)
        out.print(Text("  " + printable(text.expandtabs(4)).replace("\n", "\n  ")), soft_wrap=True)
    if not parts and not found.note:
        out.print(Text("There are no messages yet.", style="dim"))
