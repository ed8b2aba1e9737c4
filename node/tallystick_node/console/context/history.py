"""The updates and the named versions of a context, and the concurrent edits of one place."""

from __future__ import annotations

from collections.abc import Callable

from nicegui import ui

from tallystick import Consistency
from tallystick.contexts import Edit, Overlap, StoredContext, Version
from tallystick_node.console import formats, limits
from tallystick_node.console.clients import first_items
from tallystick_node.console.context import wording
from tallystick_node.console.context.authors import byline, edit_time
from tallystick_node.console.context.reading import Head, Numbering, read_overlaps, read_updates
from tallystick_node.console.view import View
from tallystick_node.console.widgets import KeyedRows, card, muted, paged_rows, text


class HistoryCard:
    """A page of updates, newest first. It follows new ones until a person pages, pauses or chooses one."""

    def __init__(self, view: View, stored: StoredContext, choose: Callable[[int, Numbering], None]) -> None:
        self._stored, self._choose = stored, choose
        self._head: Head | None = None
        self._held: int | None = None
        self._shown: tuple[Numbering, int, int] | None = None
        with card("History"):
            self.job = view.keep(self._read)
            self._remark = muted("Loading…")
            self._rows: KeyedRows[tuple[Edit, Numbering]] = KeyedRows(self._draw)
            self._rows.box.classes("ts-updates")
            with ui.element().classes("ts-row"):
                self._follow = ui.button("Pause", on_click=self._toggle).props("flat dense")
                self._newer = ui.button("Newer", on_click=lambda: self._turn(limits.UPDATES)).props("flat dense")
                self._older = ui.button("Older", on_click=lambda: self._turn(-limits.UPDATES)).props("flat dense")
                self._number = ui.input(placeholder="Go to number").classes("q-ml-auto").style("width: 130px")
                self._number.props('dense outlined inputmode=numeric maxlength=15 aria-label="Go to number"')
                self._number.on("keydown.enter", self._go)

    def set_head(self, head: Head) -> None:
        """Show the updates of this state. Rows with the numbers of another log are removed at once."""
        if self._head is not None and self._head.numbering != head.numbering:
            self._held = self._shown = None
            self._rows.show({})
        self._head = head
        self.job.again()

    def _hold(self, newest: int | None) -> None:
        self._held = newest
        self.job.again()

    def _toggle(self) -> None:
        self._hold(self._shown[1] if self._held is None and self._shown is not None else None)

    def _turn(self, step: int) -> None:
        if self._head is not None and self._shown is not None:
            newest = self._shown[1] + step
            self._hold(None if newest >= self._head.last else newest)

    def _go(self) -> None:
        typed = (self._number.value or "").replace(",", "").strip(" #")
        if self._head is not None and typed.isdecimal():
            self._hold(min(int(typed), self._head.last))
            self._choose(int(typed), self._head.numbering)

    async def _read(self) -> None:
        if (head := self._head) is None:
            return
        newest = head.last if self._held is None else min(max(self._held, head.first), head.last)
        if (head.numbering, newest, head.first) != self._shown:
            edits = await read_updates(self._stored, head, newest)
            if self._head is None or self._head.numbering != head.numbering:
                return
            self._rows.show({edit.number: (edit, head.numbering) for edit in edits})
            self._shown = head.numbering, newest, head.first
        self._follow.text = "Pause" if self._held is None else "Follow"
        self._newer.enabled, self._older.enabled = newest < head.last, newest - limits.UPDATES >= head.first
        kept = f"Updates {head.first:,} to {head.last:,}, as node {head.numbering.node_id} numbers them."
        self._remark.text = kept if head.last >= head.first else "No updates yet."

    def _draw(self, row: tuple[Edit, Numbering]) -> None:
        edit, numbering = row

        def choose() -> None:
            self._hold(self._shown[1] if self._shown else None)
            self._choose(edit.number, numbering)

        with ui.element().classes("ts-update"):
            button = ui.button(f"#{edit.number:,}", on_click=choose).props("flat dense align=left")
            button.props["aria-label"] = f"Update {edit.number}"
            byline(edit, with_time=False)
            edit_time(edit)
        if edit.flags:
            text(formats.line("; ".join(edit.flags))).classes("ts-warn")


class VersionsCard:
    """The named versions, newest first."""

    def __init__(self, view: View, stored: StoredContext, choose: Callable[[str], None]) -> None:
        self._stored, self._choose = stored, choose
        with card("Named versions"):
            self.job = view.keep(self._read, every_s=limits.SLOW_REFRESH_S)
            self._rows = paged_rows("versions", limits.VERSIONS, self._draw)
            self._remark = muted("Loading…")

    async def _read(self) -> None:
        versions, more = await first_items(self._stored.versions(consistency=Consistency.LOCAL), limits.VERSIONS_READ)
        self._rows.set(sorted(versions, key=lambda version: version.time_unix_ms, reverse=True))
        self._remark.visible = more or not versions
        self._remark.text = (
            f"These are the first {len(versions)} by name. `tallystick context versions` lists all."
            if more
            else "No version was saved."
        )

    def _draw(self, version: Version) -> None:
        with ui.element().classes("ts-row justify-between"):
            button = ui.button(formats.line(version.name), on_click=lambda: self._choose(version.name))
            button.props("flat dense align=left").classes("ts-text")
            muted(f"{wording.actor(version.actor)}, {wording.short_time(version.time)}")


class OverlapsCard:
    """The newest overlaps, each with both values and their authors."""

    def __init__(self, view: View, stored: StoredContext, head: Head) -> None:
        self._stored, self._head = stored, head
        self._shown: Head | None = None
        with card("Overlaps"):
            self.job = view.keep(self._read, every_s=limits.SLOW_REFRESH_S)
            self._remark = muted("Loading…")
            self._rows = paged_rows("overlaps", limits.OVERLAPS, _draw_overlap)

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


def _draw_overlap(stored: Overlap) -> None:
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
