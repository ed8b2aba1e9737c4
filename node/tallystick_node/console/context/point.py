"""The content of a context after an update or in a named version, and its differences."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

from nicegui import ui

from tallystick.contexts import StoredContext
from tallystick.history import StateChange, diff
from tallystick_node.console.context.document import Document
from tallystick_node.console.context.reading import Numbering, Root, numbered, read_roots
from tallystick_node.console.view import Job, View
from tallystick_node.console.widgets.difference import difference
from tallystick_node.console.widgets.text import card, heading, muted

_CONTENT: Final = "Content"
_UPDATE: Final = "Its change"
_TO_NOW: Final = "Difference to now"


class PointCard:
    """One point: the number of an update in `numbering`, or the name of a version. Each tab reads when it is chosen."""

    def __init__(
        self, view: View, stored: StoredContext, at: int | str, numbering: Numbering, close: Callable[[], object]
    ) -> None:
        self.at = at
        self._view, self._stored, self._numbering = view, stored, numbering
        self._job: Job | None = None
        with card().classes("ts-point").props('tabindex=-1 aria-label="Earlier content"') as self.card:
            with ui.element().classes("ts-row justify-between no-wrap"):
                heading(f"Version {at}" if isinstance(at, str) else f"After update #{at:,}").classes("ts-text")
                ui.button("Back to now", on_click=close).props("flat dense no-wrap")
            self._tabs = ui.tabs(value=_CONTENT, on_change=self._open)  # type: ignore[arg-type]  # it takes names too
            with self._tabs.props("dense align=left narrow-indicator breakpoint=0").classes("ts-tabs"):
                for name in (_CONTENT, _TO_NOW) if isinstance(at, str) else (_CONTENT, _UPDATE, _TO_NOW):
                    ui.tab(name)
            self._body = ui.element().classes("ts-tight")
        self._open()
        focus(self.card)

    def delete(self) -> None:
        """Remove the card, and end its read."""
        if self._job is not None:
            self._job.cancel()
        self.card.delete()

    def _open(self) -> None:
        if self._job is not None:
            self._job.cancel()
        with self._body.clear():
            self._job = self._view.keep(self._read)
            self._loading = muted("Loading…")

    async def _read(self) -> None:
        loading = self._loading
        try:
            if self._tabs.value == _CONTENT:
                roots = await self._roots(self.at)
                Document(self._view, self._stored).show(roots)
            elif self._tabs.value == _UPDATE and isinstance(self.at, int):
                difference(await _changes(await self._roots(self.at - 1), await self._roots(self.at)))
            else:
                difference(await _changes(await self._roots(self.at), await read_roots(self._stored)))
                ui.button("Compare again", on_click=self._open).props("flat dense").classes("self-start")
        finally:
            loading.visible = False

    async def _roots(self, at: int | str) -> dict[str, Root]:
        if isinstance(at, str):
            return await read_roots(self._stored, at)
        async with numbered(self._stored, self._numbering):
            return await read_roots(self._stored, at)


async def _changes(before: Mapping[str, Root], after: Mapping[str, Root]) -> list[StateChange]:
    old = {name: root.value for name, root in before.items() if root != after.get(name)}
    new = {name: root.value for name, root in after.items() if root != before.get(name)}
    return await asyncio.to_thread(diff, old, new)


def focus(element: ui.element) -> None:
    """Move the focus to an element once it is drawn. On a narrow screen that also scrolls to it."""
    element.client.run_javascript(f"setTimeout(() => getHtmlElement({element.id})?.focus(), 100)")
