"""A changing list, of which one page is drawn."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

from nicegui import ui

from tallystick_node.console.widgets.keyed_rows import KeyedRows

T = TypeVar("T")


class Pages(Generic[T]):
    """Calls `show` with the items of the chosen page. The buttons appear once there are two pages."""

    def __init__(self, what: str, size: int, show: Callable[[Sequence[T]], object]) -> None:
        self._size, self._show = size, show
        self._items: Sequence[T] = ()
        self._buttons = ui.pagination(1, 1, value=1, on_change=self._draw)
        self._buttons.props("max-pages=5 boundary-numbers size=12px")
        self._buttons.props["aria-label"] = f"Pages of {what}"
        self._buttons.visible = False

    def set(self, items: Sequence[T]) -> None:
        """Show other items, on the same page if it still exists."""
        self._items = items
        pages = max(math.ceil(len(items) / self._size), 1)
        self._buttons.max, self._buttons.visible = pages, pages > 1
        self._buttons.value = min(self._buttons.value or 1, pages)
        self._draw()

    def _draw(self) -> None:
        start = ((self._buttons.value or 1) - 1) * self._size
        self._show(self._items[start : start + self._size])


def paged_rows(what: str, size: int, draw: Callable[[T], object]) -> Pages[T]:
    """Draw a list in pages, in which only changed rows are drawn again."""
    rows: KeyedRows[tuple[str, T]] = KeyedRows(lambda row: draw(row[1]))
    # With its text, since Python takes 1 and True as equal.
    return Pages(what, size, lambda items: rows.show({at: (repr(item), item) for at, item in enumerate(items)}))
