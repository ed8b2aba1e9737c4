"""A list that changes while a person uses it."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from typing import Generic, TypeVar

from nicegui import ui

T = TypeVar("T")


class KeyedRows(Generic[T]):
    """Draws only the rows that are new or changed, so that the others keep focus, selection and open dialogs."""

    def __init__(self, draw: Callable[[T], object]) -> None:
        self.box = ui.element().classes("ts-rows").props("role=list")
        self._draw = draw
        self._rows: dict[Hashable, tuple[T, ui.element]] = {}

    def show(self, items: Mapping[Hashable, T]) -> None:
        """Show these items, in this order."""
        for key, (item, row) in list(self._rows.items()):
            if key not in items or items[key] != item:
                row.delete()
                del self._rows[key]
        for index, (key, item) in enumerate(items.items()):
            if key not in self._rows:
                with self.box, ui.element().props("role=listitem") as row:
                    self._draw(item)
                self._rows[key] = item, row
            row = self._rows[key][1]
            if self.box.default_slot.children[index] is not row:
                row.move(target_index=index)
