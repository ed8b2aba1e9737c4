"""`tallystick context log | overlaps | versions | save | restore`."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import aclosing
from typing import Final

import click
from rich.text import Text

from tallystick._common.printable import one_line
from tallystick._model.json import clock
from tallystick.contexts import Edit, StoredContext
from tallystick_node.cli.connection import Connection, complete_agent, connection_options
from tallystick_node.cli.context import json_records
from tallystick_node.cli.context.arguments import ACTOR, LIMIT, NAME, At, parse_at
from tallystick_node.cli.output import cell, compact_json, console, size, table, time_cell, write_json

_VALUE_CHARS: Final = 60


@click.command()
@NAME
@click.option("--only", "only_actor", metavar="ACTOR", default="", help="Only edits of this author.")
@click.option("--after", type=click.IntRange(0), help="Update number to start after.  [default: the newest edits]")
@click.option(
    "--limit",
    type=LIMIT,
    default=50,
    show_default=True,
    help="Maximum number of edits.  [default: none with --follow --after]",
)
@click.option("-f", "--follow", is_flag=True, help="Keep printing new edits until Ctrl-C.")
@connection_options
def log(connection: Connection, name: str, only_actor: str, after: int | None, limit: int, follow: bool) -> None:
    """List the edits of a context, oldest first.

    Each node numbers the edits in the order in which it merged them, and keeps the last 200,000. With --json, the
    output is JSON Lines.
    """
    asyncio.run(_log(connection, name, only_actor, after, limit, follow=follow))


async def _log(
    connection: Connection, name: str, only_actor: str, after: int | None, limit: int, *, follow: bool
) -> None:
    async with connection.open() as client:
        stored = client.stored_context(name)
        last = 0 if after is None else after
        if after is None or not follow:
            for edit in await _load_page(stored, only_actor, after, limit):
                _show_edit(connection, edit)
                last = edit.number
        if follow:
            async with aclosing(stored.history(after_number=last, actor=only_actor, follow=True)) as edits:
                async for edit in edits:
                    _show_edit(connection, edit)


async def _load_page(stored: StoredContext, only_actor: str, after: int | None, limit: int) -> list[Edit]:
    """Return the first edits after a number, or the newest ones without a number."""
    first = 0 if after is None else after
    if after is None and not only_actor:
        cursor = (await stored.measure()).cursor
        first = max(0, cursor.number - limit) if cursor is not None else 0
    kept: deque[Edit] = deque(maxlen=limit)
    async with aclosing(stored.history(after_number=first, actor=only_actor)) as edits:
        async for edit in edits:
            if after is not None and len(kept) == limit:
                break
            kept.append(edit)
    return list(kept)


def _show_edit(connection: Connection, edit: Edit) -> None:
    if connection.as_json:
        write_json(json_records.edit(edit), indent=False)
        return
    wrote = f"+{edit.end_clock - edit.clock}" if edit.end_clock > edit.clock else ""
    deleted = f" -{edit.deletes}" if edit.deletes else ""
    made = edit.time if edit.time_unix_ms else edit.merged  # an update without new content has no time
    line = Text.assemble(
        (f"{edit.number:>6} ", "bold"),
        (f"{clock(made)} ", "dim"),
        one_line(f"{edit.actor or '-'}@{edit.node_id or '-'} "),
        (f"{wrote}{deleted} ".lstrip(), "green"),
        (one_line(edit.cause), "blue"),
        (one_line("".join(f"  {flag}" for flag in edit.flags)), "yellow"),
    )
    console().print(line, soft_wrap=True)


@click.command()
@NAME
@click.option("--after", type=click.IntRange(0), default=0, help="Update number to start after.")
@click.option("--limit", type=LIMIT, default=100, show_default=True, help="Maximum number of pairs.")
@connection_options
def overlaps(connection: Connection, name: str, after: int, limit: int) -> None:
    """List concurrent edits of the same key or text range.

    With --json, the output is JSON Lines.
    """
    asyncio.run(_overlaps(connection, name, after, limit))


async def _overlaps(connection: Connection, name: str, after: int, limit: int) -> None:
    rows: list[list[Text]] = []
    has_more = False
    async with (
        connection.open() as client,
        aclosing(client.stored_context(name).overlaps(after_number=after)) as found,
    ):
        async for overlap in found:
            has_more = len(rows) == limit
            if has_more:
                break
            rows.append(
                [
                    cell(overlap.number),
                    cell(overlap.kind),
                    cell(overlap.path),
                    cell(f"{overlap.first.actor or '-'}: {compact_json(overlap.first_value, _VALUE_CHARS)}"),
                    cell(f"{overlap.second.actor or '-'}: {compact_json(overlap.second_value, _VALUE_CHARS)}"),
                ]
            )
            if connection.as_json:
                write_json(json_records.overlap(overlap), indent=False)
    if not connection.as_json:
        console().print(table(("number", "kind", "path", "first", "second"), rows))
    if has_more:
        click.echo(f"more exist; raise --limit (now {limit})", err=True)


@click.command()
@NAME
@connection_options
def versions(connection: Connection, name: str) -> None:
    """List the named versions of a context.

    With --json, the output is JSON Lines.
    """
    asyncio.run(_versions(connection, name))


async def _versions(connection: Connection, name: str) -> None:
    async with connection.open() as client:
        found = [one async for one in client.stored_context(name).versions(consistency=connection.consistency)]
    if connection.as_json:
        for version in found:
            write_json(json_records.version(version), indent=False)
        return
    rows = [
        [
            cell(one.name),
            time_cell(one.time),
            cell(one.actor or "-"),
            cell(f"{one.agent} {one.checkpoint}" if one.agent else "-"),
            cell(size(one.size_bytes)),
        ]
        for one in found
    ]
    console().print(table(("version", "saved", "by", "checkpoint", "size"), rows))


@click.command()
@NAME
@click.argument("version", metavar="VERSION")
@click.option(
    "--agent",
    default="",
    metavar="AGENT",
    shell_complete=complete_agent,
    help="Agent whose checkpoint the version belongs to.",
)
@click.option("--checkpoint", default="", metavar="NAME", help="Checkpoint that the version belongs to; needs --agent.")
@ACTOR
@connection_options
def save(connection: Connection, name: str, version: str, agent: str, checkpoint: str, actor: str) -> None:
    """Save the current content of a context as a named version. Versions are permanent."""
    if bool(agent) != bool(checkpoint):
        raise click.UsageError("--agent and --checkpoint must be given together")
    asyncio.run(_save(connection, name, version, (agent, checkpoint), actor=actor))


async def _save(connection: Connection, name: str, version: str, of: tuple[str, str], *, actor: str) -> None:
    async with connection.open(actor=actor) as client:
        saved = await client.stored_context(name).save_version(version, agent=of[0], checkpoint=of[1])
    if connection.as_json:
        write_json(json_records.version(saved))
    else:
        click.echo(one_line(f"saved version {saved.name}, {size(saved.size_bytes)}"))


@click.command()
@NAME
@click.option("--at", metavar="NUMBER|TIME|VERSION", required=True, help="Point to restore, as in `show --at`.")
@click.option("--cause", default="", help="Reason, recorded with the edit.  [default: restore]")
@ACTOR
@connection_options
def restore(connection: Connection, name: str, at: str, cause: str, actor: str) -> None:
    """Restore earlier content with a new edit. The history stays."""
    asyncio.run(_restore(connection, name, parse_at(at), cause=cause, actor=actor))


async def _restore(connection: Connection, name: str, at: At, *, cause: str, actor: str) -> None:
    async with connection.open(actor=actor) as client:
        changed, cursor = await client.stored_context(name).restore(at, cause=cause)
    if connection.as_json:
        write_json({"context": name, "changed": changed, "cursor": json_records.cursor(cursor)}, indent=False)
    else:
        click.echo(one_line(f"restored {name}" if changed else f"{name} already has this content"))


COMMANDS: Final = (log, overlaps, versions, save, restore)
