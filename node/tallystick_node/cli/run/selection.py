"""The filters of `tallystick run list`, and changes of all the runs that they select."""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple

import click
from click.core import ParameterSource

from tallystick import Client, Divergence, Invalid, Refused, RunInfo, RunStatus
from tallystick._client_state.calls import calls_of
from tallystick._common.printable import one_line
from tallystick._model.tags import parse_tags
from tallystick.workflows.bulk_retry import without_children
from tallystick.workflows.store import LONGEST_S, WorkflowStore
from tallystick_node.cli.confirm import ask
from tallystick_node.cli.connection import Connection, complete_agent
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.output import write_json
from tallystick_node.cli.units import UNIT_SECONDS, parse_time, read_duration

CHANGED_RUNS: Final = 100_000
"""Maximum number of runs that one command changes, since it keeps them in memory while it asks."""

_WORKFLOWS_SHOWN: Final = 10
_HOLDS_SHOWN: Final = 10


class Selection(NamedTuple):
    """The filters that a command was given. An empty one selects all runs."""

    statuses: Sequence[str]
    workflow: str
    agent: str
    prefix: str
    since: datetime | timedelta | None
    until: datetime | timedelta | None
    error: str
    divergence: str
    tags: Mapping[str, str]

    async def runs(self, client: Client, *, errors: bool = False, values: bool = False) -> AsyncGenerator[RunInfo]:
        """Yield the selected runs, the newest first."""
        listed = client.runs(
            status=self.statuses or ("failed" if self.error else "held" if self.divergence else None),
            workflow=self.workflow,
            agent=self.agent,
            prefix=self.prefix,
            since=self.since,
            until=self.until,
            tags=self.tags,
            values=values,
            errors=errors or bool(self.error),
        )
        async with aclosing(listed):
            async for run in listed:
                if self.error in run.error and self.divergence in ("", run.divergence and run.divergence.fingerprint):
                    yield run

    def among(self, *statuses: str) -> Selection:
        """Return a copy that selects only the statuses which a command can change."""
        if others := [each for each in self.statuses if each not in statuses]:
            raise click.UsageError(f"this command takes --status {' or '.join(statuses)}, not {others[0]}")
        return self._replace(statuses=self.statuses or statuses)

    def single(self, *names: str | None) -> tuple[str, str] | None:
        """Return the agent and the id if the arguments name one run, or None if the filters select the runs."""
        context = click.get_current_context()
        for name, value in self._asdict().items():  # An unset variable of a script must not select all runs.
            if value == "" and context.get_parameter_source(name) is ParameterSource.COMMANDLINE:
                raise click.UsageError(f"--{name} is empty; give it a value, or leave it out")
        given = [each for each in names if each is not None]
        if len(given) != (0 if any(self) else 2):
            raise click.UsageError("name one run with AGENT and ID, or select runs with filters such as --since 1h")
        return (given[0], given[1]) if given else None


def _read_time(ctx: click.Context, param: click.Parameter, text: str | None) -> datetime | timedelta | None:
    if text and text[-1] in UNIT_SECONDS:
        return timedelta(seconds=min(read_duration(ctx, param, text), LONGEST_S))
    return None if text is None else parse_time(text)


def read_tags(ctx: click.Context, param: click.Parameter, texts: Sequence[str]) -> dict[str, str]:
    try:
        return parse_tags(texts)
    except Invalid as error:
        raise click.BadParameter(error.message, ctx, param) from None


_OPTIONS: Final = (
    click.option(
        "--status", "statuses", type=click.Choice([*(each.value for each in RunStatus), "held"]), multiple=True,
        help="Only runs with this status. Held runs also count as waiting. May be repeated.",
    ),
    click.option("--workflow", default="", metavar="NAME", help="Only runs of this workflow."),
    click.option(
        "--agent", default="", metavar="AGENT", shell_complete=complete_agent, help="Only runs of this agent."
    ),
    click.option("--prefix", default="", help="Only runs of the agents whose names begin with this."),
    click.option(
        "--tag", "tags", metavar="NAME=VALUE", multiple=True, callback=read_tags,
        help="Only runs with this tag. If it is repeated, a run needs them all.",
    ),
    click.option(
        "--since", metavar="TIME", callback=_read_time,
        help="Only runs that have ended since then, and open runs created since then: ISO 8601, or an age such as 1h.",
    ),
    click.option("--until", metavar="TIME", callback=_read_time, help="Like --since, for the runs before this time."),
    click.option("--error", default="", metavar="TEXT", help="Only failed runs whose error contains this text."),
    click.option(
        "--divergence", default="", metavar="FINGERPRINT",
        help="Only the runs with one and the same hold. `run list`, `run show` and `run check` print its fingerprint.",
    ),
)  # fmt: skip


