"""A place on a page for an error."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from nicegui import ui

from tallystick import TallystickError
from tallystick_node.console.formats import explain, visible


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
