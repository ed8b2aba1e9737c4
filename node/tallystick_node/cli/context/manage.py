"""`tallystick context list | create | describe | delete`."""

from __future__ import annotations

import asyncio
import itertools
from pathlib import Path
from typing import Final

import click
import orjson
from rich.text import Text

from tallystick import JSON, ContextInfo
from tallystick._common.printable import one_line
from tallystick._model.json import clock
from tallystick.contexts import ContextMeasure
from tallystick_node.cli.confirm import YES, confirm
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.context import json_records
from tallystick_node.cli.context.arguments import ACTOR, LIMIT, NAME
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.json_input import read_json_file
from tallystick_node.cli.output import cell, compact_json, console, size, table, time_cell, write_json

_FILE: Final = click.Path(exists=True, dir_okay=False, path_type=Path)
_SCHEMA_CHARS: Final = 1000


@click.command("list")
@click.option("--prefix", default="", help="Context name prefix.")
@click.option("--limit", type=LIMIT, default=1000, show_default=True, help="Maximum number of contexts.")
@connection_options
def list_contexts(connection: Connection, prefix: str, limit: int) -> None:
    """List contexts.

    With --json, the output is JSON Lines.
    """
    asyncio.run(_list(connection, prefix, limit))


async def _list(connection: Connection, prefix: str, limit: int) -> None:
    infos: list[ContextInfo] = []
    async with connection.open() as client:
        async for info in client.contexts(prefix=prefix):
            infos.append(info)
            if len(infos) > limit:
                break
    shown = list(itertools.islice(infos, limit))
    if connection.as_json:
        for info in shown:
            write_json(json_records.info(info), indent=False)
    else:
        rows = [
            [
                cell(info.name),
                cell(info.epoch, style="yellow" if info.is_sealed else ""),
                cell(info.actor or "-"),
                time_cell(info.time),
                cell(info.guid.hex(), style="dim"),
            ]
            for info in shown
        ]
        console().print(table(("context", "epoch", "created by", "at", "guid"), rows))
    if len(infos) > limit:
        click.echo(f"more contexts exist; raise --limit (now {limit})", err=True)


@click.command()
@click.argument("name", metavar="CONTEXT")
@click.option(
    "--schema", "schema_file", type=_FILE, help="JSON file with the schema: roots, their types and JSON Schemas."
)
@click.option("--exist-ok", is_flag=True, help="Succeed if a context of this name exists.")
@ACTOR
@connection_options
def create(connection: Connection, name: str, schema_file: Path | None, exist_ok: bool, actor: str) -> None:
    """Create a context.

    The schema is JSON: {"roots": {"tasks": {"type": "map", "schema": {...}}}, "strict": true}.
    """
    schema = None if schema_file is None else _read_schema(schema_file)
    asyncio.run(_create(connection, name, schema, exist_ok=exist_ok, actor=actor))


def _read_schema(file: Path) -> dict[str, JSON]:
    with file.open("rb") as opened:
        schema = read_json_file(opened, str(file))
    if not isinstance(schema, dict):
        raise CliError(
            f'{file}: a schema is an object, such as {{"roots": {{"tasks": {{"type": "map"}}}}}}', ExitCode.USAGE
        )
    return schema


async def _create(
    connection: Connection, name: str, schema: dict[str, JSON] | None, *, exist_ok: bool, actor: str
) -> None:
    async with connection.open(actor=actor) as client:
        info = await client.create_context(name, schema=schema, exist_ok=exist_ok)
    if connection.as_json:
        write_json(json_records.info(info))
    else:
        click.echo(one_line(f"{info.name}: guid {info.guid.hex()}, epoch {info.epoch}"))


@click.command()
@NAME
@connection_options
def describe(connection: Connection, name: str) -> None:
    """Show a context's size, writers and epoch.

    The output also counts the deleted items (tombstones). The figures are those of the node that answers.
    """
    asyncio.run(_describe(connection, name))


async def _describe(connection: Connection, name: str) -> None:
    async with connection.open() as client:
        measure = await client.stored_context(name).measure()
    if connection.as_json:
        write_json(json_records.measure(measure))
        return
    out = console()
    for word, text in _description_rows(measure):
        out.print(Text.assemble((f"{word:<12} ", "bold"), one_line(text)), soft_wrap=True)


def _description_rows(measure: ContextMeasure) -> list[tuple[str, str]]:
    info, cursor = measure.info, measure.cursor
    facts = [
        ("context", info.name),
        ("guid", info.guid.hex()),
        ("epoch", f"{info.epoch}{', read-only until the next epoch starts' if info.is_sealed else ''}"),
        ("created", f"{clock(info.time)} by {info.actor or '-'}"),
        ("schema", compact_json(orjson.loads(info.schema_json), _SCHEMA_CHARS) if info.schema_json else "-"),
    ]
    if cursor is None:
        return [*facts, ("node", f"{measure.node_id}, whose documents are unavailable at the moment")]
    return [
        *facts,
        ("node", f"{measure.node_id}, at update {cursor.number}, opened there by {measure.subscribers} clients"),
        ("size", f"{size(measure.document_size_bytes)}, stored {size(measure.stored_size_bytes)}"),
        ("updates", str(measure.updates)),
        ("writers", str(measure.writers)),
        ("tombstones", str(measure.tombstones)),
        ("cursor", cursor.to_json()),
    ]


@click.command()
@NAME
@YES
@ACTOR
@connection_options
def delete(connection: Connection, name: str, yes: bool, actor: str) -> None:
    """Delete a context with its history and versions, permanently. The name can be used again."""
    asyncio.run(_delete(connection, name, yes=yes, actor=actor))


async def _delete(connection: Connection, name: str, *, yes: bool, actor: str) -> None:
    async with connection.open(actor=actor) as client:
        info = await client.describe_context(name)
        if not yes:
            confirm(f"{info.name} (guid {info.guid.hex()})")
        revision = await client.delete_context(name, guid=info.guid)
    if connection.as_json:
        write_json({"context": name, "guid": info.guid.hex(), "revision": str(revision)})
    else:
        click.echo(one_line(f"deleted {name}"))


COMMANDS: Final = (list_contexts, create, describe, delete)
