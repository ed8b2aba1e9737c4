"""The parts that several pages draw: text, cards, errors, changing lists, differences and JSON values."""

from __future__ import annotations

import bisect
import contextlib
import hashlib
import itertools
import math
import re
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, Literal

from nicegui import events, ui
from nicegui.elements.mixins.text_element import TextElement

from tallystick import JSON, TallystickError
from tallystick.history import StateChange
from tallystick.history.diff import unmatched
from tallystick_node.console import formats, limits
from tallystick_node.console.formats import explain, visible

Tone = Literal["", "good", "warn", "bad", "busy"]

TONES: Final[Mapping[str, Tone]] = {
    **dict.fromkeys(("running", "working"), "busy"),
    **dict.fromkeys(
        ("waiting", "held", "cancelling", "paused", "unfinished", "interrupted", "outcome unknown"), "warn"
    ),
    **dict.fromkeys(("failed", "stopped"), "bad"),
    "done": "good",
}
"""The colour for each status of an agent, a run or a step. The others are grey."""


_VALUE_CHARS: Final = 600
_LEAD_CHARS: Final = 40
_WORD: Final = re.compile(r"\w{1,40}\s?|.", re.DOTALL)
_INDEX: Final = re.compile(r"/[0-9]+(?=/|$)")

_ROW: Final = """
<div class="ts-text ts-mono"><span v-if="props.node.name" class="ts-key"><bdi>{{ props.node.name }}</bdi>: </span><bdi
  :class="{'ts-more': props.node.more, 'ts-muted': props.node.open}">{{ props.node.text }}</bdi></div>
"""

Row = dict[str, Any]
type _Parts = dict[str, JSON] | list[JSON] | str

_OPEN_AT_FIRST: Final = 12
_PREVIEW_CHARS: Final = 80
_NOUNS: Final[Mapping[type, str]] = {dict: "key", list: "item", str: "character"}


class Text(ui.label):
    """Any text, wrapped and with control characters as escapes. Of a long one, a button shows the rest, in pages.

    Args:
        max_chars: the characters that are shown at first.
        at_end: show the end at first, as for output.
    """

    def __init__(self, max_chars: int = limits.TEXT_CHARS, *, at_end: bool = False) -> None:
        super().__init__()
        self.classes("ts-text")
        self._max_chars, self._at_end = max_chars, at_end
        self._whole: Callable[[], str] = str
        self._button: ui.button | None = None
        self._pages: Pages[str] | None = None

    def show(self, stored: str, whole: Callable[[], str] | None = None) -> Text:
        """Show another text. If it is costly to make, pass more than `max_chars` of it, and a function for all."""
        self._whole, is_long = whole or (lambda: stored), len(stored) > self._max_chars
        if self._pages is not None:
            self._pages.set(self._whole())
            return self
        part = f"…{stored[-self._max_chars :]}" if self._at_end else f"{stored[: self._max_chars]}…"
        self._draw(part if is_long else stored)
        if is_long and self._button is None:
            with self:
                self._button = ui.button(on_click=self._unfold).props("flat dense").classes("ts-rest")
        if self._button is not None:
            self._button.text = "Show all" if whole else f"Show all {len(stored):,} characters"
            self._button.visible = is_long
        return self

    def _unfold(self) -> None:
        with self.clear().props("tabindex=-1"):
            self._pages = Pages("the text", limits.PAGE_CHARS, self._draw)
        self._pages.set(self._whole())
        self.run_method("focus", {"preventScroll": True})  # The button that had the focus is gone.

    def _draw(self, part: Sequence[str]) -> None:
        self.text = visible(str(part), len(part))


def text(stored: str, *, max_chars: int = limits.TEXT_CHARS, mono: bool = False) -> Text:
    """Draw any text."""
    return Text(max_chars).show(stored).classes("ts-mono" if mono else "")


