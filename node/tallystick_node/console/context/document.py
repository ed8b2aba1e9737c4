"""The roots of a document, each in the form of its kind."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from nicegui import ui
from nicegui.elements.mixins.text_element import TextElement

from tallystick import JSON
from tallystick._client_state.calls import calls_of
from tallystick.contexts import ClaimInfo, StoredContext
from tallystick.workflows.claim_table import claims_agent, current_claims
from tallystick.workflows.store import WorkflowStore
from tallystick_node.console import formats, limits
from tallystick_node.console.context import wording
from tallystick_node.console.context.authors import authors_dialog
from tallystick_node.console.context.reading import Root
from tallystick_node.console.view import View
from tallystick_node.console.widgets import JsonValue, KeyedRows, Pages, Tone, muted, search_field, tag, text

_Show = Callable[[JSON], None]
_NOUNS: Final = {"map": "key", "list": "item", "text": "character", "set": "element", "board": "task"}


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
                self._show = _form(root.kind)
                return
            board = _Board()
            self._show = board.show
            if guid is not None:
                _keep_claims(view, board, claims_agent(guid, root.name))

    def show(self, root: Root) -> None:
        self._root = root
        if root.digest != self._digest:
            self._digest = root.digest
            self._summary.text = _summary(root.kind, root.value)
            self._show(root.value)


def _keep_claims(view: View, board: _Board, agent: str) -> None:
    async def read() -> None:
        snapshot = await view.client.agent(agent).rehydrate(tail=0)
        claims = await current_claims(snapshot.state, WorkflowStore(calls_of(view.client), view.client.namespace, ""))
        if not job.notice.is_deleted:
            board.show_claims(claims)

    job = view.keep(read, every_s=limits.REFRESH_S)


# The form of each kind of root. Each function draws an empty one, and returns the function that shows a value.


def _summary(kind: str, value: JSON) -> str:
    """Return for example "map, 3 keys"."""
    if kind in _NOUNS and isinstance(value, dict | list | str):
        return f"{kind}, {formats.count(len(value), _NOUNS[kind])}"
    return kind


def _form(kind: str) -> _Show:
    """Draw the form of a kind other than board."""
    return {"text": _text_form, "counter": _counter_form, "set": _set_form, "register": _register_form}.get(
        kind, _tree_form
    )()


def _tree_form() -> _Show:
    tree = JsonValue(None, open_levels=0)

    def show(value: JSON) -> None:
        tree.set(value)
        tree.tree.visible = value not in ({}, [])

    return show


def _text_form() -> _Show:
    label = text("").classes("ts-quote")

    def show_page(characters: Sequence[str]) -> None:
        label.text, label.visible = formats.visible("".join(characters)), bool(characters)

    pages: Pages[str] = Pages("the text", limits.TEXT_CHARS, show_page)
    return lambda value: pages.set(value if isinstance(value, str) else formats.brief(value))


def _counter_form() -> _Show:
    label = text("").classes("ts-count")

    def show(value: JSON) -> None:
        label.text = f"{value:,}" if isinstance(value, int | float) else formats.brief(value)

    return show


def _set_form() -> _Show:
    box = ui.element().classes("ts-row")

    def show_page(elements: Sequence[JSON]) -> None:
        with box.clear():
            for element in elements:
                text(formats.brief(element), mono=True).classes("ts-chip")

    pages: Pages[JSON] = Pages("the set", limits.SET_ELEMENTS, show_page)
    return lambda value: pages.set(value if isinstance(value, list) else [value])


def _register_form() -> _Show:
    conflict = text("").classes("ts-warn")
    tree = JsonValue(None, open_levels=1)

    def show(value: JSON) -> None:
        values = wording.register_values(value)
        conflict.text = f"{len(values):,} values were set at the same time. They stay until someone sets another."
        conflict.visible = len(values) > 1
        tree.set(values if len(values) > 1 else value)

    return show


class _Board:
    """The tasks of a board, with their claims once these are known."""

    def __init__(self) -> None:
        self._tasks: dict[str, JSON] = {}
        self._claims: Mapping[str, ClaimInfo] | None = None
        self._rows: KeyedRows[tuple[str, str, tuple[str, Tone] | None]] = KeyedRows(self._draw)
        self._rows.box.classes("ts-quote")
        self._pages: Pages[str] = Pages("tasks", limits.ROOT_ROWS, self._show_page)

    def show(self, value: JSON) -> None:
        """Show these tasks."""
        self._tasks = value if isinstance(value, dict) else {}
        self.show_claims(self._claims)

    def show_claims(self, claims: Mapping[str, ClaimInfo] | None) -> None:
        """Show these claims, also those of tasks that the board lacks."""
        self._claims = claims
        self._pages.set([*self._tasks, *(task for task in claims or () if task not in self._tasks)])

    def _show_page(self, tasks: Sequence[str]) -> None:
        now_ms, claims = int(time.time() * 1000), self._claims
        self._rows.show(
            {
                task: (task, self._fields(task), None if claims is None else wording.claim(claims.get(task), now_ms))
                for task in tasks
            }
        )

    def _fields(self, task: str) -> str:
        fields = self._tasks.get(task)
        return wording.fields(fields) if isinstance(fields, dict) else "not on the board"

    def _draw(self, row: tuple[str, str, tuple[str, Tone] | None]) -> None:
        task, fields, claim = row
        with ui.element().classes("ts-row justify-between"):
            text(formats.line(task)).classes("text-weight-medium")
            if claim is not None:
                tag(*claim).classes("ellipsis")
        muted(fields)
