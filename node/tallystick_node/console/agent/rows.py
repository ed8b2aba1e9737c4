"""Lists of the agent page. Rows that stay the same are not drawn again, so they keep the focus while a log grows."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from nicegui import ui

from tallystick import JSON, DecidedMutation, Operation
from tallystick._model.step_names import readable_name, run_step_of
from tallystick_node.console import limits
from tallystick_node.console.formats import brief, clock, line
from tallystick_node.console.widgets import Tone, link, muted, tag, text

_SHOWN_OPERATIONS: Final = 3
_PREVIEW_CHARS: Final = 90
_DECODED_BYTES: Final = 64 * 1024


@dataclass(frozen=True, slots=True)
class Row:
    """One row. With a `seq`, a click or Enter selects that point.

    Attributes:
        path: makes the title a link.
        identity: distinguishes rows that look the same, if they have an `extra`.
        extra: draws buttons at the end.
    """

    title: str
    note: str = ""
    seq: int | None = None
    value: str = ""
    tag: str = ""
    tone: Tone = ""
    path: str = ""
    identity: str = ""
    is_current: bool = False
    extra: Callable[[], object] | None = field(default=None, compare=False)


class Rows:
    """A page of rows, with buttons for the pages before and after it.

    Args:
        on_select: gets the seq of the chosen row.
        on_turn: gets -1 for the page before, and 1 for the next.
    """

    def __init__(self, on_select: Callable[[int], object], on_turn: Callable[[int], object]) -> None:
        self._on_select = on_select
        self._drawn: dict[Row, ui.element] = {}
        self._list = ui.element().props("role=list")
        with ui.element().classes("ts-row no-wrap"):
            self._remark = muted("").classes("col")
            self._before = icon_button("chevron_left", "Previous page", lambda: on_turn(-1))
            self._after = icon_button("chevron_right", "Next page", lambda: on_turn(1))
        self._before.visible = self._after.visible = False

    def show(self, rows: Sequence[Row], remark: str, *, has_before: bool = False, has_after: bool = False) -> None:
        """Show these rows in place of the present ones."""
        wanted = dict.fromkeys(rows)
        for row in [row for row in self._drawn if row not in wanted]:
            self._drawn.pop(row).delete()
        for index, row in enumerate(wanted):
            if row not in self._drawn:
                with self._list:
                    self._drawn[row] = self._draw(row)
            if self._list.default_slot.children[index] is not self._drawn[row]:
                self._drawn[row].move(target_index=index)
        self._remark.text = remark
        for button, is_enabled in ((self._before, has_before), (self._after, has_after)):
            button.visible, button.enabled = has_before or has_after, is_enabled

    def mark(self, seq: int) -> None:
        """Highlight the rows of the selected point."""
        for row, element in self._drawn.items():
            if row.seq is not None and element.props.get("aria-current", "false") != str(row.seq == seq).lower():
                element.props["aria-current"] = str(row.seq == seq).lower()

    def _draw(self, row: Row) -> ui.element:
        seq = row.seq
        is_clickable = seq is not None and not row.path
        with ui.element().classes("ts-entry").props("role=listitem") as entry:
            if row.is_current:
                entry.props("aria-current=true")
            with ui.item() as item:
                if seq is not None and is_clickable:
                    item.on_click(lambda: self._on_select(seq)).props("role=button")
                    ui.label(f"{seq:,}").classes("ts-seq ts-mono ts-muted")
                else:
                    item.props("role=none")
                with ui.element().classes("col ts-text"):
                    with ui.element().classes("ts-row"):
                        link(row.title, row.path) if row.path else text(row.title)
                        if row.tag:
                            tag(row.tag, row.tone)
                    if row.value:
                        text(row.value, mono=True)
                    if row.note:
                        muted(row.note).classes("ts-small")
            if row.extra is not None:
                row.extra()
        return entry


class Pages:
    """The position in a list that is in memory."""

    def __init__(self, size: int = limits.AGENT_ROWS) -> None:
        self.start, self._size = 0, size

    def turn(self, direction: int) -> None:
        """Go one page back (-1) or on (1)."""
        self.start = max(0, self.start + direction * self._size)

    def window(self, count: int) -> slice:
        """Return the page of a list of this length; its last page if the list has become shorter."""
        self.start = min(self.start, max(count - 1, 0) // self._size * self._size)
        return slice(self.start, self.start + self._size)

    def show(self, rows: Rows, page: Sequence[Row], count: int, *, empty: str, remark: str = "") -> None:
        """Show the rows of `window`, and their place in the list."""
        end = self.start + len(page)
        place = f"{self.start + 1:,} to {end:,} of {count:,}." if count > len(page) else "" if count else empty
        rows.show(page, f"{place} {remark}".strip(), has_before=self.start > 0, has_after=end < count)


def icon_button(icon: str, label: str, on_click: Callable[[], object]) -> ui.button:
    """Draw a small button whose label is for screen readers and the pointer."""
    button = ui.button(icon=icon, color=None, on_click=on_click).props("flat round dense")
    button.props["aria-label"] = button.props["title"] = label
    return button


# Mutations and steps in a few words.


def kind_label(kind: str) -> str:
    """Return the kind of a mutation, those of steps and turns as words."""
    return kind.replace(".", " ", 1) if kind.startswith(("step.", "turn.")) else kind


def member(mutation: DecidedMutation, key: str) -> JSON:
    """Return a member of a mutation's payload, or None."""
    payload = mutation.payload
    return payload.get(key) if isinstance(payload, dict) else None


def summary(mutation: DecidedMutation) -> str:
    """Return one line such as `set /goal, append /tasks` or `Step pay-7 completed`."""
    subject, _, verb = mutation.kind.partition(".")
    if subject == "step" and verb:
        name = str(member(mutation, "step"))
        if (parts := run_step_of(name)) is not None and not parts.label:
            return "Run ended" if verb == "completed" else "Run is ending"
        return line(f"Step {readable_name(name)} {verb}")
    if subject == "turn" and verb:
        note = member(mutation, "note")
        return line(f"Turn {verb}") + ("" if note is None else f": {brief(note, _PREVIEW_CHARS)}")
    if mutation.kind != "state":
        has_preview = 0 < len(mutation.mutation.payload_json) <= _DECODED_BYTES
        return line(mutation.kind) + (f": {brief(mutation.payload, _PREVIEW_CHARS)}" if has_preview else "")
    shown = [operation_label(each) for each in mutation.operations[:_SHOWN_OPERATIONS]]
    rest = len(mutation.operations) - len(shown)
    return ", ".join(shown) + (f" and {rest:,} more" if rest else "") or "No change"


def operation_label(operation: Operation) -> str:
    """Return the kind and the path of an operation."""
    return f"{operation.kind} {line(operation.path, _PREVIEW_CHARS) or 'the state'}"


def byline(mutation: DecidedMutation) -> str:
    """Return the actor and the cause, as far as they are recorded, and the time."""
    parts = mutation.actor, mutation.cause, clock(mutation.time)
    return " · ".join(line(part, _PREVIEW_CHARS) for part in parts if part)