def value_line(value: JSON, lead: str = "", max_chars: int = limits.LINE_CHARS) -> Text:
    """Draw any value like JSON, after a few words."""
    drawn = Text(len(lead) + max_chars).classes("ts-mono")
    return drawn.show(lead + formats.brief(value, max_chars), lambda: lead + formats.whole(value))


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


def folded(summary: str) -> ui.element:
    """Draw a line that a click unfolds, for `with`."""
    with ui.element("details").classes("ts-folded") as details:
        TextElement(tag="summary", text=formats.line(summary)).classes("ts-text")
    return details


def clamped(stored: str) -> ui.element:
    """Draw any text in one line, until a click unfolds it."""
    with ui.element("details").classes("ts-folded ts-clamped") as details, ui.element("summary"):
        text(stored, mono=True)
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
    # Each list has pages of its own, so that one which has grown hides no other change.
    groups = [[*group] for _, group in itertools.groupby(changes, lambda each: _INDEX.split(each.path, 1)[0])]
    with ui.element().classes("ts-difference") as box:
        if len(changes) > limits.LIST_CHANGES or not changes:
            muted(formats.count(len(changes), "change") if changes else "No difference.")
        _in_pages("the difference", groups, limits.DIFFERENCE_ROWS, _draw_changes)
    return box


def _in_pages[T](what: str, items: Sequence[T], size: int, draw: Callable[[T], object]) -> None:
    def show(page: Sequence[T]) -> None:
        with box.clear():
            for item in page:
                draw(item)

    box = ui.element()
    Pages(what, size, show).set(items) if len(items) > size else show(items)


def _draw_changes(changes: Sequence[StateChange]) -> None:
    name = formats.line(_INDEX.split(changes[0].path, 1)[0]) or "the list"
    _in_pages(f"the changes of {name}", changes, limits.LIST_CHANGES, _draw_change)


def _draw_change(change: StateChange) -> None:
    before, after, max_chars = change.before, change.after, _VALUE_CHARS
    if isinstance(before, str) and isinstance(after, str) and max(len(before), len(after)) > _VALUE_CHARS:
        (before, after), max_chars = changed_passages(before, after), limits.TEXT_CHARS
    with ui.element().classes("ts-change"):
        text(change.path.replace("\n", "\\n") or "the whole state", mono=True).classes("ts-muted")
        if change.op != "add":
            value_line(before, "− ", max_chars).classes("ts-removed")  # noqa: RUF001
        if change.op != "remove":
            value_line(after, "+ ", max_chars).classes("ts-added")


def changed_passages(before: str, after: str) -> tuple[str, str]:
    """Return both texts with a remark in place of each long passage that they share."""
    head = _common_start(before, after)
    tail = _common_start(before[head:][::-1], after[head:][::-1])
    old, new = [before[head : len(before) - tail]], [after[head : len(after) - tail]]
    if max(len(old[0]), len(new[0])) <= limits.COMPARED_CHARS:
        old, new = _WORD.findall(old[0]), _WORD.findall(new[0])
    shared, at, sides = before[:head], 0, (list[str](), list[str]())
    for removed, added in _gaps(old, new):
        shared = _abridged(shared + "".join(old[at : removed.start]))
        sides[0].extend([shared, *old[removed.start : removed.stop]])
        sides[1].extend([shared, *new[added.start : added.stop]])
        shared, at = "", removed.stop
    end = _abridged(shared + "".join(old[at:]) + before[len(before) - tail :])
    return "".join(sides[0]) + end, "".join(sides[1]) + end


def _gaps(old: list[str], new: list[str]) -> Iterator[tuple[range, range]]:
    """Yield the words that differ. `unmatched` leaves it to its caller to compare those of a gap by index."""
    encoded = ([word.encode(errors="surrogatepass") for word in words] for words in (old, new))
    for removed, added in unmatched(*encoded):
        pairs = zip(removed, added, strict=False)
        yield from ((range(x, x + 1), range(y, y + 1)) for x, y in pairs if old[x] != new[y])
        if len(removed) != len(added):
            yield removed[len(added) :], added[len(removed) :]


