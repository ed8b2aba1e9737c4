"""`tallystick run eval`: tries new code on past runs, with live model calls."""

from __future__ import annotations

import asyncio
import math
import sys
import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, aclosing, redirect_stdout
from typing import Any, Final

import click
from rich.console import Console
from rich.progress import Progress

from tallystick import Client, Refused, RunInfo, Workflow
from tallystick._client_state.calls import calls_of
from tallystick.testing.trials import runner_of
from tallystick.workflows.trials.case import value_of
from tallystick.workflows.trials.execution import Meter
from tallystick.workflows.trials.original import Plan
from tallystick.workflows.trials.outcome import cases_of
from tallystick.workflows.trials.reading import read_case
from tallystick_node.cli.connection import Connection, connection_options, upcasters_option
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.output import cell, compact_json, console, table, write_json
from tallystick_node.cli.python_objects import load_workflows
from tallystick_node.cli.run.selection import Selection, selection_options
from tallystick_node.cli.worker_options import secrets_options

EVALUATED_RUNS: Final = 10_000
"""Maximum number of runs that one `tallystick run eval` tries."""

_MODEL_CALLS: Final = "model_calls"
_USUAL_BUDGET: Final = {"dollars": 10.0, _MODEL_CALLS: 1000.0}
_CELL_CHARS: Final = 60

type _Row = dict[str, Any]


class Spending(Meter):
    """What all trials have spent. Once an amount is used up, none of them makes another live call."""

    def __init__(self, budget: Mapping[str, float]) -> None:
        self.used: Final = Counter[str]()
        self.problem = ""
        self._amounts, self._given, self._lock = {**_USUAL_BUDGET, **budget}, budget, threading.Lock()

    def add(self, figures: Mapping[str, float]) -> None:
        with self._lock:
            self.used.update(figures)

    def before_call(self, *, is_model: bool) -> str:
        for name, amount in self._amounts.items():
            if self.used[name] >= amount and (is_model or name != _MODEL_CALLS):
                self.problem = self.problem or f"the budget {name}={amount:g} is used up"
        if is_model and not self.problem:
            self.add({_MODEL_CALLS: 1})
        return self.problem

    def after_model(self, figures: Mapping[str, float]) -> None:
        for name in self._given.keys() - {*figures, _MODEL_CALLS}:
            self.problem = self.problem or f"a model call has reported no {name}, so the budget can't count it"


def _read_budget(_context: click.Context, _option: click.Parameter, texts: Sequence[str]) -> dict[str, float]:
    budget = {}
    for text in texts:
        name, _, amount = text.partition("=")
        budget[name] = click.FLOAT(amount or "0")
        if not (name and 0 < budget[name] < math.inf):
            raise click.BadParameter(f"{text!r} is not a figure with an amount above 0, such as dollars=5")
    return budget


@click.command("eval")
@click.argument("modules", metavar="MODULE...", nargs=-1, required=True)
@selection_options
@click.option(
    "--limit", type=click.IntRange(1, EVALUATED_RUNS), default=20, show_default=True,
    help="Try at most this many runs, the newest first.",
)  # fmt: skip
@click.option("--live", metavar="NAME", multiple=True, help="Really run this step or tool. May be repeated.")
@click.option(
    "--budget", metavar="FIGURE=AMOUNT", multiple=True, callback=_read_budget,
    help="Begin no live call once all trials have used this much. May be repeated, and adds to dollars=10 and "
    "model_calls=1000.",
)  # fmt: skip
@click.option(
    "--concurrency", type=click.IntRange(1, 200), default=5, show_default=True, help="How many runs to try at a time."
)
@click.option(
    "--time-limit", "limit_s", type=click.FloatRange(0, min_open=True), default=600.0, show_default=True,
    metavar="SECONDS", help="How long one trial may take.",
)  # fmt: skip
@connection_options
@upcasters_option
@secrets_options
def evaluate(connection: Connection, modules: Sequence[str], budget: Mapping[str, float], **options: Any) -> None:
    """Try new code on past runs, and show the old and the new results.

    MODULE is a module or a file, as for `tallystick work`. Each run becomes a trial in this process. Models are asked
    again, but other steps and tools get the outcomes of the original's equal calls, and nothing is stored.
    A trial stops at a call that its original never made. Without --status, it takes runs that are done or failed.

    With --json, each run is one line of JSON. The command exits with 1 if the budget has ended it early, or if
    a name of --live has matched nothing.

    \b
    Examples:
      tallystick run eval app.py --workflow ticket --since 7d --limit 50
    """
    spending, rows, errors, out = Spending(budget), list[_Row](), Console(stderr=True), sys.stdout
    bar = Progress(console=errors, transient=True, redirect_stdout=False, disable=not errors.is_terminal)
    with ExitStack() as ending, bar:
        ending.callback(lambda: _print(rows) if rows else None)  # They are paid for, however the command ends.
        task = bar.add_task("Trying runs", total=None)

        def report(row: _Row, total: int) -> None:
            bar.update(task, advance=1, total=total)
            with redirect_stdout(out):
                write_json(row, indent=False) if connection.as_json else rows.append(row)

        async def evaluated(workflows: Sequence[Workflow[Any]]) -> int:
            async with connection.open() as client:
                return await try_runs(client, workflows, spending, report, **options)

        with redirect_stdout(sys.stderr):  # What the code prints must not get between the lines of JSON.
            total = asyncio.run(evaluated(load_workflows(modules)))
    click.echo(f"{total} runs were selected, and the trials have used: {_usage(spending.used) or 'nothing'}", err=True)
    if spending.problem:
        raise CliError(f"the trials have ended early, since {spending.problem}", ExitCode.REFUSED, "Change --budget.")


