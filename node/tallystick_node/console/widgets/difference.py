"""The difference of two states."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from nicegui import ui

from tallystick import JSON
from tallystick.history import StateChange
from tallystick_node.console import formats, limits
from tallystick_node.console.widgets.text import muted, text

_VALUE_CHARS: Final = 600
_LEAD_CHARS: Final = 40


def difference(changes: Sequence[StateChange]) -> ui.element:
    """Draw the changes of `tallystick.history.diff(before, after)`: each path with its old and new value."""
    with ui.element().classes("ts-difference") as box:
        for change in changes[: limits.DIFFERENCE_ROWS]:
            before, after = sides(change.before, change.after)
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


def sides(before: JSON, after: JSON) -> tuple[str, str]:
    """Return both values as text. Long strings begin shortly before their first difference."""
    mark = ""
    if isinstance(before, str) and isinstance(after, str) and max(len(before), len(after)) > _VALUE_CHARS:
        start = 0
        while start < len(before) and before[start : start + _LEAD_CHARS] == after[start : start + _LEAD_CHARS]:
            start += _LEAD_CHARS
        if start > _LEAD_CHARS:
            mark, before, after = "…", before[start - _LEAD_CHARS :], after[start - _LEAD_CHARS :]
    return mark + formats.brief(before, _VALUE_CHARS), mark + formats.brief(after, _VALUE_CHARS)
