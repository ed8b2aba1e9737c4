"""The dialogs that cancel and retry runs of workflows, and send a message to an agent."""

from __future__ import annotations

import uuid
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress

from nicegui import background_tasks

from tallystick import Agent, Refused, RunInfo, RunStatus, Unavailable, Undecided
from tallystick._common.shield import shield
from tallystick.workflows.bulk_retry import without_children
from tallystick.workflows.store import WorkflowStore
from tallystick.workflows.values import STATUSES
from tallystick_node.console import formats, limits
from tallystick_node.console.actions.dialog import ActionDialog, name_of
from tallystick_node.console.actions.refusal import NotSent, parse
from tallystick_node.console.run_search import failure_groups
from tallystick_node.console.widgets import muted, text
from tallystick_node.console.workflows import store_of


async def cancel(agent: Agent, run_id: str, dialog: ActionDialog) -> str:
    """Cancel a run and its children."""
    dialog.title(f"Cancel run {run_id} of {name_of(agent)}?")
    text("Its children are cancelled too. A run that was cancelled cannot be retried.")
    how = dialog.options("How", ["Let it clean up. This needs a worker.", "End it at once, without cleanup."], 0)
    await dialog.ask({"Cancel the run": lambda: agent.get_run(run_id).cancel(force=bool(how.value))}, back="Back")
    with suppress(Unavailable):  # The cancel is stored, and the page shows the rest once the nodes answer again.
        status = STATUSES[(await store_of(dialog.view.client).get(agent.name, run_id, is_brief=True)).run.status]
        if status in (RunStatus.DONE, RunStatus.FAILED):
            dialog.body.clear()
            raise NotSent(f"The cancel came too late: the run has ended as {status}.")
    return f"Asked to cancel run {formats.line(run_id)}."


async def retry(agent: Agent, run_id: str, dialog: ActionDialog) -> str:
    """Queue a failed run again."""
    dialog.title(f"Retry run {run_id} of {name_of(agent)}?")
    text("The run goes to the end of the agent's queue. It keeps the results of its steps, and repeats what failed.")
    store = store_of(dialog.view.client)
    retries, sender = (await store.get(agent.name, run_id, is_brief=True)).run.retries, _Retries(store)
    if cleanup := await store.cleanup_of(agent.name, run_id):
        text(
            f"This run has called {formats.line(cleanup)} after its error. If that has undone earlier steps or has "
            "replaced the failed one, start a new run instead, because a retry continues as if it hadn't happened."
        ).classes("ts-notice")
    await dialog.ask({"Retry": lambda: sender.send(agent.name, run_id, retries)})
    return f"Queued run {formats.line(run_id)} again."


async def retry_all(runs: Sequence[RunInfo], on_done: Callable[[], object], dialog: ActionDialog) -> str:
    """Queue the runs of a listing again, the oldest first. One that is refused doesn't stop the others."""
    dialog.title(f"Retry {formats.count(len(runs), 'failed run')}?")
    workflows = Counter(run.workflow for run in runs).most_common()
    text("\n".join(f"{formats.count(number, 'run')} of {name}" for name, number in workflows)).classes("ts-quote")
    groups, times = list(failure_groups(runs).values()), [run.ended or run.created for run in runs]
    errors = [f"{len(each):,} with {formats.line(each[0].error)}" for each in groups[: limits.OVERVIEW_RUNS]]
    if rest := sum(map(len, groups[limits.OVERVIEW_RUNS :])):
        errors.append(f"{rest:,} with other errors")
    text("\n".join(errors)).classes("ts-quote")
    text(f"The first failed at {formats.clock(min(times))}, and the last at {formats.clock(max(times))}.")
    sender = _Retries(store_of(dialog.view.client))
    text("Each run keeps the results of its steps, even of those that its cleanup has undone, and repeats what failed.")
    safe = {(run.agent, run.id) for run in await without_children(store_of(dialog.view.client), runs)}
    left, refusals, spared, choice = list(runs), list[str](), list[RunInfo](), None
    if children := len(runs) - len(safe):
        leave = f"Leave out {formats.count(children, 'run')} whose parent may have handled the error."
        choice = dialog.options("Children", [leave, "Retry all, even if a parent has taken a fallback."], 0)

    async def write() -> None:
        while left:
            run = left[-1]
            if choice is not None and not choice.value and (run.agent, run.id) not in safe:
                spared.append(left.pop())
                continue
            dialog.set_status(f"Retrying run {len(runs) - len(left) + 1:,} of {len(runs):,}…", may_close=False)
            try:
                await sender.send(run.agent, run.id, run.retries)
            except Refused as error:
                refusals.append(f"Run {run.id} of {run.agent} was skipped: {error.message.rstrip('.')}")
            left.pop()

    # Leaving the page cancels the dialog, which must not stop the retries halfway.
    await dialog.ask({"Retry": lambda: shield(background_tasks.create(write(), handle_exceptions=False))})
    on_done()
    outcome = f"Queued {formats.count(len(runs) - len(refusals) - len(spared), 'run')} again."
    if refusals:
        dialog.notice.show(f"{outcome} {'. '.join(refusals)}.")
        await dialog.ask({})
    return outcome


class _Retries:
    """Retries runs as they were shown. The nodes ignore a retry that someone has forestalled, so it is checked here."""

    def __init__(self, store: WorkflowStore) -> None:
        self._store = store
        self._undecided: tuple[str, str] | None = None

    async def send(self, agent: str, run_id: str, retries: int) -> None:
        if self._undecided != (agent, run_id):
            run = (await self._store.get(agent, run_id, is_brief=True)).run
            if run.retries > retries or STATUSES[run.status] is not RunStatus.FAILED:
                raise NotSent(f"Someone else has retried the run meanwhile. Its status is now {STATUSES[run.status]}.")
        try:
            await self._store.retry(agent, run_id, retries)
        except Undecided:
            self._undecided = agent, run_id
            raise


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
