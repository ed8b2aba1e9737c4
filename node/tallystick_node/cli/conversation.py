"""`tallystick agent conversation`, and the form in which `agent show` prints a thread or session of a framework."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import click
from rich.text import Text

from tallystick import Invalid, Snapshot, TallystickError
from tallystick._util.printable import one_line, printable
from tallystick.integrations._conversations import MESSAGES, Conversation, conversation_of
from tallystick_node.cli.branches import branch_option
from tallystick_node.cli.connection import AGENT, Connection, connection_options
from tallystick_node.cli.output import console, write_json

if TYPE_CHECKING:
    from tallystick import Agent, Client

_STYLES = {"user": "bold green", "assistant": "bold blue"}


@click.command("conversation")
@AGENT
@click.option("--last", type=click.IntRange(1), default=MESSAGES, show_default=True, help="Number of messages.")
@click.option("--at-seq", type=click.IntRange(0), help="Seq of a mutation: the conversation after it.")
@branch_option
@connection_options
def show_conversation(connection: Connection, name: str, last: int, at_seq: int | None, branch: str) -> None:
    """Show the messages of a thread or session."""
    asyncio.run(_show(connection, name, branch, at_seq, last))


async def _show(connection: Connection, name: str, branch: str, seq: int | None, last: int) -> None:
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
        print_conversation(found)
        return
    messages = [each.to_json() for each in found.messages]
    about = {"agent": name, "branch": branch, "seq": snapshot.seq, "framework": found.framework, "note": found.note}
    write_json({**about, "has_earlier": found.has_earlier, "messages": messages, "values": found.values})


async def readable(client: Client, agent: Agent, snapshot: Snapshot) -> Conversation | None:
    """Return the conversation of a state, if it has one that can be read. Otherwise the state itself is shown."""
    try:
        return await conversation_of(client, agent, snapshot.state, snapshot.seq)
    except TallystickError as error:
        click.echo(printable(f"The conversation cannot be read, so this is the stored state: {error}"), err=True)
        return None


def print_conversation(found: Conversation) -> None:
    """Print the messages and values. Their text is indented, so that it cannot pass for another message."""
    out = console()
    earlier = "Earlier messages are left out; `tallystick agent conversation --last` shows more."
    for remark in filter(None, [found.note, earlier if found.has_earlier else ""]):
        out.print(Text(remark, style="dim"), soft_wrap=True)
    parts = [(each.heading, _STYLES.get(each.role, "bold magenta"), each.text) for each in found.messages]
    parts += [(f"value of {name}", "bold", text) for name, text in found.values.items()]
    for heading, style, text in parts:
        out.print(Text(one_line(heading) + ":", style=style), soft_wrap=True)
        out.print(Text("  " + printable(text.expandtabs(4)).replace("\n", "\n  ")), soft_wrap=True)
    if not parts and not found.note:
        out.print(Text("There are no messages yet.", style="dim"))
