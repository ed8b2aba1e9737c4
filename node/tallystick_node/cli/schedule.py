"""`tallystick schedule`: the schedules that start runs of workflows."""

from __future__ import annotations

import asyncio

import click

from tallystick._common.printable import one_line
from tallystick._model import json_records
from tallystick._model.json import clock
from tallystick_node.cli.connection import AGENT, Connection, connection_options
from tallystick_node.cli.errors import Group
from tallystick_node.cli.output import cell, console, table, time_cell, write_json

_HEAD = ("agent", "schedule", "workflow", "cron", "time zone", "next", "last run")
_SCHEDULE = click.argument("schedule_name", metavar="SCHEDULE")


@click.group(cls=Group)
def schedule() -> None:
    """List, pause, resume and trigger schedules."""


@schedule.command("list")
@click.option("--prefix", default="", help="Only schedules of the agents whose names begin with this.")
@connection_options
def list_schedules(connection: Connection, prefix: str) -> None:
    """List schedules with their next times, and mark held runs.

    With --json, each schedule is one line of JSON.
    """
    asyncio.run(list_all(connection, prefix))


async def list_all(connection: Connection, prefix: str) -> None:
    """Print the schedules of the agents with a prefix."""
    rows, has_held = [], False
    async with connection.open() as client:
        async for each in client.schedules(prefix=prefix):
            held = [run.id async for run in client.runs(status="held", agent=each.agent)] if each.last_run else []
            is_held = each.last_run in held
            has_held |= is_held
            if connection.as_json:
                write_json({**json_records.schedule(each), "is_held": is_held}, indent=False)
            else:
                names = each.agent, each.name, each.workflow, each.cron, each.timezone or "UTC"
                last_run = f"{each.last_run} (held)" if is_held else each.last_run or "-"
                rows.append(
                    [*map(cell, names), cell("paused") if each.is_paused else time_cell(each.due), cell(last_run)]
                )
    if not connection.as_json:
        console().print(table(_HEAD, rows))
        if has_held:
            click.echo("A held run stops its schedule. `tallystick run list --status held` shows why.", err=True)


@schedule.command()
@AGENT
@_SCHEDULE
@connection_options
def pause(connection: Connection, name: str, schedule_name: str) -> None:
    """Let a schedule start no runs until it is resumed.

    It stays paused if a program sets it again. A run that it has already started continues.

    \b
    Example:
      tallystick schedule pause briefings/ann morning
    """
    asyncio.run(_switch(connection, name, schedule_name, pauses=True))


@schedule.command()
@AGENT
@_SCHEDULE
@connection_options
def resume(connection: Connection, name: str, schedule_name: str) -> None:
    """Let a paused schedule start runs again.

    The times that have passed during the pause start no run. To make up for one, use `tallystick schedule trigger`.
    """
    asyncio.run(_switch(connection, name, schedule_name, pauses=False))


async def _switch(connection: Connection, name: str, schedule_name: str, *, pauses: bool) -> None:
    async with connection.open() as client:
        agent = client.agent(name)
        info = await (agent.pause_schedule if pauses else agent.resume_schedule)(schedule_name)
    if connection.as_json:
        write_json(json_records.schedule(info))
    else:
        state = "paused" if info.is_paused else f"next due at {clock(info.due)}"
        click.echo(one_line(f"schedule {schedule_name} of agent {name} is {state}"))


@schedule.command()
@AGENT
@_SCHEDULE
@connection_options
def trigger(connection: Connection, name: str, schedule_name: str) -> None:
    """Start a run of a schedule now, and print its id.

    That also works while the schedule is paused, and doesn't change its times. It is refused while the schedule's last
    run hasn't ended.
    """
    asyncio.run(_trigger(connection, name, schedule_name))


async def _trigger(connection: Connection, name: str, schedule_name: str) -> None:
    async with connection.open() as client:
        run = await client.agent(name).trigger_schedule(schedule_name)
    if connection.as_json:
        write_json({"agent": name, "id": run.id})
    else:
        click.echo(one_line(run.id))
