"""Undo and redo of this replica's own transactions.

- Undoing a transaction is a new edit, which merges like any other. Edits of others stay. Redoing is undoing that edit.
- The last `UNDO_STEPS` transactions can be undone, since the replica was opened.
- A transaction has several parts if others were made during it. Each part is undone by itself, the last one first.
- pycrdt's undo manager undoes changes of lists, texts and XML. With maps alone it loses keys that two replicas set at
  once, so what their keys held is recorded here, and put back (`_undone_values`).
- The manager is made for each undo, from the ids that the part wrote and deleted. `_holder`, another one, only keeps
  pycrdt from discarding deleted content. It accepts no new roots during a transaction.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Final, cast

import pycrdt
from msgspec import Struct, field

from tallystick.contexts.lib0 import Reader, read_state_vector, write_uint
from tallystick.contexts.limits import UNDO_STEPS
from tallystick.contexts.typed_document import Document, SharedType, convert_panics
from tallystick.contexts.views.kinds import OWN_KEYS, RESERVED, RESTORED, Kind, counter_value, register_keys
from tallystick.contexts.views.root import ABSENT, MapRoot, get_or_absent, kinds_in

KEPT_PARTS: Final = 3 * UNDO_STEPS
"""Number of parts after which `_holder` is replaced, so that it does not grow without end."""

_PLAIN: Final = (type(None), bool, int, float, str, bytes, bytearray, list, dict)

type KeyValues = Mapping[str, object]


class Part(Struct):
    """What one transaction of pycrdt changed.

    Attributes:
        first: clock of the first id that it wrote.
        end: clock after the last one; None until a later part begins.
        deleted: the deleted ids, encoded.
        size_bytes: size of its update.
        keys: by root and key, the value before and after; only plain values.
    """

    first: int
    end: int | None
    deleted: bytes
    size_bytes: int
    keys: dict[str, dict[str, tuple[object, object]]] = field(default_factory=dict)


class Undo:
    """Undo and redo of one document.

    Args:
        origin: origin of the transactions that can be undone.
        unix_ms: returns the time in milliseconds since 1970.
    """

    def __init__(self, doc: Document, origin: str, unix_ms: Callable[[], int]) -> None:
        self._doc, self._origin, self._unix_ms = doc, origin, unix_ms
        self._done: deque[Sequence[Part]] = deque(maxlen=UNDO_STEPS)
        self._undone: deque[Sequence[Part]] = deque(maxlen=UNDO_STEPS)
        self._keys: dict[str, dict[str, tuple[object, object]]] = {}
        self._last: Part | None = None
        self._kept = 0
        self._stops: list[Callable[[], None]] = []
        self.new_roots: list[SharedType] = []
        self.is_recording = True
        self._holder = self._make_manager([], [])

    def add_root(self, name: str, root: SharedType) -> None:
        """Add a root whose type has become known, possibly during a transaction."""
        if name == RESERVED:
            self._observe(root, self._on_reserved)
            return
        self.new_roots.append(root)
        if isinstance(root, pycrdt.Map):
            self._observe(root, lambda event: self._on_keys(name, event))

    def follow_roots(self) -> None:
        """Keep deleted content of new roots from now on. No transaction may be open."""
        for root in self.new_roots:
            self._holder.expand_scope(root)
        self.new_roots.clear()

    def take_part(self, event: pycrdt.TransactionEvent) -> Part:
        """Return what a local transaction changed. Call it for each one, in order."""
        keys, self._keys = self._keys, {}
        reader = Reader(event.update)
        first = None
        if (
            reader.uint()
        ):  # it wrote ids, all under the writer id of the document: their number, the id, the first clock
            reader.uint(), reader.uint()
            first = reader.uint()
            if self._last is not None:
                self._last.end = first
        deleted: bytes = getattr(event, "delete_set")  # noqa: B009 - pycrdt's types lack it
        part = Part(first or 0, 0 if first is None else None, deleted, len(event.update), keys)
        if first is not None:
            self._last = part
        self._kept += 1
        return part

    def push(self, parts: Sequence[Part]) -> None:
        """Record a finished transaction, so that it can be undone."""
        self._done.append(parts)
        self._undone.clear()
        if self._kept > KEPT_PARTS:
            self._holder, self._kept = self._make_manager(list(self._doc.typed.values()), []), 0

    def forget(self) -> None:
        """Forget all steps, since the content was replaced as a whole."""
        self._done.clear()
        self._undone.clear()

    def undo(self, parts: list[Part]) -> bool:
        """Undo the last transaction. Return False if there is none.

        Args:
            parts: gets the parts of this edit, as `take_part` returns them during the call.
        """
        return self._step(self._done, self._undone, parts)

    def redo(self, parts: list[Part]) -> bool:
        """Redo what was undone last. Return False if there is nothing to redo. `parts` is as in `undo`."""
        return self._step(self._undone, self._done, parts)

    def revert(self, parts: Sequence[Part]) -> None:
        """Undo these parts by new transactions."""
        kinds = kinds_in(self._doc)
        for part in reversed(parts):
            before = {name: self._content(name, keys, kinds.get(name)) for name, keys in part.keys.items()}
            with convert_panics():
                self._revert_ids(part, kinds)
                with self._doc.transaction():
                    for name, keys in part.keys.items():
                        self._restore_keys(name, kinds.get(name), keys, before[name])

    def close(self) -> None:
        """Unsubscribe from the roots."""
        for stop in self._stops:
            stop()
        self._stops.clear()

    def _step(self, source: deque[Sequence[Part]], target: deque[Sequence[Part]], parts: list[Part]) -> bool:
        if not source:
            return False
        self.revert(source.pop())
        target.append(parts)
        return True

    def _revert_ids(self, part: Part, kinds: dict[str, Kind]) -> None:
        writer = self._doc.client_id
        end = read_state_vector(self._doc.get_state()).get(writer, 0) if part.end is None else part.end
        written = pycrdt.IdSet()
        if end > part.first:
            written = pycrdt.IdSet.decode(b"".join(map(write_uint, (1, writer, 1, part.first, end - part.first))))
        item = self._doc.stack_item(pycrdt.IdSet.decode(part.deleted), written)
        roots = [root for name, root in self._doc.typed.items() if name != RESERVED and kinds.get(name) not in OWN_KEYS]
        self._make_manager(roots, [item]).undo()

    def _restore_keys(
        self, name: str, kind: Kind | None, changed: dict[str, tuple[object, object]], before: dict[str, object]
    ) -> None:
        root = cast("MapRoot", self._doc.typed[name])
        wanted = _undone_values(kind, self._doc.client_id, changed, before)
        if kind not in OWN_KEYS:  # the manager may have changed keys that should stay
            wanted = {key: wanted.get(key, before.get(key, ABSENT)) for key in changed}
        for key, value in wanted.items():
            now = get_or_absent(root, key)
            if _is_same(now, value):
                continue
            if value is ABSENT:
                del root[key]
            elif isinstance(value, _PLAIN):
                root[key] = value

    def _content(self, name: str, keys: dict[str, tuple[object, object]], kind: Kind | None) -> dict[str, object]:
        """Return the current values of the changed keys; for a kind with keys for each writer, of all keys."""
        root = cast("MapRoot", self._doc.typed[name])
        names = list(root.keys()) if kind in OWN_KEYS else list(keys)
        found = {key: get_or_absent(root, key) for key in names}
        return {key: value for key, value in found.items() if value is not ABSENT}

    def _observe(self, root: SharedType, callback: Callable[[object], None]) -> None:
        """Observe a root. `root.observe` would convert each event, also those of others' edits."""
        self._stops.append(root.integrated.observe(callback).drop)

    def _on_reserved(self, event: object) -> None:
        if RESTORED in getattr(event, "keys"):  # noqa: B009 - pycrdt's types lack it
            self.forget()

    def _on_keys(self, name: str, event: object) -> None:
        if not self.is_recording:
            return
        changes: dict[str, dict[str, object]] = getattr(event, "keys")  # noqa: B009 - pycrdt's types lack it
        recorded = self._keys.setdefault(name, {})
        for key, change in changes.items():
            old, new = change.get("oldValue", ABSENT), change.get("newValue", ABSENT)
            if all(value is ABSENT or isinstance(value, _PLAIN) for value in (old, new)):
                recorded[key] = old, new

    def _make_manager(self, roots: Sequence[SharedType], steps: list[pycrdt.StackItem[None]]) -> pycrdt.UndoManager:
        manager = pycrdt.UndoManager(
            scopes=list(roots), capture_timeout_millis=0, timestamp=self._unix_ms, undo_stack=steps
        )
        manager.include_origin(self._origin)
        return manager


