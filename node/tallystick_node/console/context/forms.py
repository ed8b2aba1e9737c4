"""The form of each kind of root. Each function draws an empty one, and returns the function that shows a value."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from nicegui import ui

from tallystick import JSON
from tallystick.contexts import ClaimInfo
from tallystick_node.console import formats, limits
from tallystick_node.console.context import wording
from tallystick_node.console.context.paging import Pages
from tallystick_node.console.widgets.keyed_rows import KeyedRows
from tallystick_node.console.widgets.text import Tone, muted, tag, text
from tallystick_node.console.widgets.value import JsonValue

Show = Callable[[JSON], None]
_NOUNS: Final = {"map": "key", "list": "item", "text": "character", "set": "element", "board": "task"}


def summary(kind: str, value: JSON) -> str:
    """Return for example "map, 3 keys"."""
    if kind in _NOUNS and isinstance(value, dict | list | str):
        return f"{kind}, {formats.count(len(value), _NOUNS[kind])}"
    return kind


def form(kind: str) -> Show:
    """Draw the form of a kind other than board."""
    return {"text": _text, "counter": _counter, "set": _set, "register": _register}.get(kind, _tree)()


def _tree() -> Show:
    tree = JsonValue(None, open_levels=0)

    def show(value: JSON) -> None:
        tree.set(value)
        tree.tree.visible = value not in ({}, [])

    return show


def _text() -> Show:
    label = text("").classes("ts-quote")

    def show_page(characters: Sequence[str]) -> None:
        label.text, label.visible = formats.visible("".join(characters)), bool(characters)

    pages: Pages[str] = Pages("the text", limits.TEXT_CHARS, show_page)
    return lambda value: pages.set(value if isinstance(value, str) else formats.brief(value))


def _counter() -> Show:
    label = text("").classes("ts-count")

    def show(value: JSON) -> None:
        label.text = f"{value:,}" if isinstance(value, int | float) else formats.brief(value)

    return show


def _set() -> Show:
    box = ui.element().classes("ts-row")

    def show_page(elements: Sequence[JSON]) -> None:
        with box.clear():
            for element in elements:
                text(formats.brief(element), mono=True).classes("ts-chip")

    pages: Pages[JSON] = Pages("the set", limits.SET_ELEMENTS, show_page)
    return lambda value: pages.set(value if isinstance(value, list) else [value])


def _register() -> Show:
    conflict = text("").classes("ts-warn")
    tree = JsonValue(None, open_levels=1)

    def show(value: JSON) -> None:
        values = wording.register_values(value)
        conflict.text = f"{len(values):,} values were set at the same time. They stay until someone sets another."
        conflict.visible = len(values) > 1
        tree.set(values if len(values) > 1 else value)

    return show


class Board:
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
