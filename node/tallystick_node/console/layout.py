"""The frame around all pages: their routes, the header, the colours, and the choice between light and dark."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from importlib import resources
from typing import Final

from nicegui import Client, PageArguments, ui

from tallystick_node.console import limits, paths
from tallystick_node.console.agent.page import agent_page
from tallystick_node.console.clients import Clients
from tallystick_node.console.context.page import context_page
from tallystick_node.console.formats import line
from tallystick_node.console.overview import overview_page
from tallystick_node.console.runs_page import RunsPage
from tallystick_node.console.view import Settings, View
from tallystick_node.console.widgets import Notice

_FOCUS_PAGE: Final = "Vue.nextTick(() => document.querySelector('.ts-page')?.focus({preventScroll: true}))"

_PAGES: Final[Mapping[str, Callable[[View], object]]] = {
    paths.OVERVIEW: overview_page,
    paths.RUNS: RunsPage,
    paths.AGENT: agent_page,
    paths.CONTEXT: context_page,
}
"""Each page draws at once, and reads in `View.keep`."""

ICON: Final = (
    '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 32 32"><rect width="32" height="32" rx="7" fill="#2b5fc7"/>'
    '<path d="M9 8v16M16 8v16M23 8v16M5 21l22-10" stroke="#fff" stroke-width="2.5" stroke-linecap="round"/></svg>'
)

_STYLESHEET: Final = resources.files(__package__).joinpath("console.css").read_text(encoding="utf-8")
_SWITCH_THEME: Final = "() => { Quasar.Dark.toggle(); localStorage.setItem('tallystick-dark', Quasar.Dark.isActive) }"
_RESTORE_THEME: Final = """<script>addEventListener('DOMContentLoaded', () => {
  const dark = localStorage.getItem('tallystick-dark');
  if (dark) Quasar.Dark.set(dark == 'true');
})</script>"""
"""Runs before the content is painted, which may be long before the tab is connected."""


async def draw_layout(clients: Clients, settings: Settings) -> None:
    """Draw the content of a new tab."""
    _apply_theme()
    connected = sum(tab.has_socket_connection for tab in Client.instances.values())
    if connected >= limits.TABS or len(Client.instances) > limits.PAGE_LOADS:
        Notice().show(f"This console serves {limits.TABS} tabs at once. Close one, wait a moment, and reload.")
        return
    with ui.element("header").classes("ts-header"):
        trail = ui.element("nav").classes("ts-trail").props('aria-label="Location"')
        links = ui.element().classes("text-no-wrap")
        if settings.read_only:
            ui.label("Read-only").classes("ts-tag")
        _theme_button()
    first: list[View] = []

    def route(page: Callable[[View], object]) -> Callable[[PageArguments], None]:
        def draw(arguments: PageArguments) -> None:
            view = View(clients, settings, arguments)
            _draw_trail(trail, links, view)
            with view.root:
                page(view)
            view.root.props("tabindex=-1")
            if view.root.client.sub_pages_router.is_initial_request:
                first.append(view)
            else:  # the link that had the focus is gone
                ui.run_javascript(_FOCUS_PAGE)

        return draw

    ui.sub_pages({path: route(page) for path, page in _PAGES.items()}).classes("ts-main")
    if first and first[0].is_sent_with_content:
        await first[0].wait_for_reads(limits.FIRST_READS_S)


def _draw_trail(trail: ui.element, links: ui.element, view: View) -> None:
    name = view.query.get("name", "")
    with trail.clear():
        ui.link("Tallystick", paths.overview_path(view.namespace)).classes("ts-brand")
        ui.link(line(view.namespace), paths.overview_path(view.namespace))
        if name:
            ui.label(line(name))
    with links.clear():
        ui.link("All runs", paths.runs_path(view.namespace))
    ui.page_title(" · ".join(line(part) for part in (name, view.namespace, "Tallystick") if part))


def _apply_theme() -> None:
    """Give the current tab the console's look. It is light or dark as the system is, or as was last chosen."""
    ui.add_css(_STYLESHEET)
    ui.colors(primary="#2b5fc7", negative="#b3261e", positive="#1a7340", warning="#8a5a00", dark="#1b1f26")
    ui.add_head_html(_RESTORE_THEME)


def _theme_button() -> None:
    """Draw the button that switches between light and dark."""
    button = ui.button(icon="contrast", color=None).props('flat round dense aria-label="Switch between light and dark"')
    button.on("click", js_handler=_SWITCH_THEME)
