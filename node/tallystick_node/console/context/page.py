"""The context page: the document, who is there, its history and its overlaps."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import aclosing, suppress
from typing import Final

from nicegui import ui

from tallystick import Cursor, NotFound, Observed, ObservedContext, TallystickError
from tallystick.contexts import Present, StoredContext
from tallystick.history import StateChange, diff
from tallystick_node.console import formats, limits
from tallystick_node.console.context import wording
from tallystick_node.console.context.document import Document
from tallystick_node.console.context.history import HistoryCard, OverlapsCard, VersionsCard
from tallystick_node.console.context.reading import Head, Numbering, Root, numbered, read_head, read_roots
from tallystick_node.console.view import Job, View
from tallystick_node.console.widgets import Notice, card, difference, heading, muted, paged_rows, text, title

_CONTENT: Final = "Content"
_UPDATE: Final = "Its change"
_TO_NOW: Final = "Difference to now"


def context_page(view: View) -> None:
    """Draw the context of the address that `paths.context_path` makes; `at` with `log`, or `version`, is a point."""
    _Page(view)


class _Page:
    """Asks a node for the context's state, and draws the parts again for each context that has had the name."""

    def __init__(self, view: View) -> None:
        self._view, self._name = view, view.query.get("name", "")
        self._head: Head | None = None
        self._parts: _Parts | None = None
        self._watching: asyncio.Task[None] | None = None
        with ui.element().classes("ts-tight"):
            title(self._name)
            self._facts = muted("Loading…")
        self._news = Notice()
        with ui.element().classes("ts-stack ts-context"):
            self._job = view.keep(self._read, every_s=limits.SLOW_REFRESH_S)  # for a new context or node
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
        if (self._watching is None or self._watching.done()) and head.measure.cursor is not None:
            self._watching = self._view.spawn(self._watch(head.measure.cursor))

    async def _watch(self, cursor: Cursor) -> None:
        """Let the page read again after the next change. Errors are left to that read, or to the regular one."""
        seen = ObservedContext(self._name, cursor.guid, cursor.message().SerializeToString())
        with suppress(TallystickError):
            async with aclosing(self._view.client.watch_changed(Observed((), (seen,)))) as changes:
                await anext(changes, None)
            self._job.soon()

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
        self._point: _PointCard | None = None
        with ui.element().classes("ts-columns") as self._box:
            with ui.element().classes("ts-stack") as self._left:
                self._now = _NowCard(view, stored, head)
                self._overlaps = OverlapsCard(view, stored, head)
            with ui.element().classes("ts-stack"):
                self._presence = _PresenceCard(view, stored)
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
            self._point = _PointCard(self._view, self._stored, at, numbering, self._leave_point)
        self._point.card.move(target_index=0)
        if isinstance(at, str):
            self._view.set_query(version=at, at=None, log=None)
        else:
            self._view.set_query(version=None, at=at, log=numbering.id)

    def _leave_point(self) -> None:
        self._back_to_now()
        _focus(self._now.card)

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


class _PointCard:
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
            self._tabs = ui.tabs(value=_CONTENT, on_change=self._open)
            with self._tabs.props("dense align=left narrow-indicator breakpoint=0").classes("ts-tabs"):
                for name in (_CONTENT, _TO_NOW) if isinstance(at, str) else (_CONTENT, _UPDATE, _TO_NOW):
                    ui.tab(name)
            self._body = ui.element().classes("ts-tight")
        self._open()
        _focus(self.card)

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


def _focus(element: ui.element) -> None:
    """Move the focus to an element once it is drawn. On a narrow screen that also scrolls to it."""
    element.client.run_javascript(f"setTimeout(() => getHtmlElement({element.id})?.focus(), 100)")


class _PresenceCard:
    """Each present client with its state."""

    def __init__(self, view: View, stored: StoredContext) -> None:
        self._stored = stored
        with card("Here now"):
            self.job = view.keep(self._watch)
            self._rows = paged_rows("clients", limits.ROOT_ROWS, _draw_presence)
            self._remark = muted("Loading…")

    async def _watch(self) -> None:
        presence = self._stored.presence()
        try:
            async with aclosing(presence.changes()) as changes:
                async for present in changes:
                    self.job.notice.clear()
                    self._rows.set(present)
                    self._remark.text, self._remark.visible = "Nobody shows their presence.", not present
                    await asyncio.sleep(limits.REFRESH_S)
        finally:
            await presence.close()


def _draw_presence(client: Present) -> None:
    with ui.element().classes("ts-row"):
        text(wording.actor(client.actor)).classes("text-weight-medium")
        if client.state:
            muted(wording.fields(client.state) if isinstance(client.state, dict) else formats.brief(client.state))
