"""`tallystick agent diff | undo | redo | revert | merge`.

If there are conflicts, they are printed, nothing is changed, and the exit code is 1.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import click
from rich.text import Text

import tallystick
from tallystick import MergeResult, Snapshot
from tallystick._common.printable import one_line
from tallystick.history import NOTHING, History, MergeConflict, MergeResolver, StateChange, diff
from tallystick.history.merge import Side
from tallystick_node.cli.connection import AGENT, Connection, branch_option, connection_options, upcasters_option
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.output import compact_json, console, write_json

_STYLES = {"add": "green", "remove": "red", "replace": "yellow"}
_Rewrite = Callable[[History], Awaitable[MergeResult | None]]

_resolve_option = click.option(
    "--resolve",
    type=click.Choice(["ours", "theirs"]),
    help="Winner where both sides changed something: the target branch (ours) or the other side "
    "(theirs).  [default: change nothing]",
)

_actor_option = click.option(
    "--actor", metavar="NAME", help="Only changes of this actor; later changes of others stay."
)


@click.command("diff")
@AGENT
@click.argument("before", metavar="FROM")
@click.argument("after", metavar="TO", default="head")
@branch_option
@connection_options
def show_diff(connection: Connection, name: str, before: str, after: str, branch: str) -> None:
    """Show how an agent's state changed between two points.

    FROM and TO are each a seq, the name of a checkpoint, or "head" for the newest state. TO is "head" by default. If
    the name of a checkpoint is a number or "head", write checkpoint:NAME. With --json, the output is a JSON Patch (RFC
    6902) whose operations also have the old value as "before".

    \b
    Examples:
      tallystick agent diff support 1
      tallystick agent diff support 1 2
    """
    asyncio.run(_diff(connection, name, branch, before, after))


async def _diff(connection: Connection, name: str, branch: str, before: str, after: str) -> None:
    async with connection.open() as client:
        handle = client.agent(name, branch=branch)
        changes = diff((await _read_at(handle, before)).state, (await _read_at(handle, after)).state)
    if connection.as_json:
        write_json([change.to_json() for change in changes])
        return
    out = console()
    for change in changes:
        out.print(_change_line(change), soft_wrap=True)


async def _read_at(handle: tallystick.Agent, point: str) -> Snapshot:
    if point == "head":
        return await handle.read()
    if point.isascii() and point.isdigit() and len(point) <= 18:
        return await handle.read(seq=int(point))
    return await handle.read(checkpoint=point.removeprefix("checkpoint:"))


def _change_line(change: StateChange) -> Text:
    sign = {"add": "+", "remove": "-", "replace": "~"}[change.op]
    before = "" if change.op == "add" else compact_json(change.before)
    after = "" if change.op == "remove" else compact_json(change.after)
    arrow = " -> " if change.op == "replace" else ""
    path = change.path or "(the whole state)"
    return Text(one_line(f"{sign} {path}  {before}{arrow}{after}"), style=_STYLES[change.op])


@click.command()
@AGENT
@_actor_option
@_resolve_option
@branch_option
@connection_options
@upcasters_option
def undo(connection: Connection, name: str, branch: str, resolve: MergeResolver | None, actor: str | None) -> None:
    """Undo the newest change of the state.

    This appends the inverse of the change, so the history keeps both.
    """
    wanted: _Rewrite = lambda history: history.undo(actor=actor, resolve=resolve)  # noqa: E731
    asyncio.run(_rewrite(connection, name, branch, wanted, "nothing to undo"))


@click.command()
@AGENT
@_actor_option
@_resolve_option
@branch_option
@connection_options
@upcasters_option
def redo(connection: Connection, name: str, branch: str, resolve: MergeResolver | None, actor: str | None) -> None:
    """Redo the newest undone change."""
    wanted: _Rewrite = lambda history: history.redo(actor=actor, resolve=resolve)  # noqa: E731
    asyncio.run(_rewrite(connection, name, branch, wanted, "nothing to redo"))


@click.command()
@AGENT
@click.argument("seq", type=click.IntRange(1))
@click.option("--last", type=click.IntRange(1), help="Last seq to revert.  [default: SEQ alone]")
@_resolve_option
@branch_option
@connection_options
@upcasters_option
def revert(
    connection: Connection, name: str, branch: str, seq: int, last: int | None, resolve: MergeResolver | None
) -> None:
    """Revert the mutation SEQ, and keep later changes.

    If a later change conflicts with the revert, nothing is written unless you pass --resolve.
    """

    def rewrite(history: History) -> Awaitable[MergeResult | None]:
        return history.revert(seq, last=last, resolve=resolve)

    asyncio.run(_rewrite(connection, name, branch, rewrite, "nothing to revert"))


@click.command()
@AGENT
@click.argument("source", metavar="SOURCE")
@branch_option
@_resolve_option
@click.option("--dry-run", is_flag=True, help="Show what would change, and change nothing.")
@connection_options
@upcasters_option
def merge(
    connection: Connection, name: str, source: str, branch: str, resolve: MergeResolver | None, *, dry_run: bool
) -> None:
    """Merge the changes of branch SOURCE into another branch.

    The target is the branch that --branch names. This is a three-way merge, starting from the newest point that both
    branches share. If they conflict, nothing is written unless you pass --resolve.

    \b
    Example:
      tallystick agent merge support trial --dry-run
    """
    wanted: _Rewrite = lambda history: history.merge(source, resolve=resolve, preview=dry_run)  # noqa: E731
    asyncio.run(_rewrite(connection, name, branch, wanted, "nothing to merge", others="both sides", is_preview=dry_run))


async def _rewrite(
    connection: Connection,
    name: str,
    branch: str,
    rewrite: _Rewrite,
    nothing: str,
    *,
    others: str = "later mutations",
    is_preview: bool = False,
) -> None:
    async with connection.open() as client:
        result = await rewrite(client.agent(name, branch=branch).history)
    if result is None:
        raise CliError(f"agent {name!r}: {nothing}", ExitCode.REFUSED)
    if connection.as_json:
        write_json(_record(result))
    else:
        _show(result, is_preview=is_preview)
    if result.conflicts:
        raise CliError(
            f"{len(result.conflicts)} conflicts: {others} changed the same places; nothing was appended",
            ExitCode.REFUSED,
            "--resolve ours keeps the current values, --resolve theirs takes the others",
        )


def _show(result: MergeResult, *, is_preview: bool) -> None:
    out = console()
    for conflict in result.conflicts:
        out.print(_conflict_line(conflict), soft_wrap=True)
    if result.appended is not None or (is_preview and result.changes):
        for change in result.changes:
            out.print(_change_line(change), soft_wrap=True)
        end = "a preview: nothing was appended" if result.appended is None else f"appended as seq {result.appended.seq}"
        out.print(Text(end, style="bold"))
    elif not result.conflicts:
        out.print("nothing to change")


def _record(result: MergeResult) -> dict[str, object]:
    return {
        "seq": result.appended.seq if result.appended is not None else None,
        "changes": [change.to_json() for change in result.changes],
        "conflicts": [_conflict(conflict) for conflict in result.conflicts],
    }


def _conflict(conflict: MergeConflict) -> dict[str, object]:
    """Return the JSON record of a conflict. Sides without a value are left out."""
    sides = {"base": conflict.base, "ours": conflict.ours, "theirs": conflict.theirs}
    there = {side: value for side, value in sides.items() if value is not NOTHING}
    return {"path": conflict.path, "is_piece": conflict.is_piece, **there}


def _conflict_line(conflict: MergeConflict) -> Text:
    sides = f"{_side(conflict.base)} changed to {_side(conflict.ours)}; the other side has {_side(conflict.theirs)}"
    return Text(one_line(f"! {conflict.path or '(the whole state)'}  {sides}"), style="bold magenta")


def _side(value: Side) -> str:
    return "nothing" if value is NOTHING else compact_json(value)
