"""`tallystick run end-step`: let one hung step fail."""

from __future__ import annotations

import asyncio

import click

from tallystick._common.printable import one_line
from tallystick._model.step_names import readable_name
from tallystick_node.cli.connection import AGENT, Connection, connection_options
from tallystick_node.cli.output import write_json
from tallystick_node.cli.run.listing import RUN_ID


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