def _common_start(one: str, other: str) -> int:
    return bisect.bisect(range(min(len(one), len(other))), False, key=lambda at: one[: at + 1] != other[: at + 1])  # noqa: FBT003


def _abridged(shared: str) -> str:
    if len(shared) <= 4 * _LEAD_CHARS:
        return shared
    return (
        f"{shared[:_LEAD_CHARS]} [… {len(shared) - 2 * _LEAD_CHARS:,} unchanged characters …] {shared[-_LEAD_CHARS:]}"
    )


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
        self._left = 0
        self.open_ids: list[str] = []

    def set_open(self, ids: Iterable[str]) -> None:
        """Open exactly these rows."""
        wanted = set(ids)
        self._chosen |= {row_id: row_id in wanted for row_id in wanted.symmetric_difference(self.open_ids)}

    def rows(self, value: JSON) -> list[Row]:
        """Return the rows with `id`, `name`, `text` and `children`, and set `open_ids`."""
        self._left, self.open_ids = limits.VALUE_ROWS, []
        if not (parts := _parts(value)) or isinstance(parts, str):
            return [{**self._row("", "", value, 0), "name": ""}]
        return self._children("", parts, range(len(parts)), 1)

    def _children(self, parent: str, value: _Parts, span: range, level: int) -> list[Row]:
        """Return rows for the first members or characters in a span, and ranges for the others."""
        size = limits.PAGE_CHARS if isinstance(value, str) else limits.VALUE_CHILDREN
        first, rest = slice(span.start, span[:size].stop), span[size:]
        if isinstance(value, str):
            rows: list[Row] = [{"id": f"{parent}@{span.start}", "name": "", "text": visible(value[first], size)}]
        else:
            members = value.items() if isinstance(value, dict) else enumerate(value)
            self._left -= first.stop - first.start
            shown = itertools.islice(members, first.start, first.stop)
            rows = [self._row(parent, str(key), member, level) for key, member in shown]
        while len(rest) > size * limits.VALUE_CHILDREN:
            size *= limits.VALUE_CHILDREN
        return rows + [self._range(parent, value, rest[at : at + size], level) for at in range(0, len(rest), size)]

    def _range(self, parent: str, value: _Parts, span: range, level: int) -> Row:
        row_id, offset = f"{parent}:{span.start}", not isinstance(value, list)  # The rows of a list count from 0.
        words = f"{_NOUNS[type(value)]}s {span[0] + offset:,} to {span[-1] + offset:,}"
        row = {"id": row_id, "name": "", "text": words, "more": True}
        if not self._chosen.get(row_id):
            return {**row, "children": _unread(row_id)}
        self.open_ids.append(row_id)
        return {**row, "children": self._children(parent, value, span, level)}

    def _row(self, parent: str, key: str, value: JSON, level: int) -> Row:
        row_id = hashlib.blake2b(f"{parent}/{key}".encode(errors="replace"), digest_size=8).hexdigest()
        row = {"id": row_id, "name": formats.line(key) or '""'}
        if not (parts := _parts(value)):
            return {**row, "text": _leaf(value)}
        is_small = len(parts) <= min(_OPEN_AT_FIRST, self._left)
        if not self._chosen.get(row_id, level <= self._open_levels and is_small):
            start = _leaf(value) if isinstance(value, str) else formats.brief(value, _PREVIEW_CHARS)
            return {**row, "text": start, "children": _unread(row_id)}
        self.open_ids.append(row_id)
        children = self._children(row_id, parts, range(len(parts)), level + 1)
        return {**row, "text": formats.count(len(parts), _NOUNS[type(parts)]), "open": True, "children": children}


def _parts(value: JSON) -> _Parts | None:
    """Return a value if its row unfolds."""
    if isinstance(value, str):
        return value if len(value) > limits.TEXT_CHARS else None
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
