"""Positions in a text that move along with edits.

- Positions are kept as pycrdt counts, in bytes of UTF-8. pycrdt has positions of its own, but they fail in texts that
  are not ASCII.
- Local edits move the anchors at once, since pycrdt reports them only when the transaction ends. That report is then
  skipped. All other changes are taken from the reports: edits of others, undo, and edits past the view.
- If the document is replaced, the old and the new text are compared.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping

import pycrdt

from tallystick.contexts.typed_document import open_transaction
from tallystick.contexts.views.text_edits import text_edits


class TextAnchor:
    """A position in a text that moves along with edits. Created by `TextView.anchor`.

    It follows the character before it. If that is deleted, it stays at the place of the deletion. Text that others
    insert exactly here comes behind it.

    Example:
        end = notes.anchor(len(notes))
        answer = await ask_a_model()
        end.insert(answer)
    """

    def __init__(self, anchors: TextAnchors, position: int) -> None:
        self._anchors = anchors
        self.position = position

    @property
    def index(self) -> int:
        """Current index in the text."""
        return self._anchors.index_of(self)

    def insert(self, text: str) -> None:
        """Insert text here, and move behind it. Texts that several agents insert piece by piece are not mixed.

        Raises:
            Invalid: as `TextView.insert`.
        """
        self._anchors.insert(self, text)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.index})"


class TextAnchors:
    """Moves the anchors of one text, as long as they are in use.

    Args:
        insert: inserts text at one of pycrdt's positions.
    """

    def __init__(self, root: Callable[[], pycrdt.Text], insert: Callable[[int, str], None]) -> None:
        self._root_now, self._insert = root, insert
        self._anchors: weakref.WeakSet[TextAnchor] = weakref.WeakSet()
        self._root: pycrdt.Text | None = None
        self._stop: Callable[[], None] | None = None
        self._edited_in: object = None
        self._inserting: TextAnchor | None = None

    def add(self, index: int) -> TextAnchor:
        """Return a new anchor at this index."""
        anchor = TextAnchor(self, position_of(self._follow_document(), index))
        self._anchors.add(anchor)
        return anchor

    def index_of(self, anchor: TextAnchor) -> int:
        """Return the current index of an anchor."""
        return index_of(self._follow_document(), anchor.position)

    def insert(self, anchor: TextAnchor, text: str) -> None:
        """Insert text at an anchor, and move it behind the text."""
        self._follow_document()
        self._inserting = anchor
        try:
            self._insert(anchor.position, text)
        finally:
            self._inserting = None

    def on_edit(self, root: pycrdt.Text, start: int, stop: int, text: str) -> None:
        """Move the anchors for a local edit in the open transaction."""
        self._edited_in = open_transaction(root.doc)
        if self._anchors:
            self._follow_document()
            self._move(start, stop, len(text.encode()))

    def close(self) -> None:
        """Stop observing."""
        if self._stop is not None:
            self._stop()
        self._stop = self._root = None

    def _follow_document(self) -> pycrdt.Text:
        """Return the text of the current document, and observe it. If it is another one, move the anchors."""
        root = self._root_now()
        if root is self._root:
            return root
        old = self._root
        self.close()
        if old is not None and self._anchors:
            before, after = str(old), str(root)
            for edit in (each.narrowed(before) for each in text_edits(before, after)):
                start, stop = position_of(old, edit.start), position_of(old, edit.stop)
                self._move(start, stop, len(edit.text.encode()))
        here = weakref.ref(self)  # pycrdt would keep the view in memory otherwise

        def receive_event(event: object) -> None:
            if (anchors := here()) is not None:
                anchors.on_event(event)

        self._stop = root.integrated.observe(receive_event).drop
        self._root = root
        return root

    def on_event(self, event: object) -> None:
        """Move the anchors for a change that pycrdt reports."""
        if self._root is None or not self._anchors:
            return
        if self._edited_in is not None and self._edited_in is open_transaction(self._root.doc):
            return
        for start, stop, size in _replaced(getattr(event, "delta")):  # noqa: B009 - pycrdt's types lack it
            self._move(start, stop, size)

    def _move(self, start: int, stop: int, size: int) -> None:
        """Move the anchors, since the bytes from `start` to `stop` were replaced by `size` others."""
        for anchor in tuple(self._anchors):
            if anchor.position > start or anchor is self._inserting:
                anchor.position = start + size + max(0, anchor.position - stop)


def position_of(root: pycrdt.Text, index: int) -> int:
    """Convert an index in characters to pycrdt's, in bytes. Embedded objects count as 1 there."""
    text = str(root)
    if len(text) == len(root):
        return index
    at = 0
    for part, _ in root.diff():
        if not isinstance(part, str):
            at += 1
        elif index <= len(part):
            return at + len(part[:index].encode())
        else:
            at += len(part.encode())
            index -= len(part)
    return at


def index_of(root: pycrdt.Text, position: int) -> int:
    """Convert pycrdt's index to one in characters."""
    if len(str(root)) == len(root):
        return position
    index = 0
    for part, _ in root.diff():
        data = part.encode() if isinstance(part, str) else b""
        size = len(data) or 1
        if position < size:
            return index + len(data[:position].decode(errors="ignore"))
        position -= size
        index += len(data.decode())
    return index


def _replaced(delta: Iterable[Mapping[str, object]]) -> Iterator[tuple[int, int, int]]:
    """Return pycrdt's steps as arguments of `TextAnchors._move`."""
    at = deleted = inserted = 0
    for step in delta:
        if "retain" in step:
            if deleted or inserted:
                yield at, at + deleted, inserted
            at += inserted + _number(step["retain"])
            deleted = inserted = 0
        elif "delete" in step:
            deleted += _number(step["delete"])
        else:
            new = step["insert"]
            inserted += len(new.encode()) if isinstance(new, str) else 1
    if deleted or inserted:
        yield at, at + deleted, inserted


def _number(value: object) -> int:
    return int(value) if isinstance(value, int | float) else 0
