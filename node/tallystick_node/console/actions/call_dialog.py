"""The dialog that shows one call of a run, with what its model was given, and starts a trial from there."""

from __future__ import annotations

import uuid

from nicegui import ui

from tallystick import Agent, RunCall
from tallystick.integrations._conversations.requests import of_request
from tallystick_node.console import formats, limits, paths
from tallystick_node.console.actions.dialog import ActionDialog, name_of
from tallystick_node.console.actions.refusal import NotSent
from tallystick_node.console.agent.conversation import ConversationBox
from tallystick_node.console.widgets import clamped, muted, text
from tallystick_node.console.workflows import call_outcome, call_title


async def show(agent: Agent, run_id: str, call_id: str, may_fork: bool, dialog: ActionDialog) -> str:
    """Show a call, by default the last one of a model. The person can choose another, and try again from it."""
    dialog.title(f"Calls of run {run_id} of {name_of(agent)}")
    run = agent.get_run(run_id)
    if not (calls := (await run.calls())[-limits.RUN_CALLS :]):
        raise NotSent("The run has made no calls, or retention has removed them.")
    by_index = {each.index: each for each in calls}
    first = max(calls, key=lambda each: (each.id == call_id, each.kind == "model", each.index))
    chosen = ui.select({each.index: call_title(each) for each in calls}, label="Call", value=first.index)
    chosen.props("outlined dense options-dense")
    box = ui.element().classes("ts-stack")

    def draw() -> None:
        dialog.notice.clear()
        with dialog.notice.catching(), box.clear():
            _draw_call(by_index[chosen.value])

    chosen.on_value_change(draw)
    draw()
    if not may_fork:
        await dialog.ask({})
    muted("A trial continues from this call with the workers' present code. It asks models again, but has no effects.")
    name = dialog.field("New agent for the trial", f"trial/{uuid.uuid4().hex[:8]}")

    async def fork() -> str:
        return (await run.fork(at=by_index[chosen.value].id, agent=(name.value or "").strip())).agent

    trial = await dialog.ask({"Try again from here": fork}, back="Close")
    ui.navigate.to(paths.agent_path(agent.namespace, trial, run=run_id))
    return f"Started a trial as {formats.line(trial)}."


def _draw_call(call: RunCall) -> None:
    version = call.version and f"version {call.version}"
    facts = call.status, formats.clock(call.begun), formats.usage(call.usage), version
    muted(" · ".join(filter(None, facts))).classes("ts-small")
    if call.request_problem:
        text(f"Its request isn't recorded in full, since {call.request_problem}.").classes("ts-notice")
    if (request := call.request) is not None:
        ConversationBox().show_request(of_request(request))
    if outcome := call_outcome(call):
        clamped(outcome).classes("ts-bad" if call.error else "").props("open")