# The values that undo puts back in roots that are stored as maps, by the kind of the root.
# - A key gets back its value from before the edit, unless it holds another value by now: another replica set that one.
# - Counters, sets and registers have keys for each writer. Only the writer itself may write them: of two values under
#   one key, one would vanish. So undo subtracts from a counter, and brings back elements and values under own keys.


def _is_same(one: object, other: object) -> bool:
    """Return whether two values are equal; 1 and True are not."""
    return one == other and isinstance(one, bool) == isinstance(other, bool)


def _undone_values(
    kind: Kind | None, writer: int, changed: Mapping[str, tuple[object, object]], now: KeyValues
) -> dict[str, object]:
    """Return the keys to write, with `ABSENT` for those to delete.

    Args:
        changed: by key, the value before the edit and after it.
        now: current content of the root.
    """
    if kind is Kind.COUNTER:
        return _counter(changed, now)
    if kind is Kind.SET:
        return _set(writer, changed, now)
    if kind is Kind.REGISTER:
        return _register(writer, changed, now)
    return {key: old for key, (old, new) in changed.items() if _is_same(now.get(key, ABSENT), new)}


def _counter(changed: Mapping[str, tuple[object, object]], now: KeyValues) -> dict[str, object]:
    wanted: dict[str, object] = {}
    for key, (old, new) in changed.items():
        if _is_same(now.get(key, ABSENT), new):
            wanted[key] = old
        else:
            wanted[key] = counter_value((now.get(key, 0), old, -counter_value((new,))))
    return wanted


def _set(writer: int, changed: Mapping[str, tuple[object, object]], now: KeyValues) -> dict[str, object]:
    wanted: dict[str, object] = {}
    held = {key.rpartition("#")[0] for key in now}
    for key, (old, new) in changed.items():
        text = key.rpartition("#")[0]
        if old is ABSENT and key in now:
            wanted[key] = ABSENT
        elif new is ABSENT and text not in held:
            wanted[f"{text}#{writer}"] = True
    return wanted


def _register(writer: int, changed: Mapping[str, tuple[object, object]], now: KeyValues) -> dict[str, object]:
    written = [new for _, new in changed.values() if new is not ABSENT]
    # By value, since an earlier undo may have brought it back under another key.
    left = [key for key, value in now.items() if key.partition("/")[0] == str(writer) and value in written]
    if len(left) < len(written) or (not written and now):
        return {}  # somebody who had seen the value set another one
    before = {key: old for key, (old, _) in changed.items() if old is not ABSENT}
    own = (str(writer) if place == 1 else f"{writer}/{place}" for place in itertools.count(1))
    free = (key for key in own if key in left or key not in now)
    return dict.fromkeys(left, ABSENT) | {next(free): before[key] for key in register_keys(before)}
