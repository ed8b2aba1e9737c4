"""`tallystick context show | set | blame | presence`."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import aclosing, suppress
from typing import Final

import click
from rich.highlighter import JSONHighlighter
from rich.text import Text

from tallystick._common.printable import one_line, printable
from tallystick.contexts import BlameLine, Cursor, Present
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.context import json_records
from tallystick_node.cli.context.arguments import ACTOR, NAME, At, parse_at
from tallystick_node.cli.json_input import read_value
from tallystick_node.cli.output import (
    cell,
    compact_json,
    console,
    indented_json,
    table,
    time_cell,
    write_json,
)

_VALUE_CHARS: Final = 80
_STATE_CHARS: Final = 160


@click.command()
@NAME
@click.option(
    "--at",
    metavar="NUMBER|TIME|VERSION",
    help="Update number, time or version name; version:NAME if the name looks like one of the others.",
)
@click.option("--after", metavar="CURSOR", help="Cursor printed by `set --json`: wait until the node has this edit.")
@connection_options
def show(connection: Connection, name: str, at: str | None, after: str | None) -> None:
    """Show the content of a context, now or at an earlier point.

    --at takes a NUMBER, a TIME or a VERSION. A NUMBER counts the updates that the answering node has merged, so choose
    a node with -e. A TIME selects what that node had at the time; write it in ISO 8601 (UTC by default) or as "10m
    ago". A named VERSION is the same on every node.

    With --json, counters and boards have their stored form, such as one count for each writer. For the values that a
    program reads, leave out --json, since the output is JSON either way.

    \b
    Example:
      tallystick context show plan --at "10m ago"
    """
    point = None if at is None else parse_at(at)
    cursor = None if after is None else Cursor.from_json(after)
    asyncio.run(_show(connection, name, point, cursor))


async def _show(connection: Connection, name: str, at: At | None, after: Cursor | None) -> None:
    async with connection.open() as client:
        stored = client.stored_context(name)
        content = await (stored.show if connection.as_json else stored.to_json)(at, after=after)
    if connection.as_json:
        write_json(content)
    else:
        console().print(JSONHighlighter()(Text(printable(indented_json(content)))), soft_wrap=True)


@click.command("set", context_settings={"ignore_unknown_options": True})  # VALUE may be -5
@NAME
@click.argument("root", metavar="MAP")
@click.argument("key", metavar="KEY")
@click.argument("value", metavar="VALUE")
@click.option("--cause", default="", help="Reason, recorded with the edit.")
@ACTOR
@connection_options
def set_key(connection: Connection, name: str, root: str, key: str, value: str, cause: str, actor: str) -> None:
    """Set a key of a map.

    The command waits until a majority of the nodes has the edit on disk. VALUE is read as JSON if it is valid JSON, and
    as text otherwise.

    \b
    Example:
      tallystick context set plan tasks t1 '{"status": "open"}'
    """
    asyncio.run(_set(connection, name, (root, key, value), cause=cause, actor=actor))


async def _set(connection: Connection, name: str, what: tuple[str, str, str], *, cause: str, actor: str) -> None:
    root, key, text = what
    value, is_json = read_value(text)
    async with connection.open(actor=actor) as client, client.context(name, create=False) as context:
        with context.transaction(cause):
            context.map(root)[key] = value
        cursor = await context.flush()
    if not connection.as_json:
        click.echo(one_line(f"set {root}/{key}{'' if is_json else ', as text'}"))
    elif cursor is not None:
        write_json({"context": name, "cursor": json_records.cursor(cursor)}, indent=False)


@click.command()
@NAME
@click.argument("root", metavar="[ROOT]", default="")
@connection_options
def blame(connection: Connection, name: str, root: str) -> None:
    """Show who wrote the current content, of one root or all.

    With --json, the output is JSON Lines.
    """
    asyncio.run(_blame(connection, name, root))


async def _blame(connection: Connection, name: str, root: str) -> None:
    async with connection.open() as client:
        lines = await client.stored_context(name).blame(root)
    if connection.as_json:
        for line in lines:
            write_json(json_records.blame_line(line), indent=False)
    else:
        columns = ("path", "value", "by", "at", "cause")
        console().print(table(columns, [_blame_row(line) for line in lines]))


def _blame_row(line: BlameLine) -> list[Text]:
    made = line.edit
    return [
        cell(line.path),
        cell(compact_json(line.value, _VALUE_CHARS)),
        cell(made.actor or "-"),
        time_cell(made.time, "dim") if made.time_unix_ms else cell("-", "dim"),
        cell(made.cause, style="blue"),
    ]


@click.command()
@NAME
@click.option("-w", "--watch", is_flag=True, help="Show each change, until Ctrl-C.")
@connection_options
def presence(connection: Connection, name: str, watch: bool) -> None:
    """List the clients that have a context open.

    With --json, the output is an array. With --watch as well, each change prints the array on a new line.
    """
    asyncio.run(_presence(connection, name, watch=watch))


async def _presence(connection: Connection, name: str, *, watch: bool) -> None:
    async with connection.open() as client:
        await client.describe_context(name)
        presence = client.stored_context(name).presence()
        try:
            if not watch:
                _show_present(connection, await presence.others())
                return
            async with aclosing(presence.changes()) as changes:
                async for others in changes:
                    _show_present(connection, others, line=True)
        finally:
            with suppress(asyncio.CancelledError):
                await presence.close()


def _show_present(connection: Connection, others: Sequence[Present], *, line: bool = False) -> None:
    if connection.as_json:
        write_json([json_records.present(one) for one in others], indent=not line)
        return
    rows = [
        [cell(one.actor or "-"), cell(compact_json(one.state, _STATE_CHARS)), cell(one.writer, style="dim")]
        for one in others
    ]
    console().print(table(("actor", "presence", "writer"), rows))


COMMANDS: Final = (show, set_key, blame, presence)
