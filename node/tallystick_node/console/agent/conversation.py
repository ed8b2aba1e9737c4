"""The messages of a framework's thread or session, above its stored state."""

from __future__ import annotations

from nicegui import ui

from tallystick import JSON, TallystickError
from tallystick.integrations._conversations import conversation_of
from tallystick_node.console import limits
from tallystick_node.console.agent.visit import Visit
from tallystick_node.console.widgets.text import heading, muted, tag, text


async def draw_conversation(visit: Visit, box: ui.element, state: JSON, seq: int) -> None:
    """Fill the box with the conversation of a state, or hide it if there is none."""
    try:
        found = await conversation_of(visit.view.client, visit.agent, state, seq, limits.CONVERSATION_MESSAGES)
    except TallystickError as error:
        with box.clear():
            muted(f"The conversation cannot be read: {error}")
        box.visible = True
        return
    box.clear()
    box.visible = found is not None
    if found is None:
        return
    with box:
        heading(f"Conversation of {found.framework}")
        if found.note:
            muted(found.note)
        if found.has_earlier:
            muted("Earlier messages are left out. Select an earlier point, or use tallystick agent conversation.")
        values = list(found.values.items())[: limits.CONVERSATION_MESSAGES]
        parts = [(each.heading, each.text) for each in found.messages]
        for words, content in parts + [(f"value of {name}", value) for name, value in values]:
            with ui.element().classes("ts-row"):
                tag(words, "good" if words == "user" else "")
            text(content)
        heading("Stored state")