def selection_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the filters to a command, which gets them as `selection`."""

    @functools.wraps(command)
    def with_selection(**given: Any) -> None:
        selection = Selection(*(given.pop(name) for name in Selection._fields))
        if selection.agent and selection.prefix:
            raise click.UsageError("use only one of --agent and --prefix")
        command(selection=selection, **given)

    made: Callable[..., None] = with_selection
    for option in reversed(_OPTIONS):
        made = option(made)
    return made


async def change_all(
    connection: Connection,
    selection: Selection,
    verb: str,
    change: Callable[[Client, RunInfo], Awaitable[None]],
    *,
    yes: bool,
    oldest_first: bool = True,
    children: bool = True,
) -> None:
    """Count the selected runs, ask, and change exactly those. A run that is refused doesn't stop the others."""
    runs, changed = list[RunInfo](), 0
    async with connection.open() as client, aclosing(selection.runs(client)) as selected:
        async for run in selected:
            runs.append(run)
            if len(runs) > CHANGED_RUNS:
                raise CliError(f"more than {CHANGED_RUNS} runs match", ExitCode.REFUSED, "Select a shorter period.")
        if not children:
            calls, found = calls_of(client), len(runs)
            runs = await without_children(WorkflowStore(calls, client.namespace, calls.actor), runs)
            if left := found - len(runs):
                note = f"Left out {_count(left)} whose parent may have handled the error. Add --children to retry all."
                click.echo(note, err=True)
    click.echo(_summary(runs), err=True)
    if runs and not yes:
        ask(f"{verb} {_count(len(runs))}?", f"{_count(len(runs))} would be changed", "nothing was changed")
    try:
        async with connection.open() as client:
            for run in reversed(runs) if oldest_first else runs:
                try:
                    await change(client, run)
                    changed += 1
                except Refused as error:
                    click.echo(one_line(f"skipped run {run.id} of agent {run.agent}: {error}"), err=True)
    finally:  # After an outage or Ctrl-C, the count says how far the command has got.
        if connection.as_json:
            write_json({"matched": len(runs), "changed": changed})
        elif runs:
            click.echo(f"Changed {changed} of {_count(len(runs))}.")
    if changed < len(runs):
        raise CliError(f"{_count(len(runs) - changed)} could not be changed", ExitCode.REFUSED)


def _summary(runs: Sequence[RunInfo]) -> str:
    kinds = Counter(f"{run.workflow}, {run.status}{', started by another run' if run.parent else ''}" for run in runs)
    lines = [f"{count:8}  {one_line(kind)}" for kind, count in kinds.most_common(_WORKFLOWS_SHOWN)]
    more = ["     ..."] if len(kinds) > len(lines) else []
    holds = describe_holds(run.divergence for run in runs if run.divergence)
    return "\n".join([f"The filters select {_count(len(runs))}{':' if runs else '.'}", *lines, *more, *holds])


def describe_holds(found: Iterable[Divergence]) -> list[str]:
    """Return a line for each hold that the runs have, the most frequent first."""
    holds = Counter(found)
    lines = [describe_hold(each, count) for each, count in holds.most_common(_HOLDS_SHOWN)]
    return lines + [f"There are {len(holds) - len(lines)} further holds."] * (len(holds) > len(lines))


def describe_hold(found: Divergence, runs: int) -> str:
    return one_line(f"divergence {found.fingerprint} ({found.code}, {_count(runs)}): {found.message}")


def _count(runs: int) -> str:
    return "1 run" if runs == 1 else f"{runs} runs"
