"""`tallystick agent edit`: change an agent's state in an editor, also while the agent works."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

import click

import tallystick
from tallystick import JSON, Appended
from tallystick.errors import Conflict, Reason, StaleOwner
from tallystick.leases.lease import DEFAULT_WAIT_S
from tallystick_node.cli.connection import AGENT, Connection, branch_option, connection_options
from tallystick_node.cli.errors import CliError, failure_for
from tallystick_node.cli.json_input import read_json, read_json_file
from tallystick_node.cli.output import indented_json, write_json


@click.command("edit")
@AGENT
@click.option(
    "--file",
    "source",
    type=click.Path(exists=True, dir_okay=False, allow_dash=True, path_type=Path),
    help="JSON file with the new state; - is standard input.  [default: open an editor]",
)
@click.option("--cause", default="edit", show_default=True, help="Reason for the change, for the record.")
@click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(0),
    default=DEFAULT_WAIT_S,
    show_default=True,
    metavar="SECONDS",
    help="How long to wait for the agent to finish its step.",
)
@click.option("--force", is_flag=True, help="Write without a pause. The agent may overwrite your changes.")
@branch_option
@connection_options
def edit_state(
    connection: Connection, name: str, branch: str, source: Path | None, cause: str, wait_s: float, force: bool
) -> None:
    """Edit the state of an agent.

    If the agent is running, it pauses between two steps while the editor is open, and then continues with your changes.

    \b
    Examples:
      tallystick agent edit support
      tallystick agent edit support --file state.json --cause "wrong address"
    """
    try:
        asyncio.run(_edit(connection, name, branch, source, cause, wait_s=wait_s, force=force))
    except Conflict as error:
        if error.reason is Reason.MERGE_CONFLICT:
            raise CliError(error.message, failure_for(error).code, "Run the command again.") from error
        if error.reason is not Reason.LEASE_HELD:
            raise
        advice = "Give it more time with --wait, or write without a pause with --force."
        raise CliError(error.message, failure_for(error).code, advice) from error


async def _edit(
    connection: Connection,
    name: str,
    branch: str,
    source: Path | None,
    cause: str,
    *,
    wait_s: float = DEFAULT_WAIT_S,
    force: bool = False,
) -> None:
    async with connection.open() as client:
        agent = client.agent(name, branch=branch)
        before = (await agent.rehydrate(tail=0, missing_ok=False)).state
        if source is None and not force:
            done = await _edit_in_pause(agent, cause, wait_s)
        else:
            wanted = _from_editor(before) if source is None else _from_file(source)
            done = await agent.edit(wanted, cause=cause, wait_s=wait_s, force=force)
    if connection.as_json:
        write_json({"seq": None if done is None else done.seq})
    else:
        click.echo("nothing was changed" if done is None else f"changed {name} at seq {done.seq}")


async def _edit_in_pause(agent: tallystick.Agent, cause: str, wait_s: float) -> Appended | None:
    async with agent.pause(wait_s=wait_s) as pause:
        before = await agent.get_state()
        with pause.renewed_while_blocked():
            wanted = _from_editor(before)
        with suppress(StaleOwner):  # the pause ran out, as on a laptop that slept: the changes are saved in another
            return await agent.edit(wanted, cause=cause)
    return await agent.edit(wanted, cause=cause, wait_s=wait_s)


def _from_file(source: Path) -> JSON:
    with click.open_file(str(source), "rb") as file:
        return read_json_file(file, "the new state")


def _from_editor(state: JSON) -> JSON:
    """Return the state as the person leaves it in the editor. Text that is not JSON can be corrected."""
    text = indented_json(state)
    while True:
        edited = click.edit(text, extension=".json")
        if edited is None:  # not saved
            return state
        try:
            return read_json(edited.encode(), "the new state")
        except CliError as error:
            text = edited
            click.confirm(f"{error.message}. Edit it again?", default=True, abort=True, err=True)
