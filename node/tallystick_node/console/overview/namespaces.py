"""The title of the overview, with the way to other namespaces."""

from __future__ import annotations

from nicegui import ui

from tallystick_node.console import limits, paths
from tallystick_node.console.overview.first_items import first_items
from tallystick_node.console.view import View
from tallystick_node.console.widgets.notice import Notice
from tallystick_node.console.widgets.text import link, muted, title


def draw_namespaces(view: View) -> None:
    """Draw the name of this namespace, and links to the others."""
    with ui.element().classes("ts-row items-baseline"):
        title(view.namespace)
        ui.space()
        links = ui.element("nav").classes("ts-row ts-namespaces").props('aria-label="Other namespaces"')
    with ui.element().classes("hidden"):
        notice = Notice()  # the parts below show the same error
    shown: object = None

    async def read() -> None:
        nonlocal shown
        names, has_more = await first_items(view.client.namespaces(), limits.NAMESPACES)
        others = [name for name in names if name != view.namespace]
        if shown != (others, has_more):
            shown = others, has_more
            with links.clear():
                _draw_others(others, has_more=has_more)

    view.keep(read, every_s=limits.SLOW_REFRESH_S, notice=notice)


def _draw_others(names: list[str], *, has_more: bool) -> None:
    if len(names) > limits.NAMESPACE_LINKS:
        choice = ui.select(
            names,
            label="Other namespace",
            with_input=True,
            new_value_mode="add-unique" if has_more else None,
            on_change=lambda event: ui.navigate.to(paths.overview_path(event.value)),
        )
        choice.props("dense outlined options-dense")
    elif names:
        muted("Other namespaces:")
        for name in names:
            link(name, paths.overview_path(name))
