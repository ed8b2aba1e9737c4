"""`tallystick agent`: the commands that inspect and change agents, in a file for each command or group of them."""

from __future__ import annotations

import click

from tallystick_node.cli.agent import (
    branches,
    causality,
    checkpoints,
    edit,
    erase,
    export,
    history,
    listing,
    log,
    removal,
    send,
    show,
    states,
    steps,
)
from tallystick_node.cli.errors import Group


@click.group(cls=Group)
def agent() -> None:
    """Inspect and change agents: logs, states, branches.

    Each agent has a JSON state and a log of the mutations that led to it. A seq is the number of a mutation in that
    log. Start with `tallystick agent list` and `tallystick agent show AGENT`.
    """


for _commands in (
    (branches.fork, branches.fork_team, branches.list_branches, branches.delete_branch, branches.copy),
    (causality.compare, causality.changed),
    (checkpoints.list_checkpoints, checkpoints.pin, checkpoints.unpin),
    (edit.edit_state, erase.erase, export.export_log, listing.list_agents, log.log, send.send),
    (history.show_diff, history.undo, history.redo, history.revert, history.merge),
    (removal.delete, removal.delete_team, removal.delete_checkpoint, removal.compact),
    (show.show, show.show_conversation, states.show_states),
    (steps.show_steps, steps.end_step),
):
    for _command in _commands:
        agent.add_command(_command)
