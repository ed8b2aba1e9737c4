"""Remembers the states that one `Agent` object has given to its callers, so that `save` can find their changes.

An object is compared with the read that returned it. Any other value may be a copy of any state that its maker has.
"""

from __future__ import annotations

import asyncio
from typing import Final
from weakref import WeakKeyDictionary, WeakSet

from msgspec import Struct

from tallystick._util.caller_thread import running_loop
from tallystick.causality.read_tracker import caller_thread
from tallystick.history.save_state import Base
from tallystick.runs.current import CURRENT

KEPT_STATES: Final = 8
"""This many states are kept for the `Agent` object, and as many for each step, tool, task or thread that uses it."""


class Seen(Struct):
    """A whole state as a caller has read or saved it.

    Attributes:
        given: the object that the caller has, and may have changed since.
        is_read: a read has returned that object.
        is_saved: `text` is what the caller has saved.
        is_in_doubt: a save of the caller's changes may have been applied, so equal changes can be its own.
    """

    text: bytes
    given: object
    is_read: bool = True
    is_saved: bool = False
    is_in_doubt: bool = False


class Origin(Struct, frozen=True):
    """What a value was made from: `seen`, or else one of the `earlier` states."""

    seen: Seen | None
    earlier: tuple[Seen, ...] = ()
    is_read_object: bool = False

    def base(self) -> Base:
        """Return what `save` compares the value with."""
        if (seen := self.seen) is None:
            return Base(None)
        earlier = {(each.text, each.is_saved): None for each in self.earlier if each.text != seen.text}
        return Base(seen.text, seen.is_in_doubt, seen.is_read, self.is_read_object, tuple(earlier))


class SeenStates:
    """Keeps the newest states, and those that each step, tool, task or thread has had since its last save.

    Attributes:
        saving: lets the saves take turns, since each one changes what the next has seen.
        fixed: the origin of the only value that this object will save.
    """

    def __init__(self) -> None:
        self.saving = asyncio.Lock()
        self.fixed: Origin | None = None
        self._newest: list[Seen] = []
        self._by_reader: WeakKeyDictionary[object, list[Seen]] = WeakKeyDictionary()
        self._refused: WeakSet[object] = WeakSet()

    def note(self, text: bytes, given: object) -> None:
        """Record that the calling code has read this state."""
        reader = self._reader()
        own = [] if reader in self._refused else self._by_reader.get(reader, [])
        # The oldest two stay, a save and a read, since later states hide what has changed after those.
        self._add(Seen(text, given), own if len(own) < KEPT_STATES else own[:2] + own[3:])

    def note_saved(self, text: bytes, given: object, origin: Origin) -> None:
        """Record that the calling code has saved this state."""
        self._add(Seen(text, given, is_read=origin.is_read_object, is_saved=True), [])

    def note_refused(self) -> None:
        """Record a conflict. The calling code has to read again, so only its next read will count."""
        self._refused.add(self._reader())

    def origin_of(self, state: object) -> Origin:
        """Return what the calling code has made a state of. Code that hasn't read has got it from code that has."""
        if self.fixed:
            return self.fixed
        if seen := self.find(state):
            return Origin(seen, is_read_object=seen.is_read)
        had = self._by_reader.get(self._reader()) or [each for each in self._newest if each.is_read] or self._newest
        return Origin(had[-1], tuple(had[:-1])) if had else Origin(None)

    def find(self, state: object) -> Seen | None:
        """Return the newest record of this very object, or None."""
        kept = self._by_reader.get(self._reader(), []) + self._newest
        return next((each for each in reversed(kept) if each.given is state), None)

    def _add(self, seen: Seen, own: list[Seen]) -> None:
        reader = self._reader()
        self._refused.discard(reader)
        self._by_reader[reader] = [*(each for each in own if each.given is not seen.given), seen]
        self._newest = [*(each for each in self._newest if each.given is not seen.given), seen][-KEPT_STATES:]

    def _reader(self) -> object:
        if (scope := CURRENT.get()) and scope.inside:
            return scope
        return caller_thread.get() or (asyncio.current_task() if running_loop() else None) or self
