"""The dialog that asks before an action."""

from __future__ import annotations

from collections.abc import Callable

from nicegui import ui

from tallystick_node.console.formats import line
from tallystick_node.console.widgets.text import heading, text


async def confirm(
    question: str, effect: str, action: str, *, details: Callable[[], object] | None = None, danger: bool = False
) -> bool:
    """Ask once, and return whether the person agreed. Escape, Cancel and leaving the page mean no.

    Args:
        question: the heading, such as "Roll back to seq 7?".
        effect: a sentence that says what will happen.
        action: the word on the button.
        details: draws more, such as a difference.
        danger: the action removes something.
    """
    with ui.dialog() as dialog, ui.card().classes("ts-dialog"):
        dialog.props["aria-label"] = line(question)
        heading(question).classes("ts-text")
        text(effect)
        if details is not None:
            details()
        with ui.element().classes("ts-row justify-end"):
            ui.button("Cancel", on_click=dialog.close).props("flat autofocus")
            ui.button(action, color="negative" if danger else "primary", on_click=lambda: dialog.submit(result=True))
    dialog.on("hide", dialog.delete)  # only then has the focus returned
    return await dialog is True
