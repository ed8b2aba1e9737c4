"""A text that several replicas can edit at once.

- Indexes are code points, as in a Python str, but pycrdt counts bytes of UTF-8. An index inside a character would
  corrupt the text. In an ASCII text both are equal, so edits need not read it. The view remembers the state vector at
  which the text was known to be ASCII, which changes with every edit of others.
- Other texts are cached and edited along, since pycrdt walks over all earlier edits to read one.
- Indexes that are negative or beyond the end work as in a slice.
- Texts that two replicas insert at the same index are both kept, unbroken. If one replica deletes a range in which
  another one inserts, the insertion is kept.
- Replacing the text changes only the words that differ: see `text_edits.py`. The difference is taken from the text
  that the program has read. So the view keeps that text, and makes the program's own edits in it too.
- Appending, and inserting at an anchor, need no index and don't read the text.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from tallystick.contexts.views.edit_record import RECORD, changing, refused, was_read
from tallystick.contexts.views.kinds import Kind
from tallystick.contexts.views.root import ReplicaAccess, TextRoot, View
from tallystick.contexts.views.text_anchor import TextAnchor, TextAnchors
from tallystick.contexts.views.text_edits import TextEdit, merged_text, text_edits
from tallystick.contexts.views.values import Value, ValueLike, check_key, check_text, child, normalise, read_value
from tallystick.errors import Conflict, Reason

RUN_BYTES: Final = 8 * 1024
"""Growth of a text after which an insertion ends with a deleted character. pycrdt joins what one writer adds piece by
piece into one item, and each further piece takes as long as that item is. The deleted character begins a new item."""


class TextView(View[TextRoot]):
    """A root as a text.

    Example:
        notes = context.text("notes")
        notes.append("first line\\n")
        notes.insert(0, "# Notes\\n")
        str(notes)

    Raises:
        Invalid: `INVALID_VALUE`: not a str, or a lone surrogate; `TOO_LARGE`; `TYPE_CLASH`: the root has another kind.
    """

    kind = Kind.TEXT

    def __init__(self, held: ReplicaAccess, name: str, read_texts: dict[str, bytearray]) -> None:
        super().__init__(held, name)
        self._read_texts = read_texts
        """By the name of a root, its text as the program knows it, in UTF-8."""
        self._ascii_state = b""
        """State vector at which the text was known to be ASCII; empty if unknown."""
        self._text = ""
        self._appended: list[str] = []
        """What was appended to `_text` since it was last read."""
        self._text_version: tuple[object, bytes, int] | None = None
        self.anchors = TextAnchors(self._root, self._insert_at)

    def __str__(self) -> str:
        self._read_texts[self._name] = bytearray((text := self._current()).encode())
        return was_read(self._name, text)

    def __len__(self) -> int:
        root = self._root()
        return len(root) if self._is_ascii(root) else len(self._read(root))

    def __getitem__(self, index: int | slice) -> str:
        return str(self)[index]

    def __contains__(self, part: str) -> bool:
        return part in was_read(self._name, self._current())

    def __bool__(self) -> bool:
        return len(self) > 0

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._name!r}, {self._current()!r:.200})"

    def insert(self, index: int, text: str) -> None:
        """Insert text before this index."""
        self.replace(index, index, text)

    def append(self, text: str) -> None:
        """Add text at the end."""
        self._insert_at(None, text)

    def delete(self, start: int, stop: int) -> None:
        """Delete the characters from `start` up to, but not including, `stop`."""
        self.replace(start, stop, "")

    def clear(self) -> None:
        """Delete the current content. Text that is inserted concurrently stays."""
        changing(self._name, None, self._current)
        self.replace(0, len(self), "")
        self._read_texts[self._name] = bytearray()

    def replace(self, start: int, stop: int, text: str) -> None:
        """Replace the characters from `start` up to, but not including, `stop`, in one edit."""
        plain = check_text(text, self._path)
        root = self._root()
        is_ascii = self._is_ascii(root)
        start, stop = _range(start, stop, len(root) if is_ascii else len(self._read(root)))
        if start == stop and not plain:
            return
        changing(self._name, None, self._current, replaces=False)
        with self._edit(root) as edited:
            is_ascii = is_ascii if edited is root else self._is_ascii(edited)
            self._replace(edited, start, stop, plain, is_ascii=is_ascii)

    def set(self, text: str, *, base: str | None = None) -> None:
        """Rewrite the text, and keep what others have changed since you read it.

        Only the words in which `text` differs from `base` are replaced. In scripts without spaces, such as Chinese,
        single characters are. If another replica changes the same word at the same time, the text has both new words
        side by side, and `Context.overlaps` reports that.

        Example:
            seen = str(notes)
            notes.set(await proofread(seen), base=seen)

        Args:
            base: the text from which `text` was made. The default is what you have last read or set through this
                open context, with your own edits since, or what the run has last got from `Agent.read_context`. If
                there is none, the whole text is replaced. Pass it if another task may read the text meanwhile.

        Raises:
            Conflict: `MERGE_CONFLICT`: someone else has changed the same words since. Nothing was changed.
        """
        plain, before = check_text(text, self._path), self._current()
        changing(self._name, None, self._current, replaces=False)
        if (merged := merged_text(self._base(before) if base is None else base, plain, before)) is None:
            raise refused(
                Conflict(
                    f"someone else has changed the same words of the text {self._name!r} since it was read",
                    reason=Reason.MERGE_CONFLICT,
                    metadata={"root": self._name},
                    advice="Read the text again, and repeat the change. To overwrite it, pass `base=str(text)`.",
                )
            )
        if edits := text_edits(before, merged):
            self._rewrite(before, merged, edits)
        self._read_texts[self._name] = bytearray(plain.encode())

    def _base(self, current: str) -> str:
        if (known := self._read_texts.get(self._name)) is not None:
            return known.decode(errors="replace")
        outdated = record.outdated_text(self._name) if (record := RECORD.get()) else None
        return current if outdated is None else outdated

    def _current(self) -> str:
        return self._read(self._root())

    def _rewrite(self, before: str, after: str, edits: list[TextEdit]) -> None:
        with self._edit() as root:
            if len(before.encode()) == len(root):
                for edit, (first, last) in zip(edits, _ranges_in_bytes(before, edits), strict=True):
                    self._write(root, first, last, edit.text, _last_letter_bytes(before[edit.start : edit.stop]))
                self._text, self._appended, self._text_version = after, [], self._version(root)
            else:  # it has embedded objects
                for edit in edits:
                    self._replace(root, edit.start, edit.stop, edit.text, is_ascii=False)

    def anchor(self, index: int) -> TextAnchor:
        """Return a position that moves along with all edits, to insert text there later. The index is as in a slice."""
        return self.anchors.add(_range(index, index, len(self))[0])

    def format(self, start: int, stop: int, attributes: dict[str, ValueLike]) -> None:
        """Set attributes of a range, such as `{"bold": True}`. None removes an attribute."""
        plain: dict[str, Value] = {
            check_key(name, self._path): normalise(value, child(self._path, name)) for name, value in attributes.items()
        }
        start, stop = _range(start, stop, len(self))
        if start == stop or not plain:
            return
        with self._edit() as root:
            first, last = (start, stop) if self._is_ascii(root) else self._units(root, start, stop)
            root.format(first, last, plain)

    def runs(self) -> list[tuple[str, dict[str, Value]]]:
        """Return the text in parts with equal attributes."""
        found = []
        for part, attributes in self._root().diff():
            if isinstance(part, str):
                found.append((part, {name: read_value(value) for name, value in sorted((attributes or {}).items())}))
        return found

    def _replace(self, root: TextRoot, start: int, stop: int, text: str, *, is_ascii: bool) -> None:
        first, last = (start, stop) if is_ascii else self._units(root, start, stop)
        before = None if is_ascii else self._read(root)
        self._write(root, first, last, text)
        self._ascii_state = self._held.doc.get_state() if is_ascii and text.isascii() else b""
        if before is not None:
            self._text, self._text_version = before[:start] + text + before[stop:], self._version(root)

    def _insert_at(self, position: int | None, text: str) -> None:
        """Insert text at one of pycrdt's positions, or at the end. What is known of the content stays known."""
        plain = check_text(text, self._path)
        root = self._root()
        if not plain:
            return
        changing(self._name, None, self._current, replaces=False)
        with self._edit(root) as edited:
            version, length = self._version(edited), len(edited)
            position = length if position is None else min(position, length)
            self._write(edited, position, position, plain)
            now = self._version(edited)
            if version[1] == self._ascii_state and plain.isascii():
                self._ascii_state = now[1]
            if version == self._text_version and position == length:
                self._appended.append(plain)
                self._text_version = now

    def _write(self, root: TextRoot, first: int, last: int, text: str, behind: int = 0) -> None:
        """Replace a range that is given in pycrdt's positions.

        Args:
            behind: number of the range's last bytes that the new text is put in front of. A new word that is put inside
                the old one stays in front of what others add after that word.
        """
        self.anchors.on_edit(root, first, last, text)
        length, size_bytes = len(root), len(text.encode())
        if (known := self._read_texts.get(self._name)) is not None:
            if len(known) == length:
                known[first:last] = text.encode()
            elif first == length:  # Others have edited the text, so its other positions don't fit.
                known += text.encode()
        if first == last and length // RUN_BYTES != (length + size_bytes) // RUN_BYTES:
            text, behind = text + " ", 1
        elif first < last:
            del root[first : last - behind]
        if text:
            root.insert(first, text)
        if behind:
            del root[first + size_bytes : first + size_bytes + behind]

    def _version(self, root: TextRoot) -> tuple[object, bytes, int]:
        """Identify the content: an insertion changes the state vector, and deletions alone change the length."""
        return root.doc, root.doc.get_state(), len(root)

    def _read(self, root: TextRoot) -> str:
        version = self._version(root)
        if version != self._text_version:
            self._text, self._text_version = str(root), version
        elif self._appended:
            self._text += "".join(self._appended)
        self._appended.clear()
        return self._text

    def _is_ascii(self, root: TextRoot) -> bool:
        """Return whether indexes equal byte offsets. Embedded objects count too."""
        state = self._held.doc.get_state()
        if not self._ascii_state or state != self._ascii_state:
            text = self._read(root)
            self._ascii_state = state if text.isascii() and len(text) == len(root) else b""
        return bool(self._ascii_state)

    def _units(self, root: TextRoot, start: int, stop: int) -> tuple[int, int]:
        """Convert indexes of a text that is not ASCII to those of pycrdt."""
        text = self._read(root)
        first = len(text[:start].encode())
        last = first + len(text[start:stop].encode())
        if last + len(text[stop:].encode()) == len(root):
            return first, last
        if len(root) != sum(len(part.encode()) if isinstance(part, str) else 1 for part, _ in root.diff()):
            self._clash(Kind.LIST)
        return _skip_embedded(root, first), _skip_embedded(root, last)


def _last_letter_bytes(old: str) -> int:
    """Return the size of the last character, unless it is a word by itself."""
    return len(old[-1].encode()) if len(old) > 1 and not old[-2].isspace() else 0


def _ranges_in_bytes(text: str, edits: list[TextEdit]) -> Iterator[tuple[int, int]]:
    """Yield the ranges of edits, which come last one first, in bytes of UTF-8."""
    index, position = len(text), len(text.encode())
    for edit in edits:
        stop = position - len(text[edit.stop : index].encode())
        index, position = edit.start, stop - len(text[edit.start : edit.stop].encode())
        yield position, stop


def _range(start: int, stop: int, length: int) -> tuple[int, int]:
    """Convert a range as a slice does."""
    start, stop, _ = slice(start, stop).indices(length)
    return start, max(start, stop)


def _skip_embedded(root: TextRoot, text_bytes: int) -> int:
    """Return pycrdt's index after that many bytes of text. Embedded objects before it count as 1 each."""
    embedded = 0
    for part, _ in root.diff():
        if not isinstance(part, str):
            embedded += 1
        elif text_bytes <= (size_bytes := len(part.encode())):
            break
        else:
            text_bytes -= size_bytes
            embedded += size_bytes
    return embedded + text_bytes
