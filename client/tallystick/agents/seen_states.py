"""Remembers the states that one `Agent` object has given to its callers, so that `save` can find their changes."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from tallystick._util.caller_thread import running_loop
from tallystick.causality.read_tracker import caller_thread
from tallystick.runs.current import CURRENT


@dataclass(slots=True)
class Seen:
    """A whole state as a caller has read or saved it.

    Attributes:
        given: the object that the caller has, and may have changed since.
        is_in_doubt: a save of the caller's changes may have been applied, so equal changes can be its own.
    """

    text: bytes
    given: object
    is_in_doubt: bool = False


class SeenStates:
    """Keeps the newest state of each step, tool, task or thread, for as long as that exists.

    Attributes:
        saving: lets the saves take turns, since each one changes what the next has seen.
    """

    def __init__(self) -> None:
        self.saving = asyncio.Lock()
        self.newest: Seen | None = None
        self._by_reader: WeakKeyDictionary[object, Seen] = WeakKeyDictionary()

    def note(self, text: bytes, given: object) -> None:
        """Record that the calling code has this state."""
        self.newest = Seen(text, given)
        if (reader := _reader()) is not None:
            self._by_reader[reader] = self.newest

    def base_of(self, state: object = None) -> Seen | None:
        """Return what the calling code has made a state of. Code that hasn't read has got it from code that has."""
        if self.newest is None or self.newest.given is state or (reader := _reader()) is None:
            return self.newest
        return self._by_reader.get(reader, self.newest)

    def find(self, state: object) -> Seen | None:
        """Return the record of this very object, or None."""
        return seen if (seen := self.base_of(state)) and seen.given is state else None


def _reader() -> object:
    if (scope := CURRENT.get()) and scope.inside:
        return scope
    return caller_thread.get() or (asyncio.current_task() if running_loop() else None)
