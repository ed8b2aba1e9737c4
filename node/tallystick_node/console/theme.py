"""Colours, the stylesheet, and the choice between light and dark."""

from __future__ import annotations

from importlib import resources
from typing import Final

from nicegui import ui

ICON: Final = (
    '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 32 32"><rect width="32" height="32" rx="7" fill="#2b5fc7"/>'
    '<path d="M9 8v16M16 8v16M23 8v16M5 21l22-10" stroke="#fff" stroke-width="2.5" stroke-linecap="round"/></svg>'
)

_STYLESHEET: Final = resources.files(__package__).joinpath("console.css").read_text(encoding="utf-8")
_SWITCH: Final = "() => { Quasar.Dark.toggle(); localStorage.setItem('tallystick-dark', Quasar.Dark.isActive) }"
_RESTORE: Final = """<script>addEventListener('DOMContentLoaded', () => {
  const dark = localStorage.getItem('tallystick-dark');
  if (dark) Quasar.Dark.set(dark == 'true');
})</script>"""
"""Runs before the content is painted, which may be long before the tab is connected."""


def apply() -> None:
    """Give the current tab the console's look. It is light or dark as the system is, or as was last chosen."""
    ui.add_css(_STYLESHEET)
    ui.colors(primary="#2b5fc7", negative="#b3261e", positive="#1a7340", warning="#8a5a00", dark="#1b1f26")
    ui.add_head_html(_RESTORE)


def switch_button() -> None:
    """Draw the button that switches between light and dark."""
    button = ui.button(icon="contrast", color=None).props('flat round dense aria-label="Switch between light and dark"')
    button.on("click", js_handler=_SWITCH)
