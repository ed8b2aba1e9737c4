"""The dialogs that cancel and retry the run of a workflow, and send a message to an agent."""

from __future__ import annotations

import uuid

from tallystick import Agent
from tallystick_node.console import formats
from tallystick_node.console.actions.dialog import ActionDialog, name_of
from tallystick_node.console.actions.refusal import NotSent, parse
from tallystick_node.console.widgets import muted, text


async def cancel(agent: Agent, run_id: str, dialog: ActionDialog) -> str:
    """Cancel a run and its children."""
    dialog.title(f"Cancel run {run_id} of {name_of(agent)}?")
    text("Its children are cancelled too. A run that was cancelled cannot be retried.")
    how = dialog.options("How", ["Let it clean up. This needs a worker.", "End it at once, without cleanup."], 0)
    await dialog.ask({"Cancel the run": lambda: agent.get_run(run_id).cancel(force=bool(how.value))}, back="Back")
    return f"Asked to cancel run {formats.line(run_id)}."


async def retry(agent: Agent, run_id: str, dialog: ActionDialog) -> str:
    """Queue a failed run again."""
    dialog.title(f"Retry run {run_id} of {name_of(agent)}?")
    text("The run goes to the end of the agent's queue. It keeps the results of its steps, and repeats what failed.")
    await dialog.ask({"Retry": agent.get_run(run_id).retry})
    return f"Queued run {formats.line(run_id)} again."


async def send(agent: Agent, dialog: ActionDialog) -> str:
    """Add a text or any JSON to the inbox of an agent."""
    dialog.title(f"Send a message to {name_of(agent)}")
    message, form = dialog.field("Message", rows=4), dialog.options("Form", ["Send it as text.", "Send it as JSON."], 0)
    muted("The message stays in the agent's inbox until a run receives it. Sending starts no run.")
    key = uuid.uuid4().hex

    async def write() -> None:
        if not message.value:
            raise NotSent("Write a message.")
        await agent.send(parse(message.value) if form.value else message.value, key=key)

    await dialog.ask({"Send": write})
    return f"Sent the message to {name_of(agent)}."
