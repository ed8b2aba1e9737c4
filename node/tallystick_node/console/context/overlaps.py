"""The concurrent edits of one place."""

from __future__ import annotations

from nicegui import ui

from tallystick.contexts import Overlap, StoredContext
from tallystick_node.console import formats, limits
from tallystick_node.console.context import wording
from tallystick_node.console.context.authors import byline
from tallystick_node.console.context.paging import paged_rows
from tallystick_node.console.context.reading import Head, read_overlaps
from tallystick_node.console.view import View
from tallystick_node.console.widgets.text import card, muted, text


class OverlapsCard:
    """The newest overlaps, each with both values and their authors."""

    def __init__(self, view: View, stored: StoredContext, head: Head) -> None:
        self._stored, self._head = stored, head
        self._shown: Head | None = None
        with card("Overlaps"):
            self.job = view.keep(self._read, every_s=limits.SLOW_REFRESH_S)
            self._remark = muted("Loading…")
            self._rows = paged_rows("overlaps", limits.OVERLAPS, _draw)

    def set_head(self, head: Head) -> None:
        """Show the overlaps of this state at the next read."""
        self._head = head

    async def _read(self) -> None:
        if (head := self._head) == self._shown:
            return
        overlaps, more = await read_overlaps(self._stored, head)
        self._shown = head
        self._rows.set(overlaps)
        if more:
            self._remark.text = f"The newest {len(overlaps)}. `tallystick context overlaps` lists all."
        elif overlaps:
            self._remark.text = "Edits of one place whose authors had not seen each other's edit, newest first."
        else:
            self._remark.text = "No concurrent edits of the same place were found."


def _draw(stored: Overlap) -> None:
    overlap = wording.plain_overlap(stored)
    with ui.element().classes("ts-tight"):
        with ui.element().classes("ts-row"):
            text(formats.line(overlap.path) or "place not recorded", mono=True)
            muted(wording.overlap_kind(overlap))
        with ui.element().classes("ts-pair"):
            for edit, value in zip((overlap.first, overlap.second), wording.overlap_values(overlap), strict=True):
                with ui.element().classes("ts-quote"):
                    text(value, mono=True)
                    byline(edit)
