"""The overview page."""

from __future__ import annotations

from tallystick_node.console import paths
from tallystick_node.console.view import View
from tallystick_node.console.widgets.text import card, link, title


def overview_page(view: View) -> None:
    """Draw the overview of `view.namespace`."""
    title(view.namespace)

    async def read() -> None:
        shown = 0
        async for agent in view.client.agents():
            link(agent.name, paths.agent_path(view.namespace, agent.name))
            if (shown := shown + 1) == 50:
                break

    with card("Agents"):
        view.keep(read)
