"""`tallystick agent states`, and the options that select parts of states and checkpoints."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import aclosing
from typing import TypedDict

import click

from tallystick import JSON, NamedState
from tallystick._common.printable import one_line
from tallystick._model import json_records
from tallystick_node.cli.connection import AGENT, Connection, branch_option, connection_options
from tallystick_node.cli.json_input import read_value
from tallystick_node.cli.output import compact_json, write_json

_SEQ_DIGITS = 18


class Parts(TypedDict, total=False):
    """The arguments of a read that select parts."""

    path: str
    paths: Sequence[str]
    last: int | None


class Filters(TypedDict):
    """The arguments of `Agent.checkpoints` that the options of `filter_options` give."""

    newest_first: bool
    before: str | None
    prefix: str
    where: dict[str, JSON]


def part_options[CommandT: Callable[..., object]](command: CommandT) -> CommandT:
    """Add `--path` and `--last`; `parts` converts their values."""
    path = click.option(
        "--path",
        "paths",
        metavar="POINTER",
        multiple=True,
        help="Show only this part of the state, such as /plan/0. Repeat it to get several parts.",
    )
    last = click.option("--last", type=click.IntRange(0), help="Show only this many items from the end of a list.")
    return path(last(command))


def parts(paths: Sequence[str], last: int | None) -> Parts:
    """Return the arguments of a read for the options of `part_options`."""
    return Parts(paths=paths, last=last) if len(paths) > 1 else Parts(path="".join(paths), last=last)


def filter_options[CommandT: Callable[..., object]](command: CommandT) -> CommandT:
    """Add the options whose values are `Filters`."""
    newest_first = click.option("--newest-first", is_flag=True, help="Start with the newest checkpoint.")
    before = click.option("--before", metavar="NAME", help="Only those created before this checkpoint.")
    prefix = click.option("--prefix", default="", help="Checkpoint name prefix.")
    where = click.option(
        "--where",
        metavar="KEY=VALUE",
        multiple=True,
        callback=lambda _context, _option, texts: _conditions(texts),
        help="Only those with this metadata. KEY is a member or a JSON Pointer, VALUE is JSON or text. Repeatable.",
    )
    return newest_first(before(prefix(where(command))))


def _conditions(texts: Sequence[str]) -> dict[str, JSON]:
    found: dict[str, JSON] = {}
    for text in texts:
        key, equals, value = text.partition("=")
        if not equals or key in found:
            raise click.BadParameter(f"{text!r}: write KEY=VALUE, and each KEY once")
        found[key], _ = read_value(value)
    return found


@click.command("states")
@AGENT
@click.argument("points", metavar="POINT...", nargs=-1, required=True)
@part_options
@branch_option
@connection_options
def show_states(
    connection: Connection, name: str, points: Sequence[str], paths: Sequence[str], last: int | None, branch: str
) -> None:
    """Show an agent's states at several points.

    A POINT is a seq or the name of a checkpoint. If the name is a number, write checkpoint:NAME. With --json, each
    state is one line of JSON.
    """
    asyncio.run(_show_states(connection, name, branch, points, parts(paths, last)))


async def _show_states(connection: Connection, name: str, branch: str, points: Sequence[str], wanted: Parts) -> None:
    given = iter(points)
    async with connection.open() as client:
        async for snapshot in client.agent(name, branch=branch).states(at=map(_point, points), **wanted):
            point = next(given)
            if connection.as_json:
                record = {"agent": name, "branch": branch, "point": point, **json_records.snapshot(snapshot)}
                write_json(record, indent=False)
            else:
                _echo(point, snapshot.seq, snapshot.state)


def _point(text: str) -> int | str:
    is_seq = text.isascii() and text.isdigit() and len(text) <= _SEQ_DIGITS
    return int(text) if is_seq else text.removeprefix("checkpoint:")


async def list_states(connection: Connection, prefix: str, after: str, limit: int, wanted: Parts) -> None:
    """Print agents with their newest states, one on each line."""
    shown = 0
    async with (
        connection.open() as client,
        aclosing(client.states(prefix=prefix, after=after, limit=limit + 1, **wanted)) as states,
    ):
        async for each in states:
            if shown == limit:
                click.echo(f"more agents exist; raise --limit (now {limit}), or continue with --after", err=True)
                return
            shown += 1
            _show_named(connection, each)


def _show_named(connection: Connection, named: NamedState) -> None:
    if connection.as_json:
        write_json({**json_records.fields(named, name="agent", state=None), "state": named.state}, indent=False)
    else:
        _echo(named.name, named.seq, named.state)


def _echo(label: str, seq: int, state: JSON) -> None:
    click.echo(one_line(f"{label}  seq {seq}  {compact_json(state)}"))
