"""The parts that several pages draw: text, cards, errors, changing lists, differences and JSON values."""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import math
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, Literal

from nicegui import events, ui
from nicegui.elements.mixins.text_element import TextElement

from tallystick import JSON, TallystickError
from tallystick.history import StateChange
from tallystick_node.console import formats, limits
from tallystick_node.console.formats import explain, visible

Tone = Literal["", "good", "warn", "bad", "busy"]

TONES: Final[Mapping[str, Tone]] = {
    **dict.fromkeys(("running", "working"), "busy"),
    **dict.fromkeys(("waiting", "held", "paused", "unfinished", "interrupted", "outcome unknown"), "warn"),
    **dict.fromkeys(("failed", "stopped"), "bad"),
    "done": "good",
}
"""The colour for each status of an agent, a run or a step. The others are grey."""


_VALUE_CHARS: Final = 600
_LEAD_CHARS: Final = 40

_ROW: Final = """
<div class="ts-text ts-mono"><span v-if="props.node.name" class="ts-key"><bdi>{{ props.node.name }}</bdi>: </span><bdi
  :class="{'ts-more': props.node.more, 'ts-muted': props.node.open}">{{ props.node.text }}</bdi></div>
"""

Row = dict[str, Any]
MORE: Final = "+"
"""Ends the id of the row that stands for further members of its parent."""

_OPEN_AT_FIRST: Final = 12
_PREVIEW_CHARS: Final = 80


def text(stored: str, *, max_chars: int = limits.TEXT_CHARS, mono: bool = False) -> ui.label:
    """Draw any text: bounded, wrapped, and with control characters as escapes."""
    return ui.label(formats.visible(stored, max_chars)).classes("ts-text ts-mono" if mono else "ts-text")


def muted(words: str) -> ui.label:
    """Draw a remark in grey."""
    return text(words).classes("ts-muted")


def link(stored: str, path: str) -> ui.link:
    """Draw a link to an address of `paths.py`."""
    return ui.link(formats.line(stored), path).classes("ts-text")


def tag(words: str, tone: Tone = "") -> ui.label:
    """Draw a word or two on a coloured ground."""
    return ui.label(formats.line(words)).classes(f"ts-tag ts-{tone}" if tone else "ts-tag")


def status_tag(status: str) -> ui.label:
    """Draw a status in its colour."""
    return tag(status, TONES.get(status, ""))


def folded(summary: str, max_chars: int = limits.LINE_CHARS) -> ui.element:
    """Draw a line that a click unfolds, for `with`. With the class `ts-clamped`, it is the line itself that unfolds."""
    with ui.element("details").classes("ts-folded") as details:
        TextElement(tag="summary", text=formats.line(summary, max_chars)).classes("ts-text")
    return details


def title(stored: str) -> TextElement:
    """Draw the heading of a page."""
    return TextElement(tag="h1", text=formats.line(stored)).classes("ts-title")


def heading(words: str) -> TextElement:
    """Draw the heading of a part."""
    return TextElement(tag="h2", text=formats.line(words)).classes("ts-heading")


def card(name: str = "") -> ui.element:
    """Draw a part of a page, for `with`. With a name it has that heading, and is a region for screen readers."""
    with ui.element("section").classes("ts-card") as section:
        if name:
            section.props["aria-label"] = formats.line(name)
            heading(name)
    return section


class Tile:
    """A number with its name and a remark, which together are a link."""

    def __init__(self, name: str, path: str) -> None:
        with ui.link(target=path).classes("ts-card ts-tile"):
            ui.label(name).classes("text-weight-medium")
            self._number, self._remark = ui.label(), muted("").classes("ts-small")
        self.show(None, "")

    def show(self, number: int | None, remark: str, tone: Tone = "", *, has_more: bool = False) -> None:
        """Show a number, or None if it is unknown. The tone applies unless it is 0."""
        self._number.text = "\N{EN DASH}" if number is None else f"{number:,}{'+' * has_more}"
        self._number.classes(replace=f"ts-count ts-{tone if number else 'muted'}")
        self._remark.text = remark


