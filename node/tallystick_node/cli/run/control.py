"""`tallystick run start | cancel | retry | resolve | resume | end-step`: the commands that change runs."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Literal

import click

from tallystick import JSON, Client, Denied, RunInfo, RunStatus, Undecided
from tallystick._client_state.calls import calls_of
from tallystick._common.printable import one_line, printable
from tallystick._model import json_records
from tallystick._model.step_names import readable_name
from tallystick._model.tags import HIGHEST_PRIORITY
from tallystick.workflows.arguments import Input
from tallystick.workflows.store import WorkflowStore
from tallystick.workflows.tagging import workflow_named
from tallystick_node.cli.confirm import YES
from tallystick_node.cli.connection import AGENT, Connection, complete_agent, connection_options
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.json_input import read_argument
from tallystick_node.cli.output import indented_json, write_json
from tallystick_node.cli.run.listing import RUN_ID, check_done, describe
from tallystick_node.cli.run.selection import Selection, change_all, read_tags, selection_options
from tallystick_node.cli.units import parse_time, read_duration

if TYPE_CHECKING:
    from tallystick import RunHandle

_OPTIONAL_AGENT: Final = click.argument("name", metavar="[AGENT]", required=False, shell_complete=complete_agent)
_OPTIONAL_ID: Final = click.argument("run_id", metavar="[ID]", required=False)
_OPTIONS_OF_START: Final = frozenset({"id", "at", "timeout", "if_busy"})
_NOTICE_S: Final = 6.0
"""After this long, a command that waits says why. By then the store knows whether any worker takes the run."""


def _read_keywords(ctx: click.Context, param: click.Parameter, texts: Sequence[str]) -> dict[str, Input]:
    keywords: dict[str, Input] = {}
    for text in texts:
        name, equals, value = text.partition("=")
        if not (name and equals):
            raise click.BadParameter("write NAME=VALUE", ctx, param)
        if name in _OPTIONS_OF_START:
            raise click.BadParameter(f"no workflow has a parameter {name!r}: use the command's option", ctx, param)
        if name in keywords:
            raise click.BadParameter(f"{name!r} is given twice", ctx, param)
        keywords[name] = read_argument(value)
    return keywords


@click.command()
@AGENT
@click.argument("workflow")
@click.argument("arguments", metavar="[ARGUMENT]...", nargs=-1)
@click.option(
    "--kwarg", "keywords", metavar="NAME=VALUE", multiple=True, callback=_read_keywords,
    help="A keyword argument. May be repeated.",
)  # fmt: skip
@click.option("--id", "run_id", metavar="ID", help="Id of the run. The same id returns the same run.")
@click.option("--at", metavar="TIME", help="When the run is due: ISO 8601, UTC by default.")
@click.option("--in", "delay_s", metavar="DURATION", callback=read_duration, help="Start after a delay, such as 10m.")
@click.option(
    "--run-timeout", "limit_s", metavar="DURATION", callback=read_duration,
    help="Cancel the run if it takes longer than this, such as 1h, from when a worker first takes it.",
)  # fmt: skip
@click.option(
    "--if-busy", type=click.Choice(["queue", "reject", "interrupt", "replace"]), default="queue", show_default=True,
    help="What happens if the agent has a run that is due or has begun. With replace, the new run takes the place "
    "of the agent's runs of this workflow that haven't begun.",
)  # fmt: skip
@click.option(
    "--tag", "tags", metavar="NAME=VALUE", multiple=True, callback=read_tags,
    help="A tag by which to find the run and its children. May be repeated.",
)  # fmt: skip
@click.option(
    "--priority", type=click.IntRange(0, HIGHEST_PRIORITY),
    help="Runs with a higher priority get workers and permits first. The default is 0.",
)  # fmt: skip
@click.option("--wait", is_flag=True, help="Wait until the run has ended, and print its result.")
@connection_options
def start(
    connection: Connection,
    name: str,
    workflow: str,
    arguments: Sequence[str],
    keywords: Mapping[str, Input],
    run_id: str | None,
    at: str | None,
    delay_s: int,
    limit_s: int,
    if_busy: str,
    tags: Mapping[str, str],
    priority: int | None,
    *,
    wait: bool,
) -> None:
    """Start a run of a workflow for an agent, and print its id.

    This command only stores the run. A worker executes it, so you also need `tallystick work` or a program with a
    worker. Each ARGUMENT and VALUE is read as JSON if it is valid JSON, and as text otherwise. The worker then makes
    it fit the annotation of its parameter, so that 1.10 stays that text for a `str`.

    \b
    Examples:
      tallystick run start greeter greet Ann --wait
      tallystick run start greeter greet --kwarg name=Ann --in 10m
    """
    if at is not None and delay_s:
        raise click.UsageError("use only one of --at and --in")
    options = {
        "id": uuid.uuid4().hex[-20:] if run_id is None else run_id,
        "at": (delay_s or None) if at is None else parse_time(at),
        "timeout": limit_s or None,
        "if_busy": if_busy,
    }
    values = [read_argument(each) for each in arguments]
    named = workflow_named(workflow, tags=tags, priority=priority)
    asyncio.run(_start(connection, name, named, values, {**keywords, **options}, wait=wait))


async def _start(
    connection: Connection, name: str, workflow: str, values: Sequence[Input], options: Mapping[str, Any], *, wait: bool
) -> None:
    async with connection.open() as client:
        try:
            handle: RunHandle[JSON] = await client.agent(name).start(workflow, *values, **options)
        except Undecided as error:
            raise CliError(str(error), ExitCode.UNDECIDED, f"Repeat the command with --id {options['id']}.") from error
        if not wait:
            if connection.as_json:
                write_json({"agent": name, "id": handle.id})
            else:
                click.echo(one_line(handle.id))
            return
        click.echo(one_line(f"waiting for run {handle.id} of agent {name}"), err=True)
        run = await _ended(handle)
    if connection.as_json:
        write_json(json_records.whole_run(run))
    elif run.status is RunStatus.DONE:
        click.echo(printable(run.result if isinstance(run.result, str) else indented_json(run.result)))
    check_done(run)


async def _ended(handle: RunHandle[JSON]) -> RunInfo:
    """Wait for the end of a run. If that takes long, say once what it waits for."""
    timeout_s: float | None = _NOTICE_S
    while True:
        try:
            await handle.result(timeout_s=timeout_s)
        except Exception:  # The run's own error can be of any class, so only its status tells it from others.
            run = await handle.info()
            if run.status.has_ended:
                return run
            if timeout_s is None:
                raise
            if run.detail:
                click.echo(describe(run), err=True)
            timeout_s = None
        else:
            return await handle.info()


@click.command()
@_OPTIONAL_AGENT
@_OPTIONAL_ID
@click.option("--force", is_flag=True, help="End the runs at once, without their workers. Nothing is cleaned up.")
@click.option(
    "--descendants",
    is_flag=True,
    help="Cancel all open descendants, also planned ones and those of a run that has ended.",
)
@selection_options
@YES
@connection_options
def cancel(
    connection: Connection,
    name: str | None,
    run_id: str | None,
    selection: Selection,
    *,
    force: bool,
    descendants: bool,
    yes: bool,
) -> None:
    """Cancel a run and its children, or all runs that filters select.

    A queued run ends at once. A run that has begun ends when a worker has executed its cleanup code. A held child
    can stay held, with its permits, after its parent has ended. `tallystick run list --status held` shows it.

    \b
    Examples:
      tallystick run cancel greeter r1
      tallystick run cancel --workflow greet --status queued
    """

    async def change(client: Client, run: RunInfo) -> None:
        await client.agent(run.agent).get_run(run.id).cancel(force=force, descendants=descendants)

    if single := selection.single(name, run_id):
        asyncio.run(_cancel(connection, *single, force=force, descendants=descendants))
        return
    if not (descendants and selection.statuses):
        selection = selection.among("queued", "running", "waiting", "held")
    # If the oldest came first, each cancel would let the next run of its agent begin.
    asyncio.run(change_all(connection, selection, "Cancel", change, yes=yes, oldest_first=False))


async def _cancel(connection: Connection, name: str, run_id: str, *, force: bool, descendants: bool) -> None:
    async with connection.open() as client:
        handle = client.agent(name).get_run(run_id)
        await handle.cancel(force=force, descendants=descendants)
        run = await _report(connection, handle)
    if run is not None and not run.status.has_ended and not connection.as_json:
        click.echo("It ends when a worker has run its cleanup. --force ends it without a worker.")


@click.command()
@_OPTIONAL_AGENT
@_OPTIONAL_ID
@selection_options
@click.option("--children", is_flag=True, help="Let filters also select runs that failed while their parent was open.")
@click.option(
    "--from-call", type=click.IntRange(0), metavar="INDEX",
    help="Make this call again, although its result is stored. `tallystick run calls` shows the index.",
)  # fmt: skip
@YES
@connection_options
def retry(
    connection: Connection,
    name: str | None,
    run_id: str | None,
    selection: Selection,
    from_call: int | None,
    *,
    children: bool,
    yes: bool,
) -> None:
    """Retry a failed or held run, or all runs that filters select.

    A failed run keeps the results of its finished steps, and forgets only the error that ended it. A held run is
    replayed at once. One that is held inside a step needs this after a deploy, since no timer wakes it. Filters select
    held runs only with --status held or --divergence.

    \b
    Examples:
      tallystick run retry greeter r1
      tallystick run retry --since 1h --error RateLimitError
      tallystick run retry --status held
    """

    async def change(client: Client, run: RunInfo) -> None:
        # With the listed count, nothing happens to a run that its parent or a person has retried meanwhile.
        calls = calls_of(client)
        store = WorkflowStore(calls, client.namespace, calls.actor)
        await (store.wake(run.agent, run.hold) if run.is_held else store.retry(run.agent, run.id, run.retries))

    if single := selection.single(name, run_id):
        asyncio.run(_retry(connection, *single, from_call))
    elif from_call is not None:
        raise click.UsageError("--from-call needs the agent and the id of one run")
    else:
        statuses = ("failed", "held") if selection.statuses or selection.divergence else ("failed",)
        asyncio.run(change_all(connection, selection.among(*statuses), "Retry", change, yes=yes, children=children))


async def _retry(connection: Connection, name: str, run_id: str, from_call: int | None = None) -> None:
    async with connection.open() as client:
        handle = client.agent(name).get_run(run_id)
        await handle.retry(from_call=from_call)
        await _report(connection, handle)


@click.command()
@click.argument("names", metavar="[AGENT ID]", nargs=-1, shell_complete=complete_agent)
@click.argument("decision", type=click.Choice(["keep", "repeat"], case_sensitive=False))
@click.option("--call", metavar="NAME", help="The stored call that the new one replaces.")
@click.option("--hold", metavar="ID", help="The hold that you decide about. A run's later holds need it.")
@selection_options
@YES
@connection_options
def resolve(
    connection: Connection,
    names: Sequence[str],
    decision: Literal["keep", "repeat"],
    call: str | None,
    hold: str | None,
    selection: Selection,
    *,
    yes: bool,
) -> None:
    """Let a held run continue, or all runs that filters select.

    A run is held if the code doesn't repeat its history. With `keep`, the arguments that differ no longer count for
    that step, so its calls get their stored results. With `repeat`, the code passes this one difference: it makes the
    new call, which can repeat an effect, or leaves out the stored call that it no longer makes.

    `tallystick run list --status held` shows the holds, each with its fingerprint and with the line of code that would
    make a decision needless. With filters, the command shows the holds of the selected runs, and asks first.

    \b
    Examples:
      tallystick run resolve cashier r1 keep
      tallystick run resolve keep --divergence 5d41402a
      tallystick run resolve keep --workflow refund
    """

    async def change(client: Client, run: RunInfo) -> None:
        # With the listed hold, nothing happens to a run that has got to its next hold meanwhile.
        await client.agent(run.agent).get_run(run.id).resolve(decision, call=call, hold=run.hold)

    if single := selection.single(*names):
        asyncio.run(_resolve(connection, *single, decision, call, hold))
    elif hold is not None:
        raise click.UsageError("--hold names the hold of one run, so give AGENT and ID in place of the filters")
    else:
        asyncio.run(change_all(connection, selection.among("held"), "Resolve", change, yes=yes))


async def _resolve(
    connection: Connection,
    name: str,
    run_id: str,
    decision: Literal["keep", "repeat"],
    call: str | None,
    hold: str | None,
) -> None:
    async with connection.open() as client:
        await client.agent(name).get_run(run_id).resolve(decision, call=call, hold=hold)
    if connection.as_json:
        write_json({"agent": name, "id": run_id, "decision": decision})
    else:
        click.echo(one_line(f"run {run_id} of agent {name} has the decision {decision}, and continues on a worker"))


async def _report(connection: Connection, handle: RunHandle[JSON]) -> RunInfo | None:
    """Print the status of a run after a change, and return the run if the caller may read it."""
    run = None
    with suppress(Denied):  # The change was made, and `write` doesn't include `read`.
        run = await handle.info()
    if connection.as_json:
        write_json({"agent": handle.agent, "id": handle.id, "status": run and run.status.value})
    else:
        click.echo(describe(run) if run else one_line(f"changed run {handle.id} of agent {handle.agent}"))
    return run


@click.command()
@connection_options
def resume(connection: Connection) -> None:
    """Let the runs and schedules of a restored store start again.

    After a restore, the runs and schedules of all namespaces are on hold, because a run may have finished after the
    backup was taken. Cancel the runs that must not happen again, and then use this command. Effect keys don't protect
    the calls that a model has chosen since the backup, because the model is asked again.
    """
    asyncio.run(_resume(connection))


async def _resume(connection: Connection) -> None:
    async with connection.open() as client:
        were_held = await client.resume_runs()
    if connection.as_json:
        write_json({"were_held": were_held})
    else:
        click.echo("Runs and schedules start again." if were_held else "Runs and schedules were not held.")


@click.command("end-step")
@AGENT
@RUN_ID
@click.argument("index", metavar="[INDEX]", type=click.IntRange(0), required=False)
@connection_options
def end_step(connection: Connection, name: str, run_id: str, index: int | None) -> None:
    """End a hung step, so that its run gets an error from it.

    The step fails with StepEnded, and isn't tried again. Its effect may have happened, and a step on a thread can
    still have it later. If the run is in several steps at once, pass the INDEX that `tallystick run calls` shows.

    \b
    Example:
      tallystick run end-step greeter r1
    """
    asyncio.run(_end_step(connection, name, run_id, index))


async def _end_step(connection: Connection, name: str, run_id: str, index: int | None) -> None:
    async with connection.open() as client:
        step = await client.agent(name).get_run(run_id).end_step(index)
    if connection.as_json:
        write_json({"agent": name, "id": run_id, "call": step})
    else:
        click.echo(one_line(f"the worker of run {run_id} of agent {name} ends the step {readable_name(step)}"))
