"""The context page: the document, who is there, its history and its overlaps."""

from __future__ import annotations

from nicegui import ui

from tallystick import NotFound
from tallystick.contexts import StoredContext
from tallystick_node.console import formats, limits
from tallystick_node.console.context import wording
from tallystick_node.console.context.document import Document
from tallystick_node.console.context.history import HistoryCard, VersionsCard
from tallystick_node.console.context.overlaps import OverlapsCard
from tallystick_node.console.context.point import PointCard, focus
from tallystick_node.console.context.presence import PresenceCard
from tallystick_node.console.context.reading import Head, Numbering, read_head, read_roots
from tallystick_node.console.view import View
from tallystick_node.console.widgets.notice import Notice
from tallystick_node.console.widgets.text import card, muted, title


def context_page(view: View) -> None:
    """Draw the context of the address that `paths.context_path` makes; `at` with `log`, or `version`, is a point."""
    _Page(view)


class _Page:
    """Asks a node for the context's state, and draws the parts again for each context that has had the name."""

    def __init__(self, view: View) -> None:
        self._view, self._name = view, view.query.get("name", "")
        self._head: Head | None = None
        self._parts: _Parts | None = None
        with ui.element().classes("ts-tight"):
            title(self._name)
            self._facts = muted("Loading…")
        self._news = Notice()
        with ui.element().classes("ts-stack ts-context"):
            view.keep(self._read, every_s=limits.REFRESH_S)
            self._body = ui.element()

    async def _read(self) -> None:
        try:
            stored = self._view.client.stored_context(self._name)
            head = await read_head(stored)
        except NotFound:
            self._remove_parts()
            was_deleted = self._head is not None
            self._facts.text = (
                f"{'This context was deleted' if was_deleted else 'There is no such context'}. "
                "If one is created with this name, it appears here."
            )
            return
        if self._head is not None and self._head.numbering != head.numbering:
            self._news.show(wording.renumbering(self._head.numbering, head.numbering))
            if self._head.numbering.guid != head.numbering.guid:
                self._remove_parts()
        if self._parts is None:
            with self._body:
                self._parts = _Parts(self._view, stored, head, self._news)
        self._head, self._facts.text = head, _facts(head)
        self._parts.set_head(head)

    def _remove_parts(self) -> None:
        if self._parts is not None:
            self._parts.delete()
            self._parts = None


def _facts(head: Head) -> str:
    measure, info = head.measure, head.measure.info
    facts = [
        f"Shared context, created by {wording.actor(info.actor)}",
        formats.size(measure.document_size_bytes),
        formats.count(measure.writers, "writer"),
    ]
    if info.epoch > 1:
        facts.append(f"generation {info.epoch}")
    if info.is_sealed:
        facts.append("being compacted")
    return " · ".join(facts)


class _Parts:
    """The cards of one context."""

    def __init__(self, view: View, stored: StoredContext, head: Head, news: Notice) -> None:
        self._view, self._stored, self._head, self._news = view, stored, head, news
        self._point: PointCard | None = None
        with ui.element().classes("ts-columns") as self._box:
            with ui.element().classes("ts-stack") as self._left:
                self._now = _NowCard(view, stored, head)
                self._overlaps = OverlapsCard(view, stored, head)
            with ui.element().classes("ts-stack"):
                self._presence = PresenceCard(view, stored)
                self._versions = VersionsCard(view, stored, lambda name: self._choose(name, self._head.numbering))
                self._history = HistoryCard(view, stored, self._choose)
        self._open_address()

    def set_head(self, head: Head) -> None:
        if head.numbering != self._head.numbering and self._point is not None and isinstance(self._point.at, int):
            self._back_to_now()
        self._head = head
        for part in (self._now, self._overlaps, self._history):
            part.set_head(head)

    def delete(self) -> None:
        self._back_to_now()
        for job in (self._now.job, self._overlaps.job, self._history.job, self._presence.job, self._versions.job):
            job.cancel()
        self._box.delete()

    def _open_address(self) -> None:
        query, numbering = self._view.query, self._head.numbering
        if version := query.get("version"):
            self._choose(version, numbering)
        elif (at := query.get("at", "")).isdecimal() and len(at) < 16:
            if query.get("log") == numbering.id:
                self._choose(int(at), numbering)
            else:
                self._news.show(
                    f"The address names update #{at} of another node or generation. Choose one from the history."
                )
                self._back_to_now()

    def _choose(self, at: int | str, numbering: Numbering) -> None:
        if self._point is not None:
            self._point.delete()
        self._news.clear()
        self._now.card.visible = False
        with self._left:
            self._point = PointCard(self._view, self._stored, at, numbering, self._leave_point)
        self._point.card.move(target_index=0)
        if isinstance(at, str):
            self._view.set_query(version=at, at=None, log=None)
        else:
            self._view.set_query(version=None, at=at, log=numbering.id)

    def _leave_point(self) -> None:
        self._back_to_now()
        focus(self._now.card)

    def _back_to_now(self) -> None:
        if self._point is not None:
            self._point.delete()
        self._point, self._now.card.visible = None, True
        self._view.set_query(version=None, at=None, log=None)


class _NowCard:
    """The present document. It is read whole, and only after a change."""

    def __init__(self, view: View, stored: StoredContext, head: Head) -> None:
        self._stored, self._head = stored, head
        self._shown: Head | None = None
        with card("Document").props("tabindex=-1") as self.card:
            self.job = view.keep(self._read, every_s=limits.REFRESH_S / 2)
            with ui.element().classes("ts-row") as self._stale:
                muted(
                    f"It has changed. A document above {formats.size(limits.LIVE_DOCUMENT_BYTES)} is read on request."
                )
                ui.button("Read again", on_click=self._read_again).props("flat dense")
            self._stale.visible = False
            self._document = Document(view, stored)

    def set_head(self, head: Head) -> None:
        self._head = head

    def _read_again(self) -> None:
        self._shown = None
        self.job.again()

    async def _read(self) -> None:
        if (head := self._head) == self._shown or not self.card.visible:
            return
        self._stale.visible = self._shown is not None and head.measure.document_size_bytes > limits.LIVE_DOCUMENT_BYTES
        if not self._stale.visible:
            self._document.show(await read_roots(self._stored), head.numbering.guid)
            self._shown = head