async def try_runs(
    client: Client,
    workflows: Sequence[Workflow[Any]],
    spending: Spending,
    report: Callable[[_Row, int], None],
    *,
    selection: Selection,
    limit: int,
    live: Sequence[str],
    concurrency: int,
    limit_s: float,
) -> int:
    """Report each trial when it ends, and return the number of the selected runs."""
    by_name = {each.name: each for each in workflows}
    if selection.workflow and selection.workflow not in by_name:
        raise click.UsageError(f"the code has no workflow {selection.workflow!r}, but only: {', '.join(by_name)}")
    if not (selection.statuses or selection.error or selection.divergence):
        selection = selection._replace(statuses=("done", "failed"))
    runs: list[RunInfo] = []
    async with aclosing(selection.runs(client)) as listed:
        async for run in listed:
            runs += [run] * (run.workflow in by_name)
            if len(runs) == limit:
                break
    left, plan = iter(runs), Plan(live, asks_models=True)

    async def work() -> None:
        while not spending.problem and (run := next(left, None)):
            report(await _try(client, run, by_name[run.workflow], plan, spending, limit_s), len(runs))

    await asyncio.gather(*(work() for _ in range(concurrency)))
    if runs and not spending.problem and (problem := plan.problem_with(live)):
        raise CliError(problem, ExitCode.REFUSED, "Give --live a name that `tallystick run calls` shows.")
    return len(runs)


async def _try(client: Client, run: RunInfo, workflow: Workflow[Any], plan: Plan, meter: Meter, limit_s: float) -> _Row:
    store = calls_of(client).workflows
    row: _Row = {"agent": run.agent, "id": run.id, "workflow": run.workflow, "arguments": None}
    row |= {"old_status": run.status.value, "old_result": None, "old_error": "", "old_usage": run.usage}
    row |= {"status": "skipped", "result": None, "error": "", "usage": {}, "difference": ""}
    try:
        case = await read_case(store, run.agent, run.id)
        arguments: Any = value_of(case.arguments)
        row["arguments"] = {"args": arguments.get("args", []), "kwargs": arguments.get("kwargs", {})}
        row |= {"old_result": value_of(case.result), "old_error": case.error}
        async with asyncio.timeout(limit_s):
            trial = await runner_of(workflow, store)(case, plan, meter)
    except Refused as error:  # It may have been deleted, or be too large.
        return row | {"error": error.message}
    except TimeoutError:
        return row | {"status": "stopped", "error": f"it took longer than {limit_s:g} s"}
    own = cases_of(trial)[1]
    row |= {"status": trial.status, "result": value_of(own.result), "error": own.error, "usage": own.usage}
    return row | {"difference": trial.difference}


def _print(rows: Sequence[_Row]) -> None:
    def outcome(row: _Row, old: str = "") -> str:
        if row[f"{old}status"] == "done":
            return compact_json(row[f"{old}result"], _CELL_CHARS)
        return f"{row[f'{old}status']}: {row[f'{old}error'].removeprefix('TrialStopped: ')[:_CELL_CHARS]}"

    cells = [
        (
            *(each["agent"], each["id"], outcome(each, "old_"), outcome(each), each["difference"][: 2 * _CELL_CHARS]),
            *(_usage(each["old_usage"]), _usage(each["usage"])),
        )
        for each in rows
    ]
    columns = ["agent", "id", "old result", "new result", "first difference", "old usage", "new usage"]
    console().print(table(columns, [[*map(cell, each)] for each in cells]))


def _usage(figures: Mapping[str, float]) -> str:
    return ", ".join(f"{name} {amount:.6g}" for name, amount in figures.items() if amount)
