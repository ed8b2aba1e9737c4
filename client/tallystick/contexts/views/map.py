"""A map in which one of several concurrent writes to a key wins.

- Setting a key replaces its whole value. Nested dicts are plain values and don't merge: two replicas that create a
  nested shared map under the same key at once would lose the content of one. To merge field by field, use a key for
  each field, such as `plan["task1/status"]`, and read them with `below("task1")`.
- Of concurrent writes to a key, that of the higher writer id wins, not always the latest one. The ids are random, but
  all replicas agree on the winner. To keep both values, use a register.
- Don't read, change and write back a value: use a counter for sums and a set for collections.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, MutableMapping
from copy import deepcopy
from functools import partial
from typing import Any

from tallystick.contexts.views.edit_record import RECORD, changing, was_read
from tallystick.contexts.views.kinds import Kind
from tallystick.contexts.views.read_only import read_only
from tallystick.contexts.views.root import ABSENT, MapRoot, View, get_or_absent, read_items
from tallystick.contexts.views.values import Value, ValueLike, check_key, child, normalise, read_value


class MapView(View[MapRoot], MutableMapping[str, Value]):
    """A root as a map, with the methods of a dict. Keys are sorted.

    The lists and dicts that you read can't be changed in place. Set the key again instead.

    Example:
        tasks = context.map("tasks")
        tasks["t1/status"] = "open"
        tasks.below("t1")                    # {"status": "open"}

    Raises:
        Invalid: `INVALID_VALUE`, `TOO_DEEP` or `TOO_LARGE`: a value that can't be stored; `TYPE_CLASH`: the root has
            another kind.
    """

    kind = Kind.MAP

    def __getitem__(self, key: str) -> Value:
        root = self._root()
        if not isinstance(key, str):
            raise KeyError(key)
        value = get_or_absent(root, key)
        if value is ABSENT:
            raise KeyError(key)
        return was_read(self._name, read_only(read_value(value)), key)

    def __setitem__(self, key: str, value: ValueLike) -> None:
        self.set_many({key: value})

    def __delitem__(self, key: str) -> None:
        if key not in self:
            raise KeyError(key)
        self._replacing([key])
        with self._edit() as root:
            del root[key]

    def __contains__(self, key: object) -> bool:
        return isinstance(key, str) and key in self._root()

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self._root().keys()))

    def __len__(self) -> int:
        return len(self._root())

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._name!r}, {self.to_dict()!r:.200})"

    def to_dict(self) -> dict[str, Value]:
        """Return a copy of the content as a dict."""
        return was_read(self._name, read_items(self._root()))

    def below(self, path: str) -> dict[str, Value]:
        """Return the values whose keys start with this path and a `/`, by the remaining key."""
        begin = f"{path}/"
        root = self._root()
        values = {key: was_read(self._name, read_value(root[key]), key) for key in self._keys_from(begin)}
        return read_only({key.removeprefix(begin): value for key, value in values.items()})

    def pop(self, key: str, default: Any = ABSENT) -> Any:
        """Remove a key and return its value, as `dict.pop` does. You can change that value."""
        if default is not ABSENT and key not in self:
            return default
        return deepcopy(super().pop(key))

    def setdefault(self, key: str, default: ValueLike = None) -> Value:
        """Set a key unless it exists, and return its value."""
        if key not in self:
            self[key] = default
        return self[key]

    def update(  # type: ignore[override]  # typeshed has one overload for each form of dict(...)
        self, *others: Mapping[str, ValueLike] | Iterable[tuple[str, ValueLike]], **items: ValueLike
    ) -> None:
        """Set several keys in one edit, as `dict.update` does. If one value is invalid, none is set."""
        self.set_many(dict(*others, **items))

    def set_many(self, items: Mapping[str, ValueLike]) -> None:
        """Set these keys in one edit. If one value is invalid, none is set."""
        plain: dict[str, Value] = {}
        for key, value in items.items():
            path = child(self._path, str(key))
            plain[check_key(key, path)] = normalise(value, path)
        if not plain:
            return
        self._replacing(plain)
        with self._edit(sets=plain) as root:
            for key, value in plain.items():
                root[key] = value

    def clear(self) -> None:
        """Remove all current keys, in one edit. Keys that are set concurrently stay."""
        keys = list(self)
        if not keys:
            return
        self._replacing(keys)
        with self._edit() as root:
            for key in keys:
                del root[key]

    def _replacing(self, keys: Iterable[str]) -> None:
        for key in keys if RECORD.get() else ():
            changing(self._name, key, partial(self._value_or_none, key))

    def _value_or_none(self, key: str) -> object:
        return None if (value := get_or_absent(self._root(), key)) is ABSENT else read_value(value)
