"""The dialogs that pause, resume, fork and export an agent, and settle its steps."""

from __future__ import annotations

import uuid
from typing import Final

from nicegui import ui

from tallystick import JSON, Agent, Consistency, NotFound, StateDigest, Step, StepStatus, Undecided
from tallystick._model.thread_names import THREADS, prefix_of_thread
from tallystick.history.export import why_not_plain
from tallystick.integrations._conversations import conversation_of
from tallystick.runs.step_values import SETTLED, StepError
from tallystick_node.console import formats, limits, paths
from tallystick_node.console.actions import downloads
from tallystick_node.console.actions.dialog import PAUSES, ActionDialog, name_of
from tallystick_node.console.actions.pauses import PERSON
from tallystick_node.console.actions.refusal import NotSent, parse
from tallystick_node.console.agent.runs import GRAPH_BEGINS
from tallystick_node.console.clients import first_items
from tallystick_node.console.rights import agent_patterns, read_caller
from tallystick_node.console.widgets import muted, text
from tallystick_node.console.workflows import IN_PROGRESS, list_runs

_SETTLE_CAUSE: Final = "console:settle"


async def pause(agent: Agent, dialog: ActionDialog) -> str:
    """Pause an agent until a person resumes it."""
    dialog.title(f"Pause {name_of(agent)}?")
    runner = await _runner_of(agent)
    if runner is not agent:
        text(f"This pauses {name_of(runner)}, which runs the graph of this thread.")
    text("Its run finishes the present step or node, and begins no other. Other programs' writes wait or are refused.")
    text("The pause lasts until you choose Resume, or the console ends. Closing this tab does not end it.")
    await dialog.ask({"Pause": lambda: dialog.pause(runner)})
    PAUSES.keep(runner, agent)
    return f"Paused {name_of(runner)}."


async def _runner_of(agent: Agent) -> Agent:
    """Return the agent to pause. A framework writes its conversations without a lease, so a pause would fail it."""
    client = agent.client
    if (await agent.describe_lease(consistency=Consistency.LINEARIZABLE)).is_held:
        return agent
    if not agent.name.startswith(THREADS):
        try:
            now = await agent.read()
        except NotFound:
            return agent
        if await conversation_of(client, agent, now.state, now.seq, 1) is None:
            return agent
    if (runner := await runner_of_thread(agent)) is not None:
        return runner
    raise NotSent(
        "This agent only stores the conversation of a framework, whose next write would fail during a pause. "
        "Pause the agent that runs the workflow instead."
    )


async def runner_of_thread(thread: Agent) -> Agent | None:
    """Return the agent whose open run has begun a graph on this LangGraph thread, or None."""
    client = thread.client
    for pattern in agent_patterns(await read_caller(client), "read", thread.namespace):
        for run in (await list_runs(client, pattern, limits.AGENT_RUNS, IN_PROGRESS)).runs:
            begins = client.agent(run.agent).steps.list(prefix=f"{run.steps_prefix}{GRAPH_BEGINS}:", results=True)
            for step in (await first_items(begins, limits.AGENT_ITEMS))[0]:
                match step.result:
                    case [str(thread_id), *_] if f"/{prefix_of_thread('', thread_id)}" in f"/{thread.name}":
                        return client.agent(run.agent)
    return None


async def resume(agent: Agent, dialog: ActionDialog) -> str:
    """End a person's pause."""
    agent = PAUSES.paused_for(agent)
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
    name, client = downloads.file_name(agent), dialog.view.client
    why = await why_not_plain(client.statuses, client.status)
    if why and not dialog.view.settings.plain_exports:
        raise NotSent(
            f"The export would be plain, but {why}. Use `tallystick agent export` with --recovery-key or "
            "--encryption-key, or start the console with --plain-exports."
        )
    text(f"Downloads the retained log with its checkpoints as {name}, unsigned and without payloads.")
    muted("This command checks it without a cluster:")
    text(f"tallystick verify export {name}", mono=True).classes("ts-quote")
    if why:
        text(f"{name} is plain, although {why}.").classes("ts-notice")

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


# Forks and settled steps. Each object is one action: sent again after `Undecided`, it has one effect.


class Fork:
    """A new branch at a point that was shown."""

    def __init__(self, agent: Agent, point: StateDigest) -> None:
        self._agent, self._point = agent, point
        self._key = uuid.uuid4().hex

    async def send(self, branch: str) -> None:
        """Create the branch.

        Raises:
            NotSent: the log has another mutation at this seq now.
        """
        if not branch:
            raise NotSent("Give the branch a name.")
        now = await self._agent.state_digest(seq=self._point.seq, consistency=Consistency.LINEARIZABLE)
        if now.hash != self._point.hash:
            raise NotSent("The agent was deleted and created again meanwhile. Nothing was sent. Reload the page.")
        await self._agent.fork(branch, at=self._point.seq, idempotency_key=self._key)


class Settlement:
    """The end of the attempt at a step that was shown."""

    def __init__(self, step: Step) -> None:
        self._step = step
        self._key = uuid.uuid4().hex
        self._may_be_sent = False

    async def check(self, agent: Agent) -> None:
        """Raise `NotSent` unless the attempt is still open."""
        if self._may_be_sent:
            return
        now = await agent.steps.get(self._step.name, consistency=Consistency.LINEARIZABLE)
        if now.status is not StepStatus.BEGUN:
            raise NotSent(f"The step has {now.status} meanwhile. Nothing was sent.")
        if now.revision != self._step.revision:
            raise NotSent("The step was begun again meanwhile. Nothing was sent. Close this, and look at it again.")

    async def send(self, agent: Agent, outcome: JSON | StepError) -> None:
        """Complete the step with a result, or fail it."""
        await self.check(agent)
        name, attempt = self._step.name, self._step.attempt
        try:
            if isinstance(outcome, StepError):
                await agent.steps.fail(name, attempt, outcome, cause=_SETTLE_CAUSE, idempotency_key=self._key)
            else:
                await agent.steps.complete(name, attempt, outcome, cause=_SETTLE_CAUSE, idempotency_key=self._key)
        except Undecided:
            self._may_be_sent = True
            raise


def failure(reason: str) -> StepError:
    """Return the error that `tallystick agent end-step --failed` stores."""
    if not reason.strip():
        raise NotSent("Say why the step failed.")
    return StepError(SETTLED, reason)
