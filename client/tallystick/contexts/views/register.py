"""A register that keeps all values that were set concurrently.

- Each writer id has its own key. Setting a value removes the keys that this replica knows and writes its own.
  Concurrent values stay side by side, until a replica that has received them all sets a new one.
- Each value has a hybrid clock: the writer's time, but later than all values that it had seen. It determines the order
  of the values, the same on all replicas, and drops none.
"""

from __future__ import annotations

from typing import cast

from tallystick.contexts.views.edit_record import changing, was_read
from tallystick.contexts.views.kinds import Kind, Slot, register_slots, register_values, to_plain
from tallystick.contexts.views.read_only import read_only
from tallystick.contexts.views.root import MapRoot, View, read_items
from tallystick.contexts.views.values import SAFE_INT, Value, ValueLike, normalise


class RegisterView(View[MapRoot]):
    """A root as a multi-value register.

    Example:
        goal = context.register("goal")
        goal.set("ship on Friday")
        if goal.is_conflicted:
            goal.set(choose(goal.values()))
    """

    kind = Kind.REGISTER

    @property
    def value(self) -> Value:
        """Latest value by hybrid clock, then by writer id; the same on all replicas. None if it was never set."""
        values = self.values()
        return values[0] if values else None

    @property
    def is_conflicted(self) -> bool:
        """Whether there are several concurrent values."""
        return len(self.values()) > 1

    def values(self) -> list[Value]:
        """Return the distinct concurrent values, latest first; an empty list if none was set."""
        return was_read(self._name, cast("list[Value]", [*map(read_only, register_values(read_items(self._root())))]))

    def slots(self) -> list[Slot]:
        """Return the concurrent values with their writer ids and times, one for each writer."""
        return register_slots(read_items(self._root()))

    def set(self, value: ValueLike) -> None:
        """Set the value, in place of all values that this replica has received.

        Raises:
            Invalid: `INVALID_VALUE`, `TOO_DEEP` or `TOO_LARGE`: a value that can't be stored; `TYPE_CLASH`: the root
                has another kind.
        """
        plain = normalise(value, self._path, inside=1)
        writer = str(self._held.writer)
        unix_ms, count = self._next_time()
        self._replacing()
        with self._edit() as root:
            for key in list(root.keys()):
                if key != writer:
                    del root[key]
            root[writer] = [unix_ms, count, plain]

    def clear(self) -> None:
        """Remove all values that this replica has received, in one edit."""
        keys = list(self._root().keys())
        if not keys:
            return
        self._replacing()
        with self._edit() as root:
            for key in keys:
                del root[key]

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._name!r}, {self.values()!r:.200})"

    def _replacing(self) -> None:
        changing(self._name, None, lambda: to_plain(self.kind, read_items(self._root())))

    def _next_time(self) -> tuple[int, int]:
        now_ms = self._held.unix_ms()
        slots = self.slots()
        if not slots or slots[0].unix_ms < now_ms:
            return now_ms, 0
        # A slot with a time far ahead determines the next time too, up to the largest integer that a document can
        # store.
        return min(slots[0].unix_ms, SAFE_INT), min(slots[0].count + 1, SAFE_INT)
