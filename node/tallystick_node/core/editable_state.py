"""A JSON state that is changed in place and can be rolled back.

- All edits go through `EditableState`, which updates the exact size and records how to undo them.
- A value that is passed in belongs to the state: callers must not change it afterwards.
- After a rollback the order of an object's members may differ, so nothing may depend on it.
"""

from __future__ import annotations

from collections.abc import Callable

from tallystick_node.core.json_values import JsonList, JsonObject, JsonValue, json_size

type _Undo = tuple[Callable[..., object], tuple[object, ...]]

EMPTY_SIZE_BYTES = 2
"""Size of `{}`, the state of an empty log."""


class EditableState:
    """A JSON value with undo. `size_bytes` is its size as compact JSON.

    The root is stored in an object under the key "", so that it can be replaced like any member.
    """

    __slots__ = ("_size_before", "_undo", "holder", "size_bytes")

    def __init__(self, root: JsonValue, size_bytes: int) -> None:
        self.holder: JsonObject = {"": root}
        self.size_bytes = size_bytes
        self._undo: list[_Undo] = []
        self._size_before = size_bytes

    @classmethod
    def empty(cls) -> EditableState:
        return cls({}, EMPTY_SIZE_BYTES)

    @property
    def root(self) -> JsonValue:
        """The current value. Callers must not change it."""
        return self.holder[""]

    def commit(self) -> None:
        """Accept the edits since the last `commit` or `rollback`."""
        self._undo.clear()
        self._size_before = self.size_bytes

    def rollback(self) -> None:
        """Undo the edits since the last `commit` or `rollback`."""
        for function, arguments in reversed(self._undo):
            function(*arguments)
        self._undo.clear()
        self.size_bytes = self._size_before

    def mark(self) -> tuple[int, int]:
        """Return a mark for `rollback_to`."""
        return len(self._undo), self.size_bytes

    def rollback_to(self, mark: tuple[int, int]) -> None:
        """Undo the edits since a mark. There must be no `commit` in between."""
        count, self.size_bytes = mark
        while len(self._undo) > count:
            function, arguments = self._undo.pop()
            function(*arguments)

    def put_member(self, node: JsonObject, key: str, value: JsonValue) -> None:
        """Add or replace a member."""
        if key in node:
            old = node[key]
            self.size_bytes += json_size(value) - json_size(old)
            self._undo.append((node.__setitem__, (key, old)))
        else:
            self.size_bytes += json_size(value) + json_size(key) + (2 if node else 1)
            self._undo.append((node.__delitem__, (key,)))
        node[key] = value

    def drop_member(self, node: JsonObject, key: str) -> None:
        """Remove an existing member."""
        old = node.pop(key)
        self.size_bytes -= json_size(old) + json_size(key) + (2 if node else 1)
        self._undo.append((node.__setitem__, (key, old)))

    def put_item(self, node: JsonList, index: int, value: JsonValue) -> None:
        """Replace an existing item."""
        old = node[index]
        self.size_bytes += json_size(value) - json_size(old)
        self._undo.append((node.__setitem__, (index, old)))
        node[index] = value

    def insert_item(self, node: JsonList, index: int, value: JsonValue) -> None:
        """Insert an item before `index`; `len(node)` appends it."""
        self.size_bytes += json_size(value) + (1 if node else 0)
        self._undo.append((node.__delitem__, (index,)))
        node.insert(index, value)

    def drop_item(self, node: JsonList, index: int) -> None:
        """Remove an existing item."""
        old = node.pop(index)
        self.size_bytes -= json_size(old) + (1 if node else 0)
        self._undo.append((node.insert, (index, old)))
