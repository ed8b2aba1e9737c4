"""The agent page."""

from __future__ import annotations

from tallystick_node.console.view import View
from tallystick_node.console.widgets.text import card, title
from tallystick_node.console.widgets.value import JsonValue


def agent_page(view: View) -> None:
    """Draw the agent of the address that `paths.agent_path` makes."""
    name = view.query.get("name", "")
    title(name)

    async def read() -> None:
        JsonValue((await view.client.agent(name, branch=view.query.get("branch", "main")).read()).state)

    with card("Content"):
        view.keep(read)
