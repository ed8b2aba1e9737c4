"""The roots of a document, each in the form of its kind."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from nicegui import ui
from nicegui.elements.mixins.text_element import TextElement

from tallystick.contexts import StoredContext
from tallystick.contexts.views.claims import claims_agent, claims_in
from tallystick_node.console import formats, limits
from tallystick_node.console.context import forms
from tallystick_node.console.context.authors import authors_dialog
from tallystick_node.console.context.paging import Pages
from tallystick_node.console.context.reading import Root
from tallystick_node.console.overview.search import search_field
from tallystick_node.console.view import View
from tallystick_node.console.widgets.keyed_rows import KeyedRows
from tallystick_node.console.widgets.text import muted


class Document:
    """A page of roots. A root keeps its open parts and its page while its value changes."""

    def __init__(self, view: View, stored: StoredContext) -> None:
        self._view, self._stored = view, stored
        self._roots: Mapping[str, Root] = {}
        self._guid: bytes | None = None
        self._drawn: dict[str, _RootView] = {}
        self._search = search_field("Root name begins with", "", self._filter)
        self._search.visible = False
        self._rows: KeyedRows[tuple[str, str, bytes | None]] = KeyedRows(self._draw)
        self._pages: Pages[Root] = Pages("roots", limits.ROOTS, self._show_page)
        self._remark = muted("Loading…")

    def show(self, roots: Mapping[str, Root], guid: bytes | None = None) -> None:
        """Show these roots. With the `guid` of the context they are the present ones, with authors and claims."""
        self._roots, self._guid = roots, guid
        self._search.visible |= len(roots) > limits.ROOTS
        self._filter()

    def _filter(self) -> None:
        found = [root for name, root in self._roots.items() if name.startswith(self._search.value or "")]
        self._pages.set(found)
        self._remark.text = "No root has such a name." if self._roots else "The document is empty."
        self._remark.visible = not found

    def _show_page(self, roots: Sequence[Root]) -> None:
        self._rows.show({root.name: (root.name, root.kind, self._guid) for root in roots})
        self._drawn = {root.name: self._drawn[root.name] for root in roots}
        for root in roots:
            self._drawn[root.name].show(root)

    def _draw(self, row: tuple[str, str, bytes | None]) -> None:
        self._drawn[row[0]] = _RootView(self._view, self._stored, self._roots[row[0]], self._guid)


class _RootView:
    def __init__(self, view: View, stored: StoredContext, root: Root, guid: bytes | None) -> None:
        self._digest = b""
        with ui.element().classes("ts-tight").props("role=group") as group:
            group.props["aria-label"] = formats.line(root.name)
            with ui.element().classes("ts-row"):
                TextElement(tag="h3", text=formats.line(root.name)).classes("ts-root-name ts-text")
                self._summary = muted("")
                if guid is not None:
                    button = ui.button("Authors", on_click=lambda: authors_dialog(view, stored, self._root))
                    button.props("flat dense size=13px").classes("q-ml-auto")
            if root.kind != "board":
                self._show = forms.form(root.kind)
                return
            board = forms.Board()
            self._show = board.show
            if guid is not None:
                _keep_claims(view, board, claims_agent(guid, root.name))

    def show(self, root: Root) -> None:
        self._root = root
        if root.digest != self._digest:
            self._digest = root.digest
            self._summary.text = forms.summary(root.kind, root.value)
            self._show(root.value)


def _keep_claims(view: View, board: forms.Board, agent: str) -> None:
    async def read() -> None:
        snapshot = await view.client.agent(agent).rehydrate(tail=0)
        if not job.notice.is_deleted:
            board.show_claims(claims_in(snapshot.state))

    job = view.keep(read, every_s=limits.REFRESH_S)
