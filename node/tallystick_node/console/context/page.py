"""The context page."""

from __future__ import annotations

from tallystick_node.console.view import View
from tallystick_node.console.widgets.text import card, title
from tallystick_node.console.widgets.value import JsonValue


def context_page(view: View) -> None:
    """Draw the context of the address that `paths.context_path` makes."""
    name = view.query.get("name", "")
    title(name)

    async def read() -> None:
        JsonValue(await view.client.stored_context(name).to_json())

    with card("Content"):
        view.keep(read)
