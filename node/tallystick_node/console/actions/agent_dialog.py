"""The dialogs that pause, resume, fork and export an agent, and settle its steps."""

from __future__ import annotations

from nicegui import ui

from tallystick import Agent, Consistency, Step
from tallystick.history.export import is_cluster_encrypted
from tallystick_node.console import formats, paths
from tallystick_node.console.actions import downloads
from tallystick_node.console.actions.dialog import PAUSES, ActionDialog, name_of
from tallystick_node.console.actions.pauses import PERSON
from tallystick_node.console.actions.refusal import parse
from tallystick_node.console.actions.writes import Fork, Settlement, failure
from tallystick_node.console.widgets.text import muted, text


async def pause(agent: Agent, dialog: ActionDialog) -> str:
    """Pause an agent until a person resumes it."""
    dialog.title(f"Pause {name_of(agent)}?")
    text("Its run finishes the present step, and begins no other. Writes of other programs wait or are refused.")
    text("The pause lasts until you choose Resume, or the console ends. Closing this tab does not end it.")
    await dialog.ask({"Pause": lambda: dialog.pause(agent)})
    PAUSES.keep(agent)
    return f"Paused {name_of(agent)}."


async def resume(agent: Agent, dialog: ActionDialog) -> str:
    """End a person's pause."""
    dialog.title(f"Resume {name_of(agent)}?")
    text("Its run continues with the next step, and with the state as it is now.")

    async def send() -> None:
        PAUSES.release(agent, PERSON)

    await dialog.ask({"Resume": send})
    if PAUSES.is_held(agent):
        return f"{name_of(agent)} continues when the dialog in another tab is closed."
    return f"Resumed {name_of(agent)}."


async def fork(agent: Agent, seq: int | None, dialog: ActionDialog) -> str:
    """Create a branch at a seq, and show it."""
    dialog.title(f"Fork {name_of(agent)}")
    point = await agent.state_digest(seq=seq, consistency=Consistency.LINEARIZABLE)
    dialog.title(f"Fork {name_of(agent)} at seq {point.seq}?")
    text(f"Creates a branch with the history, state and steps up to seq {point.seq}, and shows it.")
    muted("This branch does not change, and no program is started on the new one.")
    name, sender = dialog.field("Name of the new branch", f"from-{point.seq}"), Fork(agent, point)

    async def send() -> str:
        branch = (name.value or "").strip()
        await sender.send(branch)
        return branch

    branch = await dialog.ask({"Fork": send})
    ui.navigate.to(paths.agent_path(agent.namespace, agent.name, branch))
    return f"Created the branch {branch}."


async def export(agent: Agent, dialog: ActionDialog) -> str:
    """Download the log."""
    dialog.title(f"Export {name_of(agent)}?")
    await agent.state_digest()  # an error shows here, and not as a failed download
    name = downloads.file_name(agent)
    text(f"Downloads the retained log with its checkpoints as {name}, unsigned and without payloads.")
    muted("This command checks it without a cluster:")
    text(f"tallystick verify export {name}", mono=True).classes("ts-quote")
    if await is_cluster_encrypted(dialog.view.client):
        text(
            f"The cluster is encrypted, but {name} is not: `tallystick agent export` with --recovery-key or "
            "--encryption-key encrypts it."
        ).classes("ts-notice")

    async def send() -> int:
        dialog.set_status("Downloading. It continues if you close this dialog.", may_close=True)
        return await downloads.DOWNLOADS.offer(
            dialog.view.clients, agent, lambda path: ui.download.from_url(path, name)
        )

    return f"Exported {name}, {formats.size(await dialog.ask({'Download': send}))}."


async def settle(agent: Agent, step: Step, dialog: ActionDialog) -> str:
    """End a step whose outcome is unknown."""
    dialog.title(f"Settle the step {step.name} of {name_of(agent)}")
    text(f"Attempt {step.attempt} has no result. First look up its effect key in the service that was called:")
    text(step.effect_key, mono=True).classes("ts-quote")
    outcome = dialog.options(
        "Outcome",
        ["It happened: complete it. It is never run again.", "It did not happen: fail it. It can be retried."],
        0,
    )
    result, reason = dialog.field("Result as JSON", rows=4, mono=True), dialog.field("Reason", rows=4)
    reason.visible = False
    outcome.on_value_change(
        lambda event: (result.set_visibility(not event.value), reason.set_visibility(bool(event.value)))
    )
    muted("The agent gets this as the outcome of the step. A running agent is paused for the write.")
    sender = Settlement(step)

    async def send() -> str:
        value = failure(reason.value or "") if outcome.value else parse(result.value or "")
        done = "failed" if outcome.value else "completed"
        await sender.check(agent)
        # A pause would turn the expired lease of a stopped agent into a released one.
        is_held = (await agent.describe_lease(consistency=Consistency.LINEARIZABLE)).is_held
        await sender.send(await dialog.pause(agent) if is_held else agent, value)
        return done

    return f"Settled {step.name} as {await dialog.ask({'Settle': send})}."
