"""The overview page."""

from __future__ import annotations

from nicegui import ui

from tallystick_node.console.overview.agents import AgentsCard
from tallystick_node.console.overview.contexts import ContextsCard
from tallystick_node.console.overview.namespaces import draw_namespaces
from tallystick_node.console.overview.nodes import draw_nodes
from tallystick_node.console.overview.questions import QuestionsCard
from tallystick_node.console.view import View


def overview_page(view: View) -> None:
    """Draw the overview of `view.namespace`. Each part reads by itself, so one that is denied stops no other."""
    draw_namespaces(view)
    with ui.element().classes("ts-columns ts-overview"):
        with ui.element().classes("ts-stack"):
            QuestionsCard(view)
            AgentsCard(view)
        with ui.element().classes("ts-stack"):
            ContextsCard(view)
            draw_nodes(view)
