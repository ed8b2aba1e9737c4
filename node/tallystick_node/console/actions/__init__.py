"""The actions of a person: such as answer, cancel, pause, edit and export. Pages place the buttons below.

Each `*_dialog.py` draws its dialogs in the frame of `dialog.py`, and sends what the person decides.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from nicegui import ui

from tallystick import Agent, Question, RunInfo, Step
from tallystick_node.console import formats, limits
from tallystick_node.console.actions import agent_dialog, answer_dialog, call_dialog, run_dialog, state_dialog
from tallystick_node.console.actions.dialog import PAUSES, ActionDialog, open_dialog
from tallystick_node.console.view import View
from tallystick_node.console.widgets import muted, tag

_Action = Callable[[ActionDialog], Awaitable[str]]


def agent_actions(view: View, agent: Agent, point: Callable[[], int | None]) -> None:
    """Draw the buttons of an agent's page.

    Args:
        point: returns the selected seq; None: the end of the log.
    """
    with ui.element().classes("ts-row").props('role=group aria-label="Actions"'):
        if view.read_only:
            muted("This console was started with --read-only, so it changes nothing.")
        else:  # without a handler on the server, no message of a browser can write
            _pause_button(view, agent)
            _button(view, agent.name, "Edit state", partial(state_dialog.edit, agent))
            _button(view, agent.name, "Fork", lambda dialog: agent_dialog.fork(agent, point(), dialog))
            _button(view, agent.name, "Roll back", lambda dialog: state_dialog.roll_back(agent, point(), dialog))
        _button(view, agent.name, "Export", partial(agent_dialog.export, agent))


def answer_button(view: View, question: Question) -> None:
    """Draw the button that answers a question."""
    if view.read_only:
        muted("Read-only: answer with `tallystick answer`.").classes("ts-small ts-aside")
        return
    button = _button(view, question.agent, "Answer", partial(answer_dialog.answer, question)).props(remove="outline")
    button.props["aria-label"] = f"Answer {formats.line(question.agent)}"


def run_buttons(
    view: View, agent: Agent, run_id: str, status: str, rights: frozenset[str], on_done: Callable[[], object]
) -> None:
    """Draw the buttons for the run of a workflow, as far as its status and the console's rights allow them."""
    actions: dict[str, _Action] = {}
    if rights & {"write", "send"}:
        actions["Send a message"] = partial(run_dialog.send, agent)
    if "write" in rights and status == "failed":
        actions["Retry"] = partial(run_dialog.retry, agent, run_id)
    elif "write" in rights and status not in ("done", "cancelled"):
        actions["Cancel run"] = partial(run_dialog.cancel, agent, run_id)

    async def act(action: _Action, dialog: ActionDialog) -> str:
        outcome = await action(dialog)
        on_done()
        return outcome

    for label, action in () if view.read_only else actions.items():
        _button(view, agent.name, label, partial(act, action))


def call_button(view: View, agent: Agent, run_id: str, label: str, call_id: str = "", *, may_fork: bool) -> None:
    """Draw the button that shows the calls of a run, beginning with one of them."""
    action = partial(call_dialog.show, agent, run_id, call_id, may_fork and not view.read_only)
    _button(view, agent.name, label, action).classes("self-start")


def retry_button(view: View, label: str, runs: Sequence[RunInfo], on_done: Callable[[], object]) -> None:
    """Draw the button that retries these failed runs."""
    if not view.read_only:
        _button(view, None, label, partial(run_dialog.retry_all, runs, on_done))


def settle_button(view: View, agent: Agent, step: Step) -> None:
    """Draw the button that ends a step without a result."""
    if not view.read_only:
        button = _button(view, agent.name, "Settle", partial(agent_dialog.settle, agent, step))
        button.props["aria-label"] = f"Settle {formats.line(step.name)}"


def _button(view: View, agent: str | None, label: str, action: _Action) -> ui.button:
    return ui.button(label, on_click=lambda: open_dialog(view, agent, action)).props(
        'outline dense no-wrap padding="2px 8px"'
    )


def _pause_button(view: View, agent: Agent) -> None:
    async def toggle(dialog: ActionDialog) -> str:
        # The label decides, since another tab may have paused or resumed the agent since it was drawn.
        outcome = await (agent_dialog.resume if button.text == "Resume" else agent_dialog.pause)(agent, dialog)
        await show()
        return outcome

    async def show() -> None:
        paused = PAUSES.paused_for(agent)
        is_lost, state.visible = PAUSES.is_lost(paused), PAUSES.is_kept(paused)
        state.text = "The pause ran out: the agent may be running" if is_lost else "Paused by this console"
        button.text = "Resume" if state.visible and not is_lost else "Pause"

    state = tag("", "warn")
    state.visible = False
    button = _button(view, agent.name, "Pause", toggle)
    view.keep(show, every_s=limits.REFRESH_S)
