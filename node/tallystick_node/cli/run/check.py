"""`tallystick run check`: tries the open runs against new code."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Final

import click
from rich.console import Console
from rich.progress import Progress

from tallystick import Client, Divergence, RunCheck, Workflow
from tallystick._common.printable import one_line
from tallystick._model import json_records
from tallystick.workflows.check import CHECK_LIMIT_S
from tallystick_node.cli.connection import Connection, connection_options, upcasters_option
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.output import write_json
from tallystick_node.cli.python_objects import load_workflows
from tallystick_node.cli.run.selection import describe_hold
from tallystick_node.cli.worker_options import secrets_options

_RUNS_NAMED: Final = 5
"""Number of runs that are named below a hold. --json has all of them."""


@click.command()
@click.argument("modules", metavar="MODULE...", nargs=-1, required=True)
@click.option("--prefix", default="", help="Only runs of the agents whose names begin with this.")
@click.option("--ignore", metavar="WORKFLOW", multiple=True, help="Skip the runs of this workflow. May be repeated.")
@click.option(
    "--time-limit", "limit_s", type=click.FloatRange(0, min_open=True), default=CHECK_LIMIT_S, show_default=True,
    metavar="SECONDS", help="How long the code of a run may take between two of its calls.",
)  # fmt: skip
@connection_options
@upcasters_option
@secrets_options
def check(connection: Connection, modules: Sequence[str], ignore: Sequence[str], **options: Any) -> None:
    """Replay the open runs with new code, before you deploy it.

    MODULE is a module or a file, as for `tallystick work`. The check calls no step, takes no lease and writes nothing,
    but the code outside steps does run. Each replay follows a worker's rule, and stops where the run would do something
    new. Runs that would have the same hold are shown together.

    The command exits with 1 if a run would be held or cannot continue. With --json, each run is one line of JSON.

    \b
    Examples:
      tallystick run check app.py
    """
    workflows, results, errors = load_workflows(modules), list[RunCheck](), Console(stderr=True)
    with Progress(console=errors, transient=True, redirect_stdout=False, disable=not errors.is_terminal) as bar:
        task = bar.add_task("Replaying runs", total=None)
        options["progress"] = lambda done, total: bar.update(task, completed=done, total=total)
        for check_kind, is_async in ((_check_async, True), (_check_plain, False)):
            if of_kind := [each for each in workflows if each.is_async == is_async]:
                others = {each.name for each in workflows if each not in of_kind} | {each.workflow for each in results}
                ignored = {*ignore, *others - {each.name for each in of_kind}}
                results += check_kind(connection, of_kind, ignore=ignored, **options)
    _report(connection, results)


def _check_async(connection: Connection, workflows: Sequence[Workflow[Any]], **options: Any) -> list[RunCheck]:
    async def checked() -> list[RunCheck]:
        async with connection.open() as client:
            return await client.check_runs(*workflows, **options)

    return asyncio.run(checked())


def _check_plain(connection: Connection, workflows: Sequence[Workflow[Any]], **options: Any) -> list[RunCheck]:
    from tallystick._blocking.portal import Portal
    from tallystick.sync import SyncClient

    async def opened() -> Client:  # `open` may set a timer, which needs an event loop.
        return connection.open()

    with SyncClient(Portal(), asyncio.run(opened())) as client:
        return client.check_runs(*workflows, **options)


def _report(connection: Connection, results: Sequence[RunCheck]) -> None:
    results = sorted(results, key=lambda each: (not each.is_safe, bool(each.unchecked)))
    if connection.as_json:
        for each in results:
            lists = {"may_repeat": list(each.may_repeat), "unchecked": list(each.unchecked)}
            record = json_records.fields(each) | lists | {"divergence": json_records.divergence(each.divergence)}
            write_json({**record, "is_safe": each.is_safe}, indent=False)
    else:
        _print(results)
    if unsafe := sum(not each.is_safe for each in results):
        raise CliError(
            f"{unsafe} of {len(results)} open runs would be held or cannot continue with this code",
            ExitCode.REFUSED,
            "Add the line of code that a hold names, and check again. You can also keep the earlier workflow until its "
            "runs have ended, and give the new one another name.",
        )


def _print(results: Sequence[RunCheck]) -> None:
    held = defaultdict[Divergence, list[RunCheck]](list)
    for each in results:
        if each.divergence:
            held[each.divergence].append(each)
        elif each.problem or each.unchecked:
            click.echo(one_line(str(each)))
    for found, runs in sorted(held.items(), key=lambda item: -len(item[1])):
        click.echo(describe_hold(found, len(runs)))
        for each in runs[:_RUNS_NAMED]:
            click.echo("  " + one_line(f"run {each.id} of agent {each.agent} ({each.workflow})"))
        if len(runs) > _RUNS_NAMED:
            click.echo(f"  and {len(runs) - _RUNS_NAMED} more")
    if unchecked := sum(bool(each.unchecked) for each in results):
        click.echo(
            f"{unchecked} of {len(results)} open runs could be checked only in part. If you have changed the code of "
            "their unfinished steps or tools, a worker may still hold them."
        )
    elif all(each.is_safe for each in results):
        click.echo(f"No open run would be held ({len(results)} checked).")
