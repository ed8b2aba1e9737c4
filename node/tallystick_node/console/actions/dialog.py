"""The dialog of an action. An action is a coroutine that draws into it, and ends when it is closed."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial
from typing import Final

from nicegui import app, ui

from tallystick import Agent, DeletedEvent, Reason, TallystickError, Undecided
from tallystick_node.console import formats, limits
from tallystick_node.console.actions.pauses import Pauses
from tallystick_node.console.actions.refusal import NotSent
from tallystick_node.console.view import View
from tallystick_node.console.widgets import Notice, heading, muted

PAUSES: Final = Pauses()
app.on_shutdown(PAUSES.close)

_SINGLE_CLICK: Final = "(event) => { if (!(event.detail > 1)) emit() }"
"""The second click of a double click could hit a button that the first one has just brought up."""

_ESCAPE: Final = "() => { if (window.event?.key === 'Escape') emit() }"
"""Quasar shakes a dialog that it may not close, after Escape and after a click beside it."""

_ENTER: Final = "(event) => { if (!(event.isComposing || event.repeat)) emit() }"

_UNDECIDED: Final = "The nodes did not confirm this, so it may have happened. Send it again: it happens at most once."
_ADVICE: Final = {
    Reason.LEASE_HELD: "Try again later.",
    Reason.SCHEMA_VIOLATION: "Correct the value.",
    Reason.BRANCH_EXISTS: "Choose another name.",
    Reason.INVALID_NAME: "Choose another name.",
    Reason.TOO_LARGE: "Make smaller changes, or fork in place of a rollback.",
}
"""In place of the client's advice, which is for programs."""

_open: Final[dict[View, ActionDialog]] = {}
"""The dialog of each page that has one."""


def name_of(agent: Agent) -> str:
    """Return an agent's name for a sentence, with its branch."""
    return formats.line(agent.name if agent.branch == "main" else f"{agent.name} (branch {agent.branch})")


def open_dialog(view: View, agent: str | None, action: Callable[[ActionDialog], Awaitable[str]]) -> None:
    """Run an action in a new dialog, unless the page has one. The action returns a sentence on what it did.

    The dialog closes if `agent` is deleted. An action on many agents names none.
    """
    if view in _open:
        return
    with view.root:  # the row of the button may be drawn again meanwhile
        holder = ui.element().classes("hidden")
    seen = next(iter(view.client.session), None)  # so that no deletion since the page's last read is missed
    with holder:
        _open[view] = dialog = ActionDialog(view, holder)
        task = view.spawn(dialog.run(action))
        task.add_done_callback(lambda _: _open.pop(view))
        if agent is not None:
            watch = view.watch(
                lambda event: dialog.drop() if isinstance(event, DeletedEvent) else None, agent=agent, after=seen
            )
            task.add_done_callback(lambda _: watch.cancel())


def drop_dialog(view: View) -> None:
    """Close the dialog of a page, if it has one, because its agent is gone."""
    if view in _open:
        _open[view].drop()


