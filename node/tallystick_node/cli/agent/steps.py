"""`tallystick agent steps | end-step`: the steps of an agent, which are its recorded side effects."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Mapping, Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING

import click
from rich.table import Table
from rich.text import Text

from tallystick import Step, StepStatus
from tallystick._common.printable import one_line
from tallystick._model import json_records
from tallystick._model.step_names import RunStep, is_bookkeeping, is_error, readable_name, run_step_of
from tallystick.runs.call_identity.identity import ONCE
from tallystick.runs.step_values import SETTLED, StepError
from tallystick.secrets.escaping import as_written
from tallystick_node.cli.connection import AGENT, Connection, branch_option, connection_options
from tallystick_node.cli.json_input import read_value
from tallystick_node.cli.output import cell, compact_json, console, table, time_cell, write_json

if TYPE_CHECKING:
    from tallystick import Client

_WIDTH = 80
_HEAD = ("step", "status", "attempt", "by", "begun", "ended", "result")
_STATUSES = click.Choice([status.value for status in StepStatus])
_STYLES = {StepStatus.BEGUN: "yellow", StepStatus.COMPLETED: "green", StepStatus.FAILED: "red"}

_DIGEST_CHARS = 8


@click.command("steps")
@AGENT
@click.option(
    "--status",
    type=_STATUSES,
    help="Only steps with this status. A begun step is running, or its outcome is unknown.",
)
@click.option(
    "--limit", type=click.IntRange(1, 100_000), default=1000, show_default=True, help="Maximum number of steps."
)
@branch_option
@connection_options
def show_steps(connection: Connection, name: str, branch: str, status: str | None, limit: int) -> None:
    """List an agent's steps, grouped by run.

    The list has the newest steps in the order in which they ran, each with its latest attempt. With --json, each step
    is one line of JSON, and the steps are sorted by name.

    \b
    Examples:
      tallystick agent steps support
      tallystick agent steps support --status begun
    """
    asyncio.run((_write if connection.as_json else _show)(connection, name, branch, status, limit))


async def _write(connection: Connection, name: str, branch: str, status: str | None, limit: int) -> None:
    async with (
        connection.open() as client,
        aclosing(client.agent(name, branch=branch).steps.list(results=True)) as steps,
    ):
        async for step in steps:
            if status in (None, step.status):
                write_json(json_records.step(step), indent=False)
                limit -= 1
                if not limit:
                    return


async def _show(connection: Connection, name: str, branch: str, status: str | None, limit: int) -> None:
    newest: list[tuple[int, Step]] = []
    more = False
    async with connection.open() as client:
        async for step in client.agent(name, branch=branch).steps.list(results=True):
            if status in (None, step.status):
                more = len(newest) == limit
                (heapq.heappushpop if more else heapq.heappush)(newest, (step.begun_seq, step))
        ordered = [step for _, step in sorted(newest)]
        groups = _by_run(ordered, await _workflow_titles(client, name, ordered))
    for title, steps in groups or [("", [])]:
        if title or len(groups) > 1:
            console().print(Text(title or "outside runs", style="bold"))
        console().print(step_table(steps))
    if more:
        click.echo(f"more steps exist; raise --limit (now {limit})", err=True)


async def _workflow_titles(client: Client, agent: str, steps: Sequence[Step]) -> dict[str, str]:
    """Return the titles of the workflows' runs that have these steps, by the identity in the steps' names."""
    wanted = {run.identity for step in steps if (run := run_step_of(step.name)) and run.is_of_workflow}
    titles = {each: f"run {each[:_DIGEST_CHARS]} of a workflow" for each in wanted}
    if wanted:
        async with aclosing(client.runs(agent=agent)) as runs:
            async for info in runs:
                if (identity := info.steps_prefix.split(":")[2]) in wanted:
                    titles[identity] = one_line(f"run {info.id} of workflow {info.workflow}, {info.status}")
                    wanted.remove(identity)
                if not wanted:
                    break
    return titles


def step_table(steps: Sequence[Step]) -> Table:
    """Return a table with a row for each step."""
    return table(_HEAD, [_row(step) for step in steps])


def shortened(text: str) -> str:
    """Return the start of a text, for a cell of a table."""
    return text if len(text) <= _WIDTH else text[: _WIDTH - 1] + "…"


@click.command("end-step")
@AGENT
@click.argument("step", metavar="STEP")
@click.option("--result", metavar="JSON", help="Complete the step with this result: JSON, or else text.")
@click.option("--failed", metavar="TEXT", help="Fail the step with this reason, so that it can be retried.")
@branch_option
@connection_options
def end_step(connection: Connection, name: str, step: str, branch: str, result: str | None, failed: str | None) -> None:
    """End a step whose program died.

    Use this command when the outcome of a side effect is unknown. First ask the service that the step called whether
    the effect happened, using the effect key that `agent steps --json` shows. Then pass --result if it did, or --failed
    if it did not.

    \b
    Example:
      tallystick agent end-step billing charge-7 --result '{"paid": true}'
    """
    if (result is None) == (failed is None):
        raise click.UsageError("give either --result or --failed")
    asyncio.run(_end(connection, name, branch, step, result, failed))


async def _end(
    connection: Connection, name: str, branch: str, step: str, result: str | None, failed: str | None
) -> None:
    async with connection.open() as client:
        steps = client.agent(name, branch=branch).steps
        attempt = (await steps.get(step)).attempt
        if failed is None:
            done = await steps.complete(step, attempt, read_value(result or "")[0])
        else:
            done = await steps.fail(step, attempt, StepError(SETTLED, failed))
    if connection.as_json:
        write_json(json_records.step(done))
    else:
        click.echo(one_line(f"{done.name} {done.status}"))


def _row(step: Step) -> list[Text]:
    came = str(step.error) if step.error is not None else ""
    if step.status is StepStatus.COMPLETED:
        came = compact_json(as_written(step.result_json), _WIDTH)
    if step.refused_change_json:
        came = f"change refused: {came}"
    status = cell(step.status, _STYLES[step.status])
    if step.status is StepStatus.COMPLETED and is_bookkeeping(step.name):
        about = step.result.get("step", "") if isinstance(step.result, dict) else ""
        status, came = cell("noted", "dim"), str(about)
        if is_error(step.name):
            status, came = cell("raised", "red"), str(as_written(step.result_json))
    return [
        cell(step.name if step.status is StepStatus.BEGUN else readable_name(step.name)),  # `end-step` needs it whole
        status,
        cell(step.attempt),
        cell(step.actor or "-"),
        time_cell(step.begun),
        cell("-") if step.ended is None else time_cell(step.ended),
        cell(shortened(came)),
    ]


def _by_run(steps: Sequence[Step], titles: Mapping[str, str]) -> list[tuple[str, list[Step]]]:
    """Return the title and the steps of each run, in the order in which the runs began.

    Steps outside runs that follow each other form a group whose title is "".

    Args:
        steps: in the order in which they began.
        titles: those of the runs of workflows.
    """
    groups: dict[str | int, list[Step]] = {}
    key: str | int = 0
    for step, run in zip(steps, _runs(steps), strict=True):
        if run is not None:
            key = titles.get(run.identity) or f"run {run.identity[:_DIGEST_CHARS]}, number {run.number}"
        elif isinstance(key, str):
            key = len(groups)
        groups.setdefault(key, []).append(step)
    return [(key if isinstance(key, str) else "", members) for key, members in groups.items()]


def _runs(steps: Sequence[Step]) -> list[RunStep | None]:
    """Return the run of each step.

    The name of a step that happens once names no run. It belongs to that of the next step under the same lease, or, if
    there is none, to that of the step before it, unless this ended its run.
    """
    runs = [run_step_of(step.name) for step in steps]
    places = range(len(steps))
    for order, looks_back in ((reversed(places), False), (places, True)):
        nearest: dict[int, RunStep | None] = {}
        for at in order:
            step, run = steps[at], runs[at]
            if run is not None:
                nearest[step.epoch] = None if looks_back and step.name.endswith(".ended") else run
            elif step.name.startswith(ONCE):
                runs[at] = nearest.get(step.epoch)
    return runs
