"""Remember what each turn without a key was given, since only its count identifies such a turn."""

from __future__ import annotations

from collections import defaultdict
from itertools import count as count_from
from typing import Any, Final
from weakref import ref

from tallystick._model.digests import digest_of
from tallystick.integrations._loops.hidden_items import HiddenItems
from tallystick.integrations._loops.moves import Moves
from tallystick.runs.notes import BEGUN, Note
from tallystick.runs.races.contestants import Contestant
from tallystick.runs.scope import Scope


class Series:
    """The loops of one agent in a scope that have no key. A note has the digests of what each one was given.

    After a deploy, a replay may give stored loops the same as it gives a new one. The new loop's note lists them as
    "shared", so that the next replay doesn't take them for that loop.

    Attributes:
        is_reworded: a person has said that the prompts of this execution mean the same as the stored ones.
    """

    def __init__(self, scope: Scope, name: str) -> None:
        self._name = name
        self.is_reworded = False
        self.hidden_items: Final = HiddenItems()
        self._other_inputs: dict[int, dict[str, str]] = defaultdict(dict)
        self._tasks: dict[str, ref[object]] = {}
        self._moves = Moves(scope, name, "")
        self._stored: dict[int, dict[str, str]] = {}
        self._unmatched: dict[str, set[int]] = defaultdict(set)
        self._shared: set[tuple[int, str]] = set()
        self._inputs: set[str] = set()
        self._changed: dict[str, list[int]] = {}
        """By a digest, the counts of the stored loops that have got it, until a note lists them."""
        for counts in (count_from(1), count_from(-1, -1)):
            while note := scope.run.replay.notes.get(BEGUN, self._key(scope, count := next(counts))):
                self._stored[count] = note.value["given"]
                self._shared.update((each, digest) for each, digest in note.value.get("shared", ()))
                for digest in self._stored[count].values():
                    self._unmatched[digest].add(count)

    def is_in_other_task(self, task: object, contestants: tuple[Contestant, ...]) -> bool:
        """Return whether a loop isn't in the task of the first one. One contestant of a race counts as its caller."""
        tasks = {"": contestants[-1].caller if contestants else task, **{each.race: each.task for each in contestants}}
        return any(self._tasks.setdefault(race, ref(own))() is not own for race, own in tasks.items())

    def repeats_input(self, digest: str) -> bool:
        """Take the digest of all that a loop was given, and return whether this execution has given it to another."""
        is_known = digest in self._inputs
        self._inputs.add(digest)
        return is_known

    def skip(self, first: int, end: int) -> None:
        """Stop expecting the loops from one position up to another."""
        for count in map(self._moves.count_at, range(first, end)):
            for digest in self._stored.get(count, {}).values():
                self._unmatched[digest].discard(count)

    def has_moved(self, scope: Scope, count: int, topic: str, digest: str) -> bool:
        """Take one thing that a loop was given, and return whether an earlier execution gave it only to other loops."""
        self._other_inputs[count].pop(topic, None)  # A call that has displaced this loop may have had its count first.
        is_repeat = count < 0 and count not in self._stored  # It has passed this check before its hold.
        if self._stored.get(count, {}).get(topic) == digest:
            self._unmatched[digest].discard(count)
        elif (count, digest) in self._shared:
            self._other_inputs[count][topic] = digest
        elif not is_repeat and self._unmatched[digest].difference(each.turn for each in self._moves.displaced):
            return True
        elif count not in self._stored:
            self._note(scope, count, topic, digest)
        else:
            self._changed.setdefault(digest, []).append(count)
            self._other_inputs[count][topic] = digest
        return False

    def add_unordered(self, scope: Scope, count: int, topic: str, digest: str) -> None:
        """Take the context or the background of a loop. Many have equal ones, so it says nothing about their order."""
        self._other_inputs[count].pop(topic, None)
        if topic not in self._stored.get(count, ()):
            self._note(scope, count, topic, digest)
        elif self._stored[count][topic] != digest:
            self._other_inputs[count][topic] = digest

    def has_changed(self, count: int, topic: str) -> bool:
        """Return whether this execution has given a stored loop another prompt, context or background."""
        return topic in self._other_inputs.get(count, ())

    def renew(self, scope: Scope, count: int, *, only: str = "") -> None:
        """Let a stored loop belong to the input that this execution has given it, or to only one topic of that."""
        for topic in [only] if only else [*self._other_inputs[count]]:
            digest = self._other_inputs[count].pop(topic)
            self._unmatched[self._stored[count].get(topic, "")].discard(count)
            self._note(scope, count, topic, digest)

    def withdraw(self, scope: Scope, count: int) -> Note | None:
        """Withdraw the note of what a loop was given, and return it."""
        if note := scope.run.replay.notes.get(BEGUN, self._key(scope, count)):
            scope.run.replay.notes.withdraw([note])
        return note

    def _key(self, scope: Scope, count: int) -> str:
        return digest_of([scope.id, self._name, count])

    def _note(self, scope: Scope, count: int, topic: str, digest: str) -> None:
        notes, key = scope.run.replay.notes, self._key(scope, count)
        noted = note.value if (note := notes.get(BEGUN, key)) else {}
        value: dict[str, Any] = {"given": {**noted.get("given", {}), topic: digest}}
        if shared := [*noted.get("shared", ()), *([each, digest] for each in self._changed.pop(digest, ()))]:
            value["shared"] = shared
        notes.replace(BEGUN, key, value)