class Notice(ui.label):
    """A sentence about a problem; hidden while there is none."""

    def __init__(self) -> None:
        super().__init__()
        self.classes("ts-notice").props("role=alert")
        self.visible = False

    def show(self, problem: TallystickError | str) -> None:
        """Show an error with the next step, or a sentence."""
        if not self.is_deleted:
            self.text = visible(problem) if isinstance(problem, str) else explain(problem)
            self.visible = True

    def clear(self) -> Notice:
        """Hide the sentence."""
        if not self.is_deleted:
            self.text = ""
            self.visible = False
        return self

    @contextlib.contextmanager
    def catching(self) -> Iterator[None]:
        """Show a `TallystickError` of the block in place of raising it. Without one, the notice is cleared."""
        try:
            yield
        except TallystickError as error:
            self.show(error)
        else:
            self.clear()


def search_field(label: str, prefix: str, on_change: Callable[[], object]) -> ui.input:
    """Draw the field. Its value is None after it was cleared."""
    field = ui.input(placeholder=label, value=prefix, on_change=lambda _: on_change())
    field.props("dense outlined clearable maxlength=200 spellcheck=false autocapitalize=off")
    field.props["aria-label"] = label
    with field.add_slot("prepend"):
        ui.icon("search", size="xs")
    return field


class KeyedRows[T]:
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
                with self.box, ui.element() as row:
                    if "role" in self.box.props:
                        row.props("role=listitem")
                    self._draw(item)
                self._rows[key] = item, row
            row = self._rows[key][1]
            if self.box.default_slot.children[index] is not row:
                row.move(target_index=index)


class Pages[T]:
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


def paged_rows[T](what: str, size: int, draw: Callable[[T], object]) -> Pages[T]:
    """Draw a list in pages, in which only changed rows are drawn again."""
    rows: KeyedRows[tuple[str, T]] = KeyedRows(lambda row: draw(row[1]))
    # With its text, since Python takes 1 and True as equal.
    return Pages(what, size, lambda items: rows.show({at: (repr(item), item) for at, item in enumerate(items)}))


def difference(changes: Sequence[StateChange]) -> ui.element:
    """Draw the changes of `tallystick.history.diff(before, after)`: each path with its old and new value."""
    with ui.element().classes("ts-difference") as box:
        for change in changes[: limits.DIFFERENCE_ROWS]:
            before, after = texts_to_compare(change.before, change.after)
            with ui.element().classes("ts-change"):
                text(formats.line(change.path) or "the whole state", mono=True).classes("ts-muted")
                if change.op != "add":
                    text(f"− {before}", mono=True).classes("ts-removed")  # noqa: RUF001
                if change.op != "remove":
                    text(f"+ {after}", mono=True).classes("ts-added")
        if len(changes) > limits.DIFFERENCE_ROWS:
            muted(f"And {formats.count(len(changes) - limits.DIFFERENCE_ROWS, 'more change')}.")
        if not changes:
            muted("No difference.")
    return box


def texts_to_compare(before: JSON, after: JSON) -> tuple[str, str]:
    """Return both values as text. Long strings begin shortly before their first difference."""
    mark = ""
    if isinstance(before, str) and isinstance(after, str) and max(len(before), len(after)) > _VALUE_CHARS:
        start = 0
        while start < len(before) and before[start : start + _LEAD_CHARS] == after[start : start + _LEAD_CHARS]:
            start += _LEAD_CHARS
        if start > _LEAD_CHARS:
            mark, before, after = "…", before[start - _LEAD_CHARS :], after[start - _LEAD_CHARS :]
    return mark + formats.brief(before, _VALUE_CHARS), mark + formats.brief(after, _VALUE_CHARS)


