"""`tallystick context verify | trim | compact | late-edits`."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from typing import Final

import click

from tallystick._common.printable import printable
from tallystick._model.json_records import fields
from tallystick.contexts import LateEdit, Verified
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.context import json_records
from tallystick_node.cli.context.arguments import ACTOR, NAME, complete_context
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.output import cell, console, size, table, write_json

_DIGEST_CHARS: Final = 16
_NAMED: Final = 10


@click.command()
@click.argument("name", metavar="[CONTEXT]", default="", shell_complete=complete_context)
@click.option("--all", "everywhere", is_flag=True, help="Compare the contexts of all namespaces.")
@click.option("--deep", is_flag=True, help="Read and hash the content of each document, however many there are.")
@connection_options
def verify(connection: Connection, name: str, everywhere: bool, deep: bool) -> None:
    """Check that all voters store the same documents.

    Without CONTEXT, the command checks the whole namespace. The exit code is 1 if the nodes differ, which they may do
    briefly while a document is being edited.
    """
    if name and everywhere:
        raise click.UsageError("use either CONTEXT or --all")
    asyncio.run(_verify(connection, name, everywhere=everywhere, deep=deep))


async def _verify(connection: Connection, name: str, *, everywhere: bool, deep: bool) -> None:
    async with connection.open() as client:
        if name:
            await client.describe_context(name)
        found = await client.verify_contexts(name, everywhere=everywhere, deep=deep)
    if connection.as_json:
        write_json(json_records.verified(found))
    else:
        rows = [
            [
                cell(node.node_id),
                cell(node.documents if not node.error else "-"),
                cell(node.digest.hex()[:_DIGEST_CHARS] or "-", style="dim"),
                cell(node.error, style="red"),
            ]
            for node in found.nodes
        ]
        console().print(table(("node", "documents", "digest", ""), rows))
    if not found.equal:
        raise _differing(found)
    if not connection.as_json:
        click.echo("equal")


def _differing(found: Verified) -> CliError:
    silent = [node.node_id for node in found.nodes if node.error]
    if silent and not found.different:
        return CliError(
            f"{', '.join(silent)} did not answer", ExitCode.UNAVAILABLE, "Run this again when all voters are up."
        )
    names = [f"{namespace}/{name}" for namespace, name in found.different]
    more = f" and {len(names) - _NAMED} more" if len(names) > _NAMED else ""
    return CliError(
        f"nodes differ in {', '.join(names[:_NAMED]) or 'their digests'}{more}",
        ExitCode.REFUSED,
        "Without new edits, nodes converge within seconds. Run this again; if they still differ, "
        "check each node's log.",
    )


@click.command()
@NAME
@ACTOR
@connection_options
def compact(connection: Connection, name: str, actor: str) -> None:
    """Rebuild a context as a new epoch.

    This removes the context's history, deleted keys and writer ids. Edits have to wait until it is done, and edits that
    arrive late may be handed back to their authors. If you only want to free space, use `context trim`.
    """
    asyncio.run(_compact(connection, name, actor=actor))


async def _compact(connection: Connection, name: str, *, actor: str) -> None:
    async with connection.open(actor=actor) as client:
        done = await client.stored_context(name).compact()
    if connection.as_json:
        write_json(json_records.compaction(done))
    else:
        before, after = size(done.size_before_bytes), size(done.size_after_bytes)
        click.echo(printable(f"{name} is now in epoch {done.info.epoch}: {before} before, {after} now"))


@click.command()
@NAME
@connection_options
def trim(connection: Connection, name: str) -> None:
    """Drop a context's stored history on every node, to free space.

    Edits continue meanwhile, and late ones merge as usual. Named versions stay.
    """
    asyncio.run(_trim(connection, name))


async def _trim(connection: Connection, name: str) -> None:
    async with connection.open() as client:
        nodes = await client.stored_context(name).trim()
    if connection.as_json:
        write_json({"name": name, "nodes": [fields(node) for node in nodes]})
    else:
        rows = [
            [
                cell(node.node_id),
                *(
                    cell("-" if node.error else value)
                    for value in (node.updates, size(node.size_before_bytes), size(node.size_after_bytes))
                ),
                cell(node.error, style="red"),
            ]
            for node in nodes
        ]
        console().print(table(("node", "dropped updates", "before", "now", ""), rows))
    _check_answered([node.node_id for node in nodes if node.error])


@click.command("late-edits")
@NAME
@click.option("--discard", is_flag=True, help="Delete the edits from the nodes after showing them.")
@connection_options
def late_edits(connection: Connection, name: str, discard: bool) -> None:
    """Show the edits that a compaction has kept aside.

    These are late edits that only one node held, and that it could not convert.
    """
    asyncio.run(_late_edits(connection, name, discard=discard))


async def _late_edits(connection: Connection, name: str, *, discard: bool) -> None:
    async with connection.open() as client:
        stored = client.stored_context(name)
        found = await stored.late_edits()
        for edit in found.edits:
            _show_late_edit(edit, as_json=connection.as_json)
        if not found.edits and not found.unanswered and not connection.as_json:
            click.echo(printable(f"no node keeps late edits of {name}"))
        if discard:
            await stored.discard_late_edits(found.edits)
    _check_answered(found.unanswered)


def _show_late_edit(edit: LateEdit, *, as_json: bool) -> None:
    """Print an edit with its whole values, since this may be their only copy."""
    changes = [fields(change, author=None) for change in edit.changes]
    record = fields(edit, changes=None)
    if as_json:
        write_json({**record, "changes": changes})
        return
    author = " ".join(filter(None, (edit.actor, edit.cause and f"({edit.cause})")))
    click.echo(printable(f"node {edit.node_id}, epoch {edit.epoch}, {record['time']}: {author}"))
    for change in edit.changes:
        value = json.dumps(change.old if change.kind in ("delete", "remove") else change.new, ensure_ascii=False)
        click.echo(printable(f"  {change.kind} {change.path} {value}"))


def _check_answered(silent: Sequence[str]) -> None:
    if silent:
        raise CliError(
            f"{', '.join(silent)} did not answer", ExitCode.UNAVAILABLE, "Run this again when all nodes are up."
        )


COMMANDS: Final = (verify, trim, compact, late_edits)
