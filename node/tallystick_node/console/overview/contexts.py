"""The shared contexts of a namespace."""

from __future__ import annotations

from nicegui import ui

from tallystick_node.console import limits, paths
from tallystick_node.console.formats import line
from tallystick_node.console.overview.first_items import first_items
from tallystick_node.console.overview.search import search_field
from tallystick_node.console.view import View
from tallystick_node.console.widgets.keyed_rows import KeyedRows
from tallystick_node.console.widgets.text import card, link, muted


class ContextsCard:
    """The first contexts by name; a search once there are more."""

    def __init__(self, view: View) -> None:
        self._view = view
        with card("Contexts"):
            job = view.keep(self._read, every_s=limits.SLOW_REFRESH_S)
            self._search = search_field("Context name begins with", "", job.again)
            self._search.visible = False
            self._rows = KeyedRows(self._draw)
            self._remark = muted("Loading…").classes("ts-remark")

    async def _read(self) -> None:
        prefix = self._search.value or ""
        contexts, has_more = await first_items(self._view.client.contexts(prefix=prefix), limits.CONTEXTS)
        self._rows.show({context.name: (context.name, context.actor) for context in contexts})
        self._search.visible |= has_more
        self._remark.visible = has_more or not contexts
        if has_more:
            self._remark.text = f"These are the first {len(contexts)}. Search for others."
        else:
            self._remark.text = "No context has such a name." if prefix else "This namespace has no shared context."

    def _draw(self, context: tuple[str, str]) -> None:
        name, actor = context
        with ui.element().classes("ts-row justify-between"):
            link(name, paths.context_path(self._view.namespace, name))
            if actor:
                muted(f"created by {line(actor, 40)}")
