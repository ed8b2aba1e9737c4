"""The frame around all pages: the header, and the place where a page is drawn."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from nicegui import Client, PageArguments, ui

from tallystick_node.console import limits, paths, theme
from tallystick_node.console.clients import Clients
from tallystick_node.console.formats import line
from tallystick_node.console.routes import PAGES
from tallystick_node.console.view import Settings, View
from tallystick_node.console.widgets.notice import Notice

_FOCUS_PAGE: Final = "Vue.nextTick(() => document.querySelector('.ts-page')?.focus({preventScroll: true}))"


async def draw_layout(clients: Clients, settings: Settings) -> None:
    """Draw the content of a new tab."""
    theme.apply()
    connected = sum(tab.has_socket_connection for tab in Client.instances.values())
    if connected >= limits.TABS or len(Client.instances) > limits.PAGE_LOADS:
        Notice().show(f"This console serves {limits.TABS} tabs at once. Close one, wait a moment, and reload.")
        return
    with ui.element("header").classes("ts-header"):
        trail = ui.element("nav").classes("ts-trail").props('aria-label="Location"')
        if settings.read_only:
            ui.label("Read-only").classes("ts-tag")
        theme.switch_button()
    first: list[View] = []

    def route(page: Callable[[View], None]) -> Callable[[PageArguments], None]:
        def draw(arguments: PageArguments) -> None:
            view = View(clients, settings, arguments)
            _draw_trail(trail, view)
            with view.root:
                page(view)
            view.root.props("tabindex=-1")
            if view.root.client.sub_pages_router.is_initial_request:
                first.append(view)
            else:  # the link that had the focus is gone
                ui.run_javascript(_FOCUS_PAGE)

        return draw

    ui.sub_pages({path: route(page) for path, page in PAGES.items()}).classes("ts-main")
    if first and first[0].is_sent_with_content:
        await first[0].wait_for_reads(limits.FIRST_READS_S)


def _draw_trail(trail: ui.element, view: View) -> None:
    name = view.query.get("name", "")
    with trail.clear():
        ui.link("Tallystick", paths.overview_path(view.namespace)).classes("ts-brand")
        ui.link(line(view.namespace), paths.overview_path(view.namespace))
        if name:
            ui.label(line(name))
    ui.page_title(" · ".join(line(part) for part in (name, view.namespace, "Tallystick") if part))
