"""The rows of a JSON value in a tree. Only the parts that are open are visited."""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Iterable
from typing import Any, Final

from tallystick import JSON
from tallystick_node.console import formats, limits

Row = dict[str, Any]
MORE: Final = "+"
"""Ends the id of the row that stands for further members of its parent."""

_OPEN_AT_FIRST: Final = 12
_PREVIEW_CHARS: Final = 80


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
