"""A trial beside its original: how each has ended, and the calls of both."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from nicegui import ui

from tallystick import Agent, Denied, NotFound, RunCall, RunInfo, RunStatus
from tallystick_node.console import formats, limits, paths
from tallystick_node.console.widgets import clamped, heading, link, muted, paged_rows, status_tag, tag, text
from tallystick_node.console.workflows import call_outcome, call_title, status_of


class TrialBox:
    """Draws both runs, and reads them again only when the trial's status changes."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self._shown: tuple[RunStatus, int] | None = None
        self._box = ui.element().classes("ts-beside")

    async def show(self, listed: RunInfo) -> None:
        """Draw a trial."""
        if self._shown == (listed.status, listed.retries):
            return
        run = self._agent.get_run(listed.id)
        info, calls = await run.info(), await run.calls()
        original: tuple[RunInfo, Sequence[RunCall]] | None = None
        if info.origin is not None:
            with suppress(NotFound, Denied):
                handle = self._agent.client.agent(info.origin.agent).get_run(info.origin.id)
                original = await handle.info(), await handle.calls()
        if self._box.is_deleted:
            return
        self._shown = listed.status, listed.retries
        with self._box.clear():
            with _side("Original"):
                if original is None:
                    muted("It has been removed, or you may not read it.")
                else:
                    found = original[0]
                    link(
                        f"run {found.id} of {found.agent}",
                        paths.agent_path(self._agent.namespace, found.agent, run=found.id),
                    )
                    _draw_run(*original, calls, info.origin_call)
            with _side("Trial"):
                muted("Only its live steps can have an effect.")
                _draw_run(info, calls, original[1] if original else (), "")


def _side(name: str) -> ui.element:
    with ui.element("section").classes("ts-facts").props(f"aria-label={name}") as section:
        heading(name)
    return section


def _draw_run(info: RunInfo, calls: Sequence[RunCall], others: Sequence[RunCall], chosen_id: str) -> None:
    with ui.element().classes("ts-row"):
        status_tag(status_of(info))
        muted(formats.usage(info.usage)).classes("ts-small")
    if info.error or info.status is RunStatus.DONE:
        text(info.error or formats.whole(info.result), mono=True).classes("ts-quote")
    outcomes = {(each.name, call_outcome(each)) for each in others}

    def draw(call: RunCall) -> None:
        with ui.element().classes("ts-row"):
            text(call_title(call)).classes("text-weight-medium")
            if call.id == chosen_id:
                tag("tried again from here")
            if others and (call.name, call_outcome(call)) not in outcomes:
                tag("differs", "warn")
        if outcome := call_outcome(call):
            clamped(outcome).classes("ts-bad" if call.error else "")

    paged_rows("the calls", limits.RUN_STEPS, draw).set(calls)
