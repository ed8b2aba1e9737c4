"""The field for a name prefix."""

from __future__ import annotations

from collections.abc import Callable

from nicegui import ui


def search_field(label: str, prefix: str, on_change: Callable[[], object]) -> ui.input:
    """Draw the field. Its value is None after it was cleared."""
    field = ui.input(placeholder=label, value=prefix, on_change=lambda _: on_change())
    field.props("dense outlined clearable maxlength=200 spellcheck=false autocapitalize=off")
    field.props["aria-label"] = label
    with field.add_slot("prepend"):
        ui.icon("search", size="xs")
    return field