class JsonValue:
    """Draws a value. The browser gets only the rows that are open, as text.

    Args:
        open_levels: levels of small objects and lists that are open at first.
    """

    def __init__(self, value: JSON, *, open_levels: int = 2) -> None:
        self._rows = ValueRows(open_levels)
        self.tree = ui.tree([], label_key="text", on_expand=self._on_expand)
        self.tree.classes("ts-value").props("dense no-connectors no-transition")
        self.tree.add_slot("default-header", _ROW)
        self.set(value)

    def set(self, value: JSON) -> None:
        """Show another value. Parts with the same keys stay open."""
        self._value = value
        self.tree.props["nodes"] = self._rows.rows(value)
        self.tree.props["expanded"] = list(self._rows.open_ids)
        self.tree.update()

    def _on_expand(self, event: events.ValueChangeEventArguments[list[str]]) -> None:
        self._rows.set_open(event.value)
        self.set(self._value)


class ValueRows:
    """Remembers the open parts of a value by their keys, so that they stay open when the value changes."""

    def __init__(self, open_levels: int) -> None:
        self._open_levels = open_levels
        self._chosen: dict[str, bool] = {}
        self._shown: dict[str, int] = {}
        self._left = 0
        self.open_ids: list[str] = []

    def set_open(self, ids: Iterable[str]) -> None:
        """Open exactly these rows. To open a "more" row shows further members."""
        wanted = set(ids)
        for row_id in wanted.symmetric_difference(self.open_ids):
            if row_id.endswith(MORE):
                parent = row_id.removesuffix(MORE)
                self._shown[parent] = self._shown.get(parent, limits.VALUE_CHILDREN) + limits.VALUE_CHILDREN
            else:
                self._chosen[row_id] = row_id in wanted

    def rows(self, value: JSON) -> list[Row]:
        """Return the rows with `id`, `name`, `text` and `children`, and set `open_ids`."""
        self._left, self.open_ids = limits.VALUE_ROWS, []
        members = _members(value)
        return self._children("", members, 1) if members else [{"id": "value", "name": "", "text": _leaf(value)}]

    def _children(self, parent: str, value: dict[str, JSON] | list[JSON], level: int) -> list[Row]:
        members = value.items() if isinstance(value, dict) else enumerate(value)
        rows: list[Row] = []
        for key, member in itertools.islice(members, self._shown.get(parent, limits.VALUE_CHILDREN)):
            if self._left <= 0:
                rest = f"{len(value) - len(rows):,} more; at most {limits.VALUE_ROWS:,} rows are shown"
                return [*rows, {"id": f"{parent}-", "name": "", "text": rest}]
            self._left -= 1
            rows.append(self._row(parent, str(key), member, level))
        if len(rows) < len(value):
            rest = f"Show more ({len(value) - len(rows):,} left)"
            rows.append(
                {"id": parent + MORE, "name": "", "text": rest, "more": True, "children": _unread(parent + MORE)}
            )
        return rows

    def _row(self, parent: str, key: str, value: JSON, level: int) -> Row:
        row_id = hashlib.blake2b(f"{parent}/{key}".encode(errors="replace"), digest_size=8).hexdigest()
        row = {"id": row_id, "name": formats.line(key) or '""'}
        members = _members(value)
        if not members:
            return {**row, "text": _leaf(value)}
        if not self._chosen.get(row_id, level <= self._open_levels and len(members) <= _OPEN_AT_FIRST):
            return {**row, "text": formats.brief(value, _PREVIEW_CHARS), "children": _unread(row_id)}
        self.open_ids.append(row_id)
        amount = formats.count(len(members), "key" if isinstance(members, dict) else "item")
        return {**row, "text": amount, "open": True, "children": self._children(row_id, members, level + 1)}


def _members(value: JSON) -> dict[str, JSON] | list[JSON] | None:
    return value if isinstance(value, dict | list) and formats.payload_of(value) is None else None


def _leaf(value: JSON) -> str:
    if isinstance(value, str):
        return f'"{formats.visible(value)}"'
    if (payload := formats.payload_of(value)) is not None:
        return f"payload {payload.id}, {formats.size(payload.size_bytes)}"
    return formats.brief(value)


def _unread(parent: str) -> list[Row]:
    """Return a child for a closed row, since the tree opens only rows that have one."""
    return [{"id": f"{parent}.", "name": "", "text": "…"}]
