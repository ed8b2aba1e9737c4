"""Records what the function of `Agent.edit_context` reads and replaces, so that it undoes nothing unseen.

A run has seen a value if its last `read_context` had it, if the function has read it, or if the run has written it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Set
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, cast

from msgspec import Struct

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.contexts.views.kinds import showable
from tallystick.errors import Conflict, Reason, TallystickError
from tallystick.runs.current import CURRENT

if TYPE_CHECKING:
    from tallystick.runs.scope import Scope

_PLACES: Final = 1000
"""An edit checks at most this many keys and roots."""

type _Place = tuple[str, str | None]
"""A root and one of its keys, or None for the whole root."""


class _Change(Struct):
    read: Callable[[], object]
    is_seen: bool
    is_replaced: bool = False


class EditRecord:
    """The record of one call of such a function.

    Args:
        content: what the run has last read from the context. Without it, nothing is checked.
        own_values: the `new_values` of the run's earlier edits.

    Attributes:
        opened: by the name of a board, the tasks that have got the status `open`.
        new_values: digests of the values that the edit leaves and the run knows. A note keeps them for replays.
    """

    def __init__(self, scope: Scope, context: str, content: Mapping[str, JSON] | None, own_values: Set[str]) -> None:
        self.scope, self._context, self._content, self._own_values = scope, context, content, own_values
        self.opened: Final[dict[str, set[str]]] = defaultdict(set)
        self.new_values: Final[list[str]] = []
        self.reads: Final[set[_Place]] = set()
        self._changes: dict[_Place, _Change] = {}

    def on_change(self, place: _Place, read: Callable[[], object], *, replaces: bool) -> None:
        """See `changing`."""
        if self._content is not None and place not in self._changes and len(self._changes) < _PLACES:
            old = showable(read())
            is_seen = old in (None, "", [], self._last_read(place)) or self._digest(place, old) in self._own_values
            self._changes[place] = _Change(read, is_seen)
        if change := self._changes.get(place):
            change.is_seen = change.is_seen or not self.reads.isdisjoint([place, (place[0], None)])
            change.is_replaced = change.is_replaced or (replaces and not change.is_seen)

    def outdated_text(self, root: str) -> str | None:
        """Return a text as the run has last read it, if others have changed it since. Call `on_change` first."""
        change = self._changes.get((root, None))
        return None if change is None or change.is_seen else str(self._last_read((root, None)) or "")

    def finish(self) -> None:
        """Call this once the function has returned, since it may clear a root and fill it again.

        Raises:
            Conflict: the function has replaced a value that the run hasn't seen.
        """
        for place, change in self._changes.items():
            if change.is_replaced:  # Even by an equal value: two runs that each take 1 from 10 both arrive at 9.
                raise refused(
                    Conflict(
                        f"an edit of context {self._context!r} would replace a value in {place[0]!r} that someone else "
                        "has changed since the run read it",
                        reason=Reason.MERGE_CONFLICT,
                        metadata={"context": self._context, "root": place[0]},
                        advice="Read the value inside the edit's function, or read the context again before the edit.",
                    )
                )
            if change.is_seen:
                self.new_values.append(self._digest(place, showable(change.read())))

    def _last_read(self, place: _Place) -> JSON:
        root = (self._content or {}).get(place[0])
        if place[1] is None:
            return root
        if not isinstance(root, dict):
            return None
        task, _, field = place[1].partition("/")
        fields = root.get(task) if place[1] not in root else None  # A board shows its keys in two levels.
        return fields.get(field) if isinstance(fields, dict) else root.get(place[1])

    def _digest(self, place: _Place, value: object) -> str:
        return digest_of([self._context, *place, cast("JSON", value)])


RECORD: Final[ContextVar[EditRecord | None]] = ContextVar("tallystick_edit_record", default=None)


def was_read[T](root: str, value: T, key: str | None = None) -> T:
    """Record that the program gets the content of a root or of one key, and return that value."""
    if record := RECORD.get():
        record.reads.add((root, key))
    return value


def changing(root: str, key: str | None, read: Callable[[], object], *, replaces: bool = True) -> None:
    """Record that the program is about to replace a value, or a part of it. `read` must not call `was_read`."""
    if record := RECORD.get():
        record.on_change((root, key), read, replaces=replaces)


def refused(error: TallystickError) -> BaseException:
    """Return what a view raises for this error. A run that an earlier release has begun is held instead."""
    scope = record.scope if (record := RECORD.get()) else CURRENT.get()
    if scope is None:
        return error
    from tallystick.runs.refusals import refusal  # Nodes use the views too, and start faster without the runs.

    return refusal(scope, error)
