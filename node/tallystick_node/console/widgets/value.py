"""A JSON value of any size as a tree."""

from __future__ import annotations

from typing import Final

from nicegui import events, ui

from tallystick import JSON
from tallystick_node.console.widgets.value_rows import ValueRows

_ROW: Final = """
<div class="ts-text ts-mono"><span v-if="props.node.name" class="ts-key"><bdi>{{ props.node.name }}</bdi>: </span><bdi
  :class="{'ts-more': props.node.more, 'ts-muted': props.node.open}">{{ props.node.text }}</bdi></div>
"""


class JsonValue:
    """Draws a value. The browser gets only the rows that are open, as text.

    Args:
        open_levels: levels of small objects and lists that are open at first.
    """

    def __init__(self, value: JSON, *, open_levels: int = 2) -> None:
        self._rows = ValueRows(open_levels)
        self.tree = ui.tree([], label_key="text", on_expand=self._on_expand)
        self.tree.classes("ts-value").props("dense no-connectors no-transition")
        self.tree.add_slot("default-header", _ROW)
        self.set(value)

    def set(self, value: JSON) -> None:
        """Show another value. Parts with the same keys stay open."""
        self._value = value
        self.tree.props["nodes"] = self._rows.rows(value)
        self.tree.props["expanded"] = list(self._rows.open_ids)
        self.tree.update()

    def _on_expand(self, event: events.ValueChangeEventArguments[list[str]]) -> None:
        self._rows.set_open(event.value)
        self.set(self._value)
