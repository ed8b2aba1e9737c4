"""`tallystick agent compare | changed`: the causal order of mutations, and changes since they were read.

A mutation is written `AGENT@SEQ` or `AGENT#BRANCH@SEQ`. For `compare`, the default SEQ is the end of the log.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import click

from tallystick import Changes, Comparison, LogPoint, Observed, ObservedLog
from tallystick._common.printable import printable
from tallystick._model.json import clock
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.output import cell, console, table, write_json

_WORDS = {
    "same": "is the same mutation as",
    "before": "happened before",
    "after": "happened after",
    "concurrent": "is concurrent with",
}
_COLUMNS = ("agent", "branch", "what", "read up to", "ends at")


@click.command()
@click.argument("a", metavar="A@SEQ")
@click.argument("b", metavar="B@SEQ")
@connection_options
def compare(connection: Connection, a: str, b: str) -> None:
    """Show whether one mutation happened before another.

    The output also explains why. A mutation comes after everything that its writer had read, and after all earlier
    mutations of its own log. Write a mutation as AGENT@SEQ, or as AGENT#BRANCH@SEQ on a branch. Leave out @SEQ for the
    end of the log.

    \b
    Example:
      tallystick agent compare planner@2 support@1
    """
    asyncio.run(compare_points(connection, a, b))


async def compare_points(connection: Connection, a: str, b: str) -> None:
    """Compare two mutations, given as text, and print the result."""
    async with connection.open() as client:
        found = await client.compare(a, b)
    if connection.as_json:
        write_json(_comparison(found))
        return
    click.echo(printable(f"{found.a.point} {_WORDS[found.relation]} {found.b.point}"))
    for each in found.path:
        click.echo(printable(f"  {each.at} had read {each.observed}"))
    if found.has_gaps:
        click.echo(
            "  but some history that the later writer had read was removed, so the first may still "
            "have happened before it"
        )


@click.command()
@click.argument("points", metavar="AGENT@SEQ...", nargs=-1, required=True)
@click.option("--follow", is_flag=True, help="Continue with each further change, until Ctrl-C.")
@connection_options
def changed(connection: Connection, points: tuple[str, ...], *, follow: bool) -> None:
    """Show which logs changed after the given mutations.

    For each log, name the last mutation that was read, as AGENT@SEQ or AGENT#BRANCH@SEQ. With --json, the output is one
    object, or JSON Lines if you also pass --follow.
    """
    asyncio.run(show_changed(connection, points, follow=follow))


async def show_changed(connection: Connection, points: tuple[str, ...], *, follow: bool) -> None:
    """Print which logs changed since these mutations, given as text."""
    observed = Observed(tuple([_read_up_to(point) for point in points]))
    async with connection.open() as client:
        if not follow:
            _show(connection, await client.changed(observed), indent=True)
            return
        async with aclosing(client.watch_changed(observed)) as watch:
            async for changes in watch:
                _show(connection, changes, indent=False)


def _show(connection: Connection, changes: Changes, *, indent: bool) -> None:
    if connection.as_json:
        write_json(_changes(changes), indent=indent)
        return
    if not changes:
        click.echo("no changes")
        return
    rows = [
        [cell(each.agent), cell(each.branch), cell(each.kind), cell(each.seen_seq), cell(each.seq or "-")]
        for each in changes.logs
    ]
    console().print(table(_COLUMNS, rows))


def _read_up_to(text: str) -> ObservedLog:
    point = LogPoint.parse(text)
    if not point.seq:
        raise click.UsageError(f'"{text}" is not a mutation; write AGENT@SEQ, the last one that was read')
    return ObservedLog(point.agent, point.seq, point.branch)


def _comparison(found: Comparison) -> dict[str, object]:
    return {
        "relation": found.relation,
        "a": {**_point(found.a.point), "hash": found.a.hash.hex(), "time": clock(found.a.time)},
        "b": {**_point(found.b.point), "hash": found.b.hash.hex(), "time": clock(found.b.time)},
        "path": [{"at": _point(each.at), "observed": _point(each.observed)} for each in found.path],
        "has_gaps": found.has_gaps,
    }


def _changes(changes: Changes) -> dict[str, object]:
    logs = [
        {
            "agent": each.agent,
            "branch": each.branch,
            "kind": each.kind,
            "seen_seq": each.seen_seq,
            "seq": each.seq,
            "hash": each.hash.hex(),
        }
        for each in changes.logs
    ]
    return {"logs": logs}


def _point(point: LogPoint) -> dict[str, object]:
    return {"agent": point.agent, "branch": point.branch, "seq": point.seq}
