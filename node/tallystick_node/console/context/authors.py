"""The authors of edits, and the dialog with the authors of a root's present content."""

from __future__ import annotations

from nicegui import ui

from tallystick.contexts import BlameLine, Edit, StoredContext
from tallystick_node.console import formats, limits
from tallystick_node.console.context import wording
from tallystick_node.console.context.reading import Root
from tallystick_node.console.view import View
from tallystick_node.console.widgets import heading, muted, paged_rows, text


def edit_time(edit: Edit) -> None:
    """Draw the time of an edit, if it is known."""
    if (time := wording.time_of(edit)) is not None:
        muted(wording.short_time(time)).classes("text-no-wrap").props["title"] = formats.clock(time)


def byline(edit: Edit, *, with_time: bool = True) -> None:
    """Draw the author, cause and time of an edit."""
    with ui.element().classes("ts-row").style("gap: 0 8px"):
        text(wording.author(edit)).classes("text-weight-medium")
        if edit.cause:
            muted(formats.line(edit.cause))
        if with_time:
            edit_time(edit)


def authors_dialog(view: View, stored: StoredContext, root: Root) -> None:
    """Open the dialog. It reads once."""

    def draw(line: BlameLine) -> None:
        text(wording.part(root.kind, line), mono=True)
        byline(line.edit)

    async def read() -> None:
        lines = await stored.blame(root.name, limit=limits.AUTHOR_LINES + 1)
        if not dialog.is_deleted:
            rows.set(lines[: limits.AUTHOR_LINES])
            remark.text = f"These are the first {limits.AUTHOR_LINES:,} parts." if lines else "It is empty."
            remark.visible = not 0 < len(lines) <= limits.AUTHOR_LINES

    with view.root, ui.dialog(value=True) as dialog, ui.card().classes("ts-dialog"):
        dialog.props["aria-label"] = "Authors"
        with ui.element().classes("ts-row justify-between no-wrap"):
            heading(f"Authors of {root.name}").classes("ts-text")
            ui.button("Close", on_click=dialog.close).props("flat autofocus")
        job = view.keep(read)
        rows = paged_rows("authors", limits.ROOT_ROWS, draw)
        remark = muted("Loading…")
    dialog.on("hide", job.cancel)
    dialog.on("hide", dialog.delete)
