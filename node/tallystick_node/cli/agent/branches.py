"""`tallystick agent fork | fork-team | branches | delete-branch | copy`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime

import click

from tallystick import BranchInfo, Consistency
from tallystick._common.printable import printable
from tallystick._model import json_records
from tallystick_node.cli.confirm import YES, confirm
from tallystick_node.cli.connection import AGENT, MAIN, Connection, branch_option, connection_options
from tallystick_node.cli.output import cell, console, size, table, time_cell, write_json
from tallystick_node.cli.units import parse_time

_COLUMNS = ("branch", "forked from", "seq", "checkpoint", "own log", "last event")


@click.command("fork")
@AGENT
@click.argument("new", metavar="BRANCH")
@click.option("--branch", default=MAIN, show_default=True, metavar="NAME", help="Branch to fork from.")
@click.option("--at-seq", type=click.IntRange(0), help="Seq to fork after.  [default: the end of the log]")
@click.option("--at-checkpoint", metavar="NAME", help="Checkpoint to fork at.")
@click.option("--at-time", metavar="TIME", help='Time to fork at: ISO 8601, UTC by default, or "10m ago".')
@click.option("--at-turn", is_flag=True, help="Fork at the end of the last completed turn.")
@connection_options
def fork(
    connection: Connection,
    name: str,
    new: str,
    branch: str,
    at_seq: int | None,
    at_checkpoint: str | None,
    at_time: str | None,
    *,
    at_turn: bool,
) -> None:
    """Create a branch of an agent's log.

    The branch shares the earlier history with its parent, so no data is copied. With --json, the new branch is printed
    in the same form as by `agent branches`.

    \b
    Example:
      tallystick agent fork support trial --at-seq 1
    """
    if sum(at is not None for at in (at_seq, at_checkpoint, at_time)) + at_turn > 1:
        raise click.UsageError("use only one of --at-seq, --at-checkpoint, --at-time and --at-turn")
    time = None if at_time is None else parse_time(at_time)
    at = at_seq if at_seq is not None else at_checkpoint or time
    asyncio.run(_fork(connection, name, branch, new, at, at_turn=at_turn))


async def _fork(
    connection: Connection, name: str, branch: str, new: str, at: int | str | datetime | None, *, at_turn: bool
) -> None:
    async with connection.open() as client:
        forked = await client.agent(name, branch=branch).fork(new, at=at, at_turn=at_turn)
        linearizable = Consistency.LINEARIZABLE  # a follower may not know the branch yet
        (info,) = [info async for info in forked.branches(consistency=linearizable) if info.name == new]
    if connection.as_json:
        write_json(json_records.branch_info(info))
    else:
        click.echo(printable(f"{name}: created branch {new} from {info.parent} at seq {info.fork_seq}"))


@click.command("fork-team")
@click.argument("prefix")
@click.argument("new", metavar="BRANCH")
@click.option("--branch", default=MAIN, show_default=True, metavar="NAME", help="Branch to fork from.")
@connection_options
def fork_team(connection: Connection, prefix: str, new: str, branch: str) -> None:
    """Create a branch of several agents together.

    All agents whose names begin with PREFIX are forked atomically, at the same point in time. With --json, the output
    is JSON Lines.
    """
    asyncio.run(_fork_team(connection, prefix, branch, new))


async def _fork_team(connection: Connection, prefix: str, branch: str, new: str) -> None:
    async with connection.open() as client:
        forked = await client.fork_team(prefix, new, source_branch=branch)
    for each in forked:
        if connection.as_json:
            write_json(json_records.event(each), indent=False)
        else:
            click.echo(
                printable(f"{each.agent}: created branch {each.branch} from {each.parent} at seq {each.fork_seq}")
            )


@click.command("branches")
@AGENT
@connection_options
def list_branches(connection: Connection, name: str) -> None:
    """List an agent's branches as a tree.

    Each branch is shown below its parent. With --json, each branch is one line of JSON, and the branches are sorted by
    name.
    """
    asyncio.run(_list(connection, name))


async def _list(connection: Connection, name: str) -> None:
    async with connection.open() as client:
        infos = [info async for info in client.agent(name).branches()]
    if connection.as_json:
        for info in infos:
            write_json(json_records.branch_info(info), indent=False)
        return
    rows = [
        [
            cell(lines + info.name),
            cell(_beginning(info)),
            cell(info.seq),
            cell(info.checkpoint or "-"),
            cell(size(info.log_size_bytes)),
            time_cell(info.time),
        ]
        for lines, info in draw_tree(infos, lambda info: info.name, lambda info: info.parent)
    ]
    console().print(table(_COLUMNS, rows))


def _beginning(info: BranchInfo) -> str:
    return f"{info.parent} {info.fork_seq}" if info.parent else "-"


@click.command("delete-branch")
@AGENT
@click.argument("branch")
@YES
@connection_options
def delete_branch(connection: Connection, name: str, branch: str, yes: bool) -> None:
    """Delete a branch with its own mutations.

    The parent branch is not changed. You cannot delete a branch while other branches start from it.
    """
    if not yes:
        confirm(f"branch {branch} of {name}")
    asyncio.run(_delete(connection, name, branch))


async def _delete(connection: Connection, name: str, branch: str) -> None:
    async with connection.open() as client:
        revision = await client.agent(name, branch=branch).delete_branch()
    if connection.as_json:
        write_json({"agent": name, "branch": branch, "revision": str(revision)})
    else:
        click.echo(printable(f"{name}: deleted branch {branch}"))


def draw_tree[ItemT](
    items: Sequence[ItemT], name: Callable[[ItemT], str], parent: Callable[[ItemT], str]
) -> Iterator[tuple[str, ItemT]]:
    """Yield each item with the lines to draw before it: parents first, children in their order.

    Items whose parent is missing are roots. Items in a cycle are left out.
    """
    names = {name(item) for item in items}
    below: dict[str, list[ItemT]] = {}
    for item in items:
        below.setdefault(parent(item) if parent(item) in names else "", []).append(item)
    waiting = [("", "", item) for item in reversed(below.get("", []))]
    while waiting:
        lines, mark, item = waiting.pop()
        yield lines + mark, item
        inner = lines + {"": "", "├─ ": "│  ", "└─ ": "   "}[mark]
        children = below.get(name(item), [])
        marks = ["├─ "] * (len(children) - 1) + ["└─ "]
        waiting += [(inner, mark, child) for mark, child in reversed([*zip(marks, children, strict=False)])]


@click.command()
@AGENT
@click.argument("new_name", metavar="NEW_AGENT")
@branch_option
@connection_options
def copy(connection: Connection, name: str, new_name: str, branch: str) -> None:
    """Copy an agent with its history.

    The new agent gets the state, mutations and checkpoints of one branch. Later changes to either agent don't affect
    the other.
    """
    asyncio.run(copy_agent(connection, name, branch, new_name))


async def copy_agent(connection: Connection, name: str, branch: str, new_name: str) -> None:
    """Copy a branch to a new agent, and print the result."""
    async with connection.open() as client:
        await client.agent(name, branch=branch).copy_to(new_name)
    if connection.as_json:
        write_json({"agent": name, "branch": branch, "copy": new_name})
    else:
        click.echo(printable(f"copied {name} to {new_name}"))
