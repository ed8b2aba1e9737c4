"""`tallystick schema list | show | check | register | migrate`: JSON Schemas of events and states."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from typing import IO, cast

import click
from rich.console import Console
from rich.text import Text

from tallystick import JSON, Schema
from tallystick._common.printable import one_line, printable
from tallystick._model import json_records
from tallystick.errors import TallystickError
from tallystick.schemas import Compatibility, MigrationReport, SchemaCheck
from tallystick.schemas.registry import AnySchema
from tallystick_node.cli import python_objects
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.errors import CliError, ExitCode, Group
from tallystick_node.cli.json_input import read_json_file
from tallystick_node.cli.output import cell, console, indented_json, table, time_cell, write_json

_COLUMNS = ("subject", "version", "compatibility", "hash", "actor", "registered")
_PROBLEMS = ("of", "path", "rule", "why")
_FAILURES = ("agent", "branch", "why")

_KEYWORDS = frozenset(
    (
        "$schema", "$id", "$anchor", "$ref", "$defs", "definitions", "$comment", "title", "description", "default",
        "examples", "deprecated", "readOnly", "writeOnly", "type", "enum", "const", "format", "allOf", "anyOf", "oneOf",
        "not", "if", "then", "else", "properties", "required", "additionalProperties", "patternProperties",
        "propertyNames", "minProperties", "maxProperties", "dependentRequired", "dependentSchemas", "dependencies",
        "items", "prefixItems", "additionalItems", "contains", "minContains", "maxContains", "minItems", "maxItems",
        "uniqueItems", "unevaluatedItems", "unevaluatedProperties", "minimum", "maximum", "exclusiveMinimum",
        "exclusiveMaximum", "multipleOf", "minLength", "maxLength", "pattern", "contentEncoding", "contentMediaType",
    )
)  # fmt: skip

_subject = click.argument("subject", metavar="SUBJECT")
_document = click.argument("file", metavar="[FILE]", required=False, type=click.File("rb"))
_model = click.option("--model", "model", metavar="MODULE:NAME", help="Pydantic model instead of FILE, as MODULE:NAME.")
_compatibility = click.option(
    "--compatibility", type=click.Choice([str(one) for one in Compatibility]), default="backward", show_default=True,
    help="Compatibility with the previous version; `none` if a migration follows.",
)  # fmt: skip


@click.group(cls=Group)
def schema() -> None:
    """Manage JSON Schemas of events and agent states.

    SUBJECT is "state of PREFIX" (agents whose names begin with it), "state" (all agents) or "event KIND".
    """


@schema.command("list")
@click.argument("subject", metavar="[SUBJECT]", required=False)
@connection_options
def list_schemas(connection: Connection, subject: str | None) -> None:
    """List schema versions, of all subjects or of SUBJECT.

    With --json, the output is JSON Lines, without the schemas.
    """
    asyncio.run(list_all(connection, subject))


async def list_all(connection: Connection, subject: str | None) -> None:
    """Print the versions of one subject, or of all."""
    async with connection.open() as client:
        found = [version async for version in client.schemas.list(subject)]
    if connection.as_json:
        for version in found:
            write_json(json_records.schema(version), indent=False)
        return
    console().print(table(_COLUMNS, [_row(version) for version in found]))


@schema.command()
@_subject
@click.option("--version", type=click.IntRange(1), default=None, help="Version number.  [default: the newest]")
@connection_options
def show(connection: Connection, subject: str, version: int | None) -> None:
    """Show the JSON Schema of a version."""
    asyncio.run(show_one(connection, subject, version or 0))


async def show_one(connection: Connection, subject: str, version: int) -> None:
    """Print a version; 0 is the newest."""
    async with connection.open() as client:
        found = await client.schemas.get(subject, version)
    if connection.as_json:
        write_json(json_records.schema(found))
        return
    console().print(table(_COLUMNS, [_row(found)]))
    click.echo(printable(indented_json(found.document)))


@schema.command()
@_subject
@_document
@_model
@_compatibility
@click.option(
    "--value",
    type=click.File("rb"),
    help="JSON file with a value to check. Without FILE, it is checked against the newest version.",
)
@connection_options
def check(
    connection: Connection,
    subject: str,
    file: IO[bytes] | None,
    model: str | None,
    compatibility: str,
    value: IO[bytes] | None,
) -> None:
    """Check a schema or a value without registering it.

    The command checks whether `schema register` would accept the JSON Schema in FILE, and whether the --value is valid.
    The exit code is 1 if a check fails.
    """
    document = None if file is None and model is None else _schema(file, model)
    if document is None and value is None:
        raise click.UsageError("nothing to check: give FILE, --model or --value")
    read = None if value is None else _json(value)
    if not asyncio.run(check_one(connection, subject, document, Compatibility(compatibility), value is not None, read)):
        sys.exit(ExitCode.REFUSED)


async def check_one(
    connection: Connection,
    subject: str,
    document: AnySchema | None,
    compatibility: Compatibility,
    has_value: bool,
    value: JSON,
) -> bool:
    """Check a schema, a value, or both, and print the problems. Return whether there are none."""
    async with connection.open() as client:
        checks: list[SchemaCheck] = []
        if document is not None:
            checks.append(await client.schemas.check(subject, document, compatibility=compatibility))
        if has_value:
            checks.append(await client.schemas.check_value(subject, value, schema=document))
    _show_check(connection, subject, checks)
    return all(made.is_fine for made in checks)


@schema.command()
@_subject
@_document
@_model
@_compatibility
@click.option(
    "--version", type=click.IntRange(1), default=None, help="Number of the new version.  [default: the next one]"
)
@connection_options
def register(
    connection: Connection,
    subject: str,
    file: IO[bytes] | None,
    model: str | None,
    compatibility: str,
    version: int | None,
) -> None:
    """Register the next version of a schema.

    FILE is a JSON Schema, or - for standard input. Registering the newest version again changes nothing.
    """
    document = _schema(file, model)
    asyncio.run(register_one(connection, subject, document, Compatibility(compatibility), version or 0))


async def register_one(
    connection: Connection, subject: str, document: AnySchema, compatibility: Compatibility, version: int
) -> None:
    """Register a version; 0 is the next one."""
    async with connection.open() as client:
        done = await client.schemas.register(subject, document, version=version, compatibility=compatibility)
    if connection.as_json:
        write_json({**json_records.schema(done), "replayed": done.replayed})
    else:
        was = " was registered before" if done.replayed else ""
        click.echo(one_line(f"{done.subject}: version {done.version}{was}"))


@schema.command()
@click.argument("prefix", metavar="PREFIX")
@click.option(
    "--with", "known", metavar="MODULE[:NAME]", required=True, multiple=True,
    help="Python module with upcasters, or MODULE:NAME of one. May be repeated.",
)  # fmt: skip
@click.option(
    "--to",
    "to_version",
    type=click.IntRange(1),
    default=None,
    help="Target version.  [default: the last one of the upcasters]",
)
@click.option("--branches", is_flag=True, help="Migrate all branches, not only `main`.")
@connection_options
def migrate(
    connection: Connection, prefix: str, known: tuple[str, ...], to_version: int | None, branches: bool
) -> None:
    """Migrate the states of agents to a schema version.

    PREFIX selects the agents by name. If the command is interrupted, run it again to continue. If a state cannot be
    migrated, the other states still are, and the exit code is 1.
    """
    knowledge = [part for text in known for part in python_objects.load_upcasters(text)]
    if not asyncio.run(migrate_all(connection.knowing(knowledge), prefix, to_version, with_branches=branches)):
        sys.exit(ExitCode.REFUSED)


async def migrate_all(connection: Connection, prefix: str, to_version: int | None, *, with_branches: bool) -> bool:
    """Migrate states, with progress on a terminal. Return whether all were migrated."""
    terminal = Console(stderr=True, highlight=False)
    shows = terminal.is_terminal and not connection.as_json
    with terminal.status("migrating") if shows else nullcontext() as status:

        def progress(so_far: MigrationReport) -> None:
            if status is not None:
                status.update(one_line(f"{_counts(so_far)}  {so_far.log}"))

        async with connection.open() as client:
            report = await client.schemas.migrate(prefix, to_version, branches=with_branches, progress=progress)
    _show_report(connection, report)
    return report.is_complete


def _schema(file: IO[bytes] | None, model: str | None) -> AnySchema:
    if (file is None) == (model is None):
        raise click.UsageError("either FILE or --model")
    given = python_objects.load_model(model) if model is not None else _json(cast("IO[bytes]", file))
    if isinstance(given, dict) and given and not _KEYWORDS & given.keys():
        name = cast("IO[bytes]", file).name
        text = f"{name} has no keyword of JSON Schema, such as type or properties, so that every value would be valid"
        raise CliError(text, ExitCode.USAGE, "If it is a value, check it with `tallystick schema check --value`.")
    return cast("AnySchema", given)  # the client validates the type


def _json(file: IO[bytes]) -> JSON:
    return read_json_file(file, file.name)


def _row(version: Schema) -> list[Text]:
    return [
        cell(version.subject),
        cell(version.version),
        cell(version.compatibility),
        cell(version.hash.hex()[:12]),
        cell(version.actor or "-"),
        time_cell(version.time),
    ]


def _show_check(connection: Connection, subject: str, checks: Sequence[SchemaCheck]) -> None:
    found = [("schema", problem) for made in checks for problem in made.incompatible]
    found += [("value", problem) for made in checks for problem in made.invalid]
    if connection.as_json:
        problems = [{"of": of, "path": each.path, "rule": each.rule, "message": each.message} for of, each in found]
        versions = {"version": checks[0].version, "is_registered": checks[0].is_registered}
        write_json({"subject": subject, **versions, "problems": problems})
    elif found:
        rows = [[cell(of), cell(each.path or "/"), cell(each.rule), cell(each.message)] for of, each in found]
        console().print(table(_PROBLEMS, rows))
    else:
        is_there = "is" if checks[0].is_registered else "would be"
        click.echo(one_line(f"{subject}: valid; it {is_there} version {checks[0].version}"))


def _show_report(connection: Connection, report: MigrationReport) -> None:
    if connection.as_json:
        failures = [{"agent": each.agent, "branch": each.branch, **_why(each.error)} for each in report.failures]
        counts = {"migrated": report.migrated, "skipped": report.skipped, "failed": report.failed}
        write_json({**counts, "failures": failures})
        return
    click.echo(_counts(report))
    if report.failures:
        rows = [[cell(each.agent), cell(each.branch), cell(_why(each.error)["message"])] for each in report.failures]
        console().print(table(_FAILURES, rows))


def _counts(report: MigrationReport) -> str:
    return f"{report.migrated} migrated, {report.skipped} already at this version, {report.failed} failed"


def _why(error: Exception) -> Mapping[str, str]:
    if isinstance(error, TallystickError):
        return {"reason": str(error.reason), "message": str(error)}
    notes = getattr(error, "__notes__", [])
    return {"reason": "", "message": f"{type(error).__name__}: {error}" + "".join(f" ({note})" for note in notes)}
