"""`tallystick run list | show`: what the store knows of runs."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Final

import click
from rich.text import Text

from tallystick import NotFound, RunInfo, RunStatus, Step
from tallystick._common.printable import one_line, printable
from tallystick._model import json_records
from tallystick._model.json import clock
from tallystick.runs.call_identity.identity import ONCE
from tallystick.runs.errors.tracebacks import shown_traceback
from tallystick.secrets.escaping import as_written
from tallystick_node.cli.agent.steps import step_table
from tallystick_node.cli.connection import AGENT, Connection, connection_options
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.output import cell, compact_json, console, table, time_cell, write_json
from tallystick_node.cli.run.selection import Selection, describe_holds, selection_options

if TYPE_CHECKING:
    from tallystick import Agent

RUN_ID: Final = click.argument("run_id", metavar="ID")

_HEAD: Final = ("agent", "id", "workflow", "status", "created", "ended", "detail")
_STYLES: Final = {RunStatus.RUNNING: "yellow", RunStatus.DONE: "green", RunStatus.FAILED: "red"}
_VALUE_CHARS: Final = 2000
_LISTED_CHARS: Final = 200


@click.command("list")
@selection_options
@click.option("--limit", type=click.IntRange(1), default=100, show_default=True, help="Maximum number of runs.")
@click.option("--values", is_flag=True, help="Also print the arguments and results.")
@connection_options
def list_runs(connection: Connection, selection: Selection, limit: int, *, values: bool) -> None:
    """List runs, the newest first.

    If a run has failed or is not running, the list says why. With --json, each run is one line of JSON.

    \b
    Examples:
      tallystick run list --status failed --since 1h
      tallystick run list --agent greeter
      tallystick run list --tag customer=acme --values
    """
    asyncio.run(_list(connection, selection, limit, values=values))


async def _list(connection: Connection, selection: Selection, limit: int, *, values: bool) -> None:
    shown, count = list[RunInfo](), 0
    async with connection.open() as client, aclosing(selection.runs(client, errors=True, values=values)) as runs:
        async for run in runs:
            if (count := count + 1) > limit:
                break
            if connection.as_json:
                record = json_records.whole_run(run) if values else json_records.run(run)
                write_json({**record, "error": run.error or None}, indent=False)
            else:
                shown.append(run)
    if not connection.as_json:
        more = ["tags"] * any(run.tags for run in shown) + ["arguments", "result"] * values
        console().print(table((*_HEAD, *more), [_row(run, more) for run in shown]))
    if holds := describe_holds(run.divergence for run in shown if run.divergence):
        advice = "Deploy the line of code that a hold names, or decide for all its runs with"
        click.echo("\n".join(["", *holds, f"{advice} `tallystick run resolve keep|repeat --divergence FINGERPRINT`."]))
    if count > limit:
        click.echo(f"more runs exist; raise --limit (now {limit})", err=True)


def _row(run: RunInfo, more: Sequence[str]) -> list[Text]:
    facts = dict(_facts(run, _LISTED_CHARS)) if more else {}
    return [
        *map(cell, (run.agent, run.id, run.workflow)),
        cell(run.status, _STYLES.get(run.status, "")),
        time_cell(run.created),
        cell("-") if run.ended is None else time_cell(run.ended),
        cell(
            f"held by divergence {run.divergence.fingerprint}"
            if run.divergence
            else run.error[:_LISTED_CHARS] or run.detail
        ),
        *(cell(str(facts.get(name, "-"))) for name in more),
    ]


@click.command()
@AGENT
@RUN_ID
@connection_options
def show(connection: Connection, name: str, run_id: str) -> None:
    """Show a run with its steps, usage, warnings, and result or error.

    If the run is not running, the output says why. For a held run, it has the commands that decide about the hold.
    """
    asyncio.run(_show(connection, name, run_id))


async def _show(connection: Connection, name: str, run_id: str) -> None:
    async with connection.open() as client:
        agent = client.agent(name)
        run = await agent.get_run(run_id).info()
        steps, frames = await _steps(agent, run), ""
        if run.status is RunStatus.FAILED:
            store = client._workflows  # noqa: SLF001 - `RunInfo` has only the text of the error
            frames = shown_traceback(await store.load((await store.get(name, run_id)).run.result))
    if connection.as_json:
        records = [{**json_records.step(step), "result": as_written(step.result_json)} for step in steps]
        write_json({**json_records.whole_run(run), "steps": records, **({"traceback": frames} if frames else {})})
        return
    out = console()
    out.print(cell(describe(run), "bold"), soft_wrap=True)
    for label, text in _facts(run):
        out.print(cell(f"  {label + ':':12}{text}"), soft_wrap=True)
    if frames:
        out.print(Text(f"\n{printable(frames)}"), soft_wrap=True)
    if steps:
        out.print()
        out.print(step_table(steps))


async def _steps(agent: Agent, run: RunInfo) -> list[Step]:
    """Return the steps of a run in the order in which they began.

    The name of a step that happens once names no run, so those are taken that began while the run had its turn.
    """
    steps: list[Step] = []
    if run.started is not None:
        with suppress(NotFound):  # The agent has no log before its first write.
            own = agent.steps.list(prefix=run.steps_prefix, results=True)
            steps += [step async for step in own]
            epochs = {step.epoch for step in steps}
            async for step in agent.steps.list(prefix=ONCE, results=True):
                is_in_turn = run.started <= step.begun <= (run.ended or step.begun)
                if step.epoch in epochs or (is_in_turn and step.epoch and not run.retries):
                    steps.append(step)
    return sorted(steps, key=lambda step: step.begun_seq)


def _facts(run: RunInfo, value_chars: int = _VALUE_CHARS) -> Iterator[tuple[str, object]]:
    times = {"created": run.created, "due": run.due, "started": run.started, "ended": run.ended}
    facts = {
        "workflow": run.workflow,
        "arguments": compact_json(run.arguments, value_chars),
        "tags": ", ".join(map("=".join, run.tags.items())),
        "priority": run.priority,
        "actor": run.actor,
        "parent": run.parent and f"run {run.parent.id} of agent {run.parent.agent}",
        "schedule": run.schedule,
        **{label: time and clock(time) for label, time in times.items()},
        "worker": run.worker,
        "versions": ", ".join(run.versions),
        "recoveries": run.recoveries,
        "retries": run.retries,
        "continuations": run.continuations,
        "usage": ", ".join(f"{name} {amount:.12g}" for name, amount in run.usage.items()),
        "result": run.status is RunStatus.DONE and compact_json(run.result, value_chars),
        "error": run.error,
    }
    yield from ((label, text) for label, text in facts.items() if text)
    yield from (("warning", each) for each in run.warnings)
    if found := run.divergence:
        hold = {
            "divergence": f"{found.fingerprint} ({found.code})",
            "new call": found.new_call,
            "stored": found.stored_call,
            "differs in": ", ".join(found.arguments),
            "remedy": found.remedy,
        }
        yield from ((label, text) for label, text in hold.items() if text)
        yield from (("resolve", each) for each in run.resolve_commands)


def describe(run: RunInfo) -> str:
    """Return a sentence with the status of a run, and with the reason if it is not running."""
    status = {RunStatus.FAILED: "has failed", RunStatus.CANCELLED: "was cancelled"}.get(run.status, f"is {run.status}")
    status = "is held" if run.is_held else status
    detail = "" if run.detail == f"it {status}" else run.detail
    return one_line(f"run {run.id} of agent {run.agent} {status}" + (f": {detail}" if detail else ""))


def check_done(run: RunInfo) -> None:
    """Raise `CliError` if a run has failed or was cancelled."""
    if run.status is RunStatus.FAILED:
        raise CliError(f"{describe(run)}: {run.error}", ExitCode.REFUSED, "`tallystick run retry` continues it.")
    if run.status is RunStatus.CANCELLED:
        raise CliError(describe(run), ExitCode.REFUSED)
