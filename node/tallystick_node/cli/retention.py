"""`tallystick retention show | set | plan | run`: how much history a namespace keeps of its agents' logs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import click
from rich.text import Text

from tallystick import RetainedLog, RetentionInfo, RetentionPlan, RetentionPolicy
from tallystick._common.printable import one_line
from tallystick._model.json import clock
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.errors import CliError, ExitCode, Group
from tallystick_node.cli.output import cell, console, pluralize, size, table, write_json
from tallystick_node.cli.units import duration, read_duration, read_size

_COLUMNS = ("agent", "branch", "first", "head", "removable", "size", "new start", "blocked by")


def _policy_options[F: Callable[..., None]](command: F) -> F:
    for option in (
        click.option(
            "--archive",
            default="",
            metavar="NAME",
            help="Archive that removed history is written to first; see `serve --archive`.",
        ),
        click.option(
            "--max-size",
            "max_log_bytes",
            callback=read_size,
            metavar="SIZE",
            help="Size above which a log's oldest mutations are removed, e.g. 64MiB.",
        ),
        click.option(
            "--max-mutations",
            type=click.IntRange(1),
            default=None,
            help="Number of newest mutations to keep of each log.",
        ),
        click.option(
            "--max-age",
            "max_age_s",
            callback=read_duration,
            metavar="AGE",
            help="Age above which mutations are removed, e.g. 30d.",
        ),
    ):
        command = option(command)
    return command


@click.group(cls=Group)
def retention() -> None:
    """Manage how much history is kept."""


@retention.command()
@connection_options
def show(connection: Connection) -> None:
    """Show the retention policy of the namespace."""
    asyncio.run(show_policy(connection))


async def show_policy(connection: Connection) -> None:
    """Print the policy."""
    async with connection.open() as client:
        info = await client.retention.get()
    _print(connection, info)


@retention.command("set")
@_policy_options
@click.option("--keep-all", is_flag=True, help="Keep everything, the default of a namespace.")
@connection_options
def set_retention(
    connection: Connection,
    max_age_s: int,
    max_mutations: int | None,
    max_log_bytes: int,
    archive: str,
    *,
    keep_all: bool,
) -> None:
    """Replace the retention policy of the namespace.

    Any limit that you leave out is removed from the policy. Nothing is deleted until retention runs next. To see what a
    policy would remove, try it with `tallystick retention plan` first.

    \b
    Example:
      tallystick retention set --max-age 30d --max-mutations 1000
    """
    policy = RetentionPolicy(max_age_s, max_mutations or 0, max_log_bytes, archive)
    if keep_all == _is_bounded(policy) or (keep_all and archive):
        raise click.UsageError("give --max-age, --max-mutations or --max-size; or --keep-all alone")
    asyncio.run(set_policy(connection, policy))


async def set_policy(connection: Connection, policy: RetentionPolicy) -> None:
    """Set the policy, and print it."""
    async with connection.open() as client:
        info = await client.retention.set(policy)
    _print(connection, info)


@retention.command()
@click.option("--prefix", default="", help="Agent name prefix.")
@_policy_options
@connection_options
def plan(
    connection: Connection, prefix: str, max_age_s: int, max_mutations: int | None, max_log_bytes: int, archive: str
) -> None:
    """Show what retention would remove, and what blocks it.

    This command changes nothing. If you give limits, it shows what they would remove in place of the current policy.
    With --json, the output is JSON Lines.
    """
    policy = RetentionPolicy(max_age_s, max_mutations or 0, max_log_bytes, archive)
    if archive and not _is_bounded(policy):
        raise click.UsageError("--archive needs --max-age, --max-mutations or --max-size")
    asyncio.run(show_plan(connection, prefix, policy if _is_bounded(policy) else None))


async def show_plan(connection: Connection, prefix: str, policy: RetentionPolicy | None) -> None:
    """Print what retention would remove."""
    rows: list[list[Text]] = []
    mutations = size_bytes = 0
    async with connection.open() as client:
        async for each in client.retention.plan(policy, prefix=prefix):
            if connection.as_json:
                write_json(_plan_record(each), indent=False)
            mutations, size_bytes = mutations + each.mutations, size_bytes + each.size_bytes
            rows.append(_row(each))
    if connection.as_json:
        return
    if rows:
        console().print(table(_COLUMNS, rows))
    click.echo(f"{pluralize(mutations, 'mutation')} would be removed, {size(size_bytes)}")


@retention.command()
@click.option("--prefix", default="", help="Agent name prefix.")
@connection_options
def run(connection: Connection, prefix: str) -> None:
    """Run retention now, and show what was removed.

    The leader also runs retention regularly (the node's --retention-every-s). The exit code is 3 if it could not
    finish, for example because an archive is not writable. With --json, the output is JSON Lines.
    """
    asyncio.run(run_now(connection, prefix))


async def run_now(connection: Connection, prefix: str) -> None:
    """Run retention now, and print what is removed from each log."""
    mutations = failures = 0
    async with connection.open() as client:
        async for done in client.retention.run(prefix=prefix):
            mutations += done.mutations
            failures += bool(done.failure)
            if connection.as_json:
                write_json(_retained_record(done), indent=False)
            else:
                console().print(
                    Text(one_line(_describe_holds(done)), style="bold red" if done.failure else ""), soft_wrap=True
                )
    if not connection.as_json:
        click.echo(f"removed {pluralize(mutations, 'mutation')}")
    if failures:
        raise CliError(
            f"retention could not finish {pluralize(failures, 'log')}", ExitCode.UNAVAILABLE, "The reasons are above."
        )


def _is_bounded(policy: RetentionPolicy) -> bool:
    return bool(policy.max_age_s or policy.max_mutations or policy.max_log_bytes)


def _print(connection: Connection, info: RetentionInfo) -> None:
    policy = info.policy
    if connection.as_json:
        write_json(
            {
                "max_age_s": policy.max_age_s,
                "max_mutations": policy.max_mutations,
                "max_log_bytes": policy.max_log_bytes,
                "archive": policy.archive,
                "actor": info.actor,
                "time": clock(info.time) if info.revision.position else None,
                "revision": str(info.revision) if info.revision.position else None,
            }
        )
        return
    bounds = [
        *([f"{duration(policy.max_age_s)} of history"] if policy.max_age_s else []),
        *([f"the newest {pluralize(policy.max_mutations, 'mutation')}"] if policy.max_mutations else []),
        *([f"at most {size(policy.max_log_bytes)}"] if policy.max_log_bytes else []),
    ]
    kept = f"each log keeps {', '.join(bounds)}" if bounds else "everything is kept"
    archive = f"; removed history is archived in {policy.archive}" if policy.archive else ""
    by = f"; set by {info.actor or '-'}, {clock(info.time)}" if info.revision.position else ""
    click.echo(one_line(kept + archive + by))


def _row(each: RetentionPlan) -> list[Text]:
    held = ", ".join(f"{held.hold} {held.detail} at {held.seq}" for held in each.held)
    return [
        cell(each.agent),
        cell(each.branch),
        cell(each.first_seq),
        cell(each.head_seq),
        cell(each.mutations),
        cell(size(each.size_bytes)),
        cell(each.below_seq),
        cell(held or "-", "yellow" if held else ""),
    ]


def _plan_record(each: RetentionPlan) -> dict[str, object]:
    return {
        "agent": each.agent,
        "branch": each.branch,
        "first_seq": each.first_seq,
        "head_seq": each.head_seq,
        "below_seq": each.below_seq,
        "wanted_below_seq": each.wanted_below_seq,
        "mutations": each.mutations,
        "size_bytes": each.size_bytes,
        "checkpoints": each.checkpoints,
        "held": [{"hold": held.hold, "seq": held.seq, "detail": held.detail} for held in each.held],
    }


def _retained_record(done: RetainedLog) -> dict[str, object]:
    return {
        "agent": done.agent,
        "branch": done.branch,
        "first_seq": done.first_seq,
        "mutations": done.mutations,
        "size_bytes": done.size_bytes,
        "checkpoints": done.checkpoints,
        "archived_to": done.archived_to,
        "failure": done.failure,
    }


def _describe_holds(done: RetainedLog) -> str:
    name = done.agent if done.branch == "main" else f"{done.agent}, branch {done.branch}"
    removed = (
        f"removed {pluralize(done.mutations, 'mutation')}, {size(done.size_bytes)}; the log now "
        f"starts at seq {done.first_seq}"
    )
    archive = f"; archived in {done.archived_to}" if done.archived_to else ""
    failure = f"; {done.failure}" if done.failure else ""
    return f"{name}: {removed}{archive}{failure}"