class ActionDialog:
    """A heading, `body`, a place for errors, and buttons."""

    def __init__(self, view: View, holder: ui.element) -> None:
        self.view = view
        self._paused: list[Agent] = []
        self._inputs: list[ui.textarea | ui.input | ui.radio] = []
        self._task: asyncio.Task[object] | None = None
        self._has_typed = False
        self._enter: Callable[[], object] | None = None
        with ui.dialog().props("no-backdrop-dismiss no-esc-dismiss") as self._dialog, ui.card() as self._card:
            self._card.classes("ts-dialog ts-action").props("tabindex=-1")
            self._heading = heading("").classes("ts-text")
            self.body = ui.element().classes("ts-stack ts-action-body")
            self.notice = Notice()
            self._status = muted("").props("role=status")
            with ui.element().classes("ts-row ts-notice").props("role=alertdialog") as self._discard:
                ui.label("Discard what you have typed?").classes("q-mr-auto")
                ui.button("Keep editing", on_click=lambda: self._discard.set_visibility(False)).props("outline")
                ui.button("Discard", on_click=self._leave)
            self._discard.visible = False
            with ui.element().classes("ts-row justify-end"):
                self._cancel = ui.button("Cancel", on_click=self._dialog.close).props("flat")
                self._buttons = ui.element().classes("ts-row")
        self.set_status("Reading…", may_close=True)  # large states take seconds
        self._dialog.on_value_change(lambda event: None if event.value else self._stop())
        self._dialog.on("shake", self._escape, js_handler=_ESCAPE)
        self._dialog.on("hide", lambda: self._delete(holder))  # only then has the focus returned

    async def run(self, action: Callable[[ActionDialog], Awaitable[str]]) -> None:
        """Show the dialog while the action runs, and end the pauses that it has taken."""
        self._task = asyncio.current_task()
        try:
            with self.body:
                self._dialog.open()
                outcome = await action(self)
            ui.notify(formats.line(outcome, limits.TEXT_CHARS), classes="ts-text", group=False)
        except TallystickError as error:
            self._release()
            self._show(error)
            await self.ask({})
        finally:
            self._task = None
            self._release()
            if not self._dialog.is_deleted:
                self._dialog.close()

    def drop(self) -> None:
        """End the action and remove all that it has shown, since the agent may have been erased."""
        if self._task is not None and not self._task.cancelling():
            self._stop()
            self.body.clear()
            self.notice.clear()
            with self.view.root:
                ui.notify("The dialog was closed, because its agent was deleted or may no longer be read.")

    def title(self, question: str) -> None:
        """Set the heading."""
        self._heading.text = self._dialog.props["aria-label"] = formats.line(question, 2 * limits.LINE_CHARS)

    def field(self, label: str, value: str = "", *, rows: int = 1, mono: bool = False) -> ui.input | ui.textarea:
        """Draw a field for text. If it has one row and is the only input, Enter chooses the only button."""
        made = ui.input(label, value=value) if rows == 1 else ui.textarea(label, value=value).props(f"rows={rows}")
        made.props("outlined dense stack-label spellcheck=false autocapitalize=off")
        made.props["autofocus"] = all(each.is_deleted or isinstance(each, ui.radio) for each in self._inputs)
        made.on_value_change(self._note_typing)
        if rows == 1:
            made.on("keydown.enter", lambda: self._enter and self._enter(), js_handler=_ENTER)
        self._inputs.append(made.classes("ts-mono" if mono else ""))
        return made

    def options(self, label: str, choices: list[str], chosen: int | None = None) -> ui.radio:
        """Draw choices. The value is the index of the chosen one."""
        made = ui.radio(dict(enumerate(choices)), value=chosen).props("dense").classes("q-gutter-y-sm")
        made.props["aria-label"] = label
        made.on_value_change(self.notice.clear)
        self._inputs.append(made)
        return made

    async def ask[T](self, choices: Mapping[str, Callable[[], Awaitable[T]]], *, back: str = "Cancel") -> T:
        """Offer buttons, the main one last. Call the chosen function until it returns, and show its errors.

        After `Undecided`, only the same can be sent again. `back` is the label of the button that closes the dialog.
        """
        self._cancel.text = back if choices else "Close"
        self.set_status("", may_close=True)
        is_undecided = False
        while True:
            label = await self._click(list(choices))
            self.notice.clear()
            self._enable_inputs(enabled=False)  # they then ignore the browser, so a retry sends the same
            try:
                with self._working("Working…", may_close=False):
                    return await choices[label]()
            except Undecided:
                choices = {"Send again": choices[label]}
                self._cancel.text = "Close"
                is_undecided = True
                self.notice.show(_UNDECIDED)
            except TallystickError as error:
                self._show(error)
                self._enable_inputs(enabled=not is_undecided)

    async def pause(self, agent: Agent) -> Agent:
        """Pause an agent until the dialog closes, and return the object that can write."""
        if agent not in self._paused:
            self._paused.append(agent)
        with self._working("Waiting for the agent to finish its step…", may_close=True):
            return await PAUSES.acquire(self.view.clients, agent, self)

    @contextlib.contextmanager
    def _working(self, status: str, *, may_close: bool) -> Iterator[None]:
        before = self._status.text, self._cancel.enabled
        self.set_status(status, may_close=may_close)
        try:
            yield
        finally:
            self.set_status(before[0], may_close=before[1])

    def set_status(self, status: str, *, may_close: bool) -> None:
        """Say what is in progress. A write that is on its way cannot be cancelled, so the dialog then stays."""
        if not self._dialog.is_deleted:
            self._status.text, self._status.visible = status, bool(status)
            self._cancel.enabled = may_close
            self._dialog.props["persistent"] = not may_close

    async def _click(self, labels: list[str]) -> str:
        clicked: asyncio.Future[str] = asyncio.get_running_loop().create_future()

        def choose(label: str) -> None:
            if not clicked.done():
                clicked.set_result(label)

        with self._buttons.clear():
            buttons = [ui.button(label).props("" if label == labels[-1] else "outline") for label in labels]
        for button in buttons:
            button.on("click", partial(choose, button.text), js_handler=_SINGLE_CLICK)
        is_simple = len(labels) == sum(not each.is_deleted for each in self._inputs) == 1
        self._enter = partial(choose, labels[0]) if is_simple else None
        label = await clicked
        self._discard.visible = False
        ui.run_javascript(f"getHtmlElement({self._card.id})?.focus()")  # a disabled button would lose it to the page
        for button in buttons:
            button.disable()
        return label

    def _note_typing(self) -> None:
        self._has_typed, self._discard.visible = True, False

    def _escape(self) -> None:
        if self._has_typed and self._cancel.enabled:
            self._discard.visible = not self._discard.visible
        else:
            self._leave()

    def _leave(self) -> None:
        if self._cancel.enabled:
            self._dialog.close()

    def _enable_inputs(self, *, enabled: bool) -> None:
        self._inputs = [each for each in self._inputs if not each.is_deleted]
        for each in self._inputs:
            each.enabled = enabled

    def _show(self, error: TallystickError) -> None:
        if isinstance(error, NotSent):
            self.notice.show(error.message)
        elif error.reason in _ADVICE:
            self.notice.show(f"{error.message[:1].upper()}{error.message[1:].rstrip('.')}. {_ADVICE[error.reason]}")
        else:
            self.notice.show(error)

    def _release(self) -> None:
        while self._paused:
            PAUSES.release(self._paused.pop(), self)

    def _delete(self, holder: ui.element) -> None:
        for each in (self._dialog, holder):
            if not each.is_deleted:
                each.delete()

    def _stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
