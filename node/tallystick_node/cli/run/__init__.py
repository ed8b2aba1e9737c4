"""`tallystick run`: the commands for the runs of workflows."""

from __future__ import annotations

import click

from tallystick_node.cli.errors import Group
from tallystick_node.cli.run import calls, check, control, evaluation, listing, output


@click.group(cls=Group)
def run() -> None:
    """Start, inspect, check, cancel and retry runs of workflows.

    You identify a run by its agent and its id, which `tallystick run list` shows.
    """


for _command in (
    *(listing.list_runs, listing.show, calls.calls, output.output, check.check, evaluation.evaluate),
    *(control.start, control.cancel, control.retry, control.resolve, control.resume, control.end_step),
):
    run.add_command(_command)
