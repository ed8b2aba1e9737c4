"""Remember which turn each call of an agent gets, once a person has let one of those calls begin a new turn.

A call's position is its number among the calls with the same agent and key. Its turn is stored under a count, which is
that position until a `repeat`. The new turn then gets a negative count, and displaces the stored one. A later call that
takes the displaced turn is inserted, so that the calls after it keep their turns too.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple
from weakref import proxy

from tallystick._model.digests import digest_of
from tallystick.runs.notes import BEGUN, Note
from tallystick.runs.scope import Scope


class Inputs(NamedTuple):
    """The digests of all that a turn was given, and of only its prompt and context. Empty ones match no call."""

    whole: str = ""
    prompt: str = ""


class Displaced(NamedTuple):
    """A stored turn that no call has, with the position that it had."""

    turn: int
    position: int
    inputs: Inputs


class Moves:
    """The changes to the turns of one agent and key in a scope. One note has them all, so that each is atomic."""

    def __init__(self, scope: Scope, kind: str, key: str) -> None:
        self._notes = proxy(scope.run.replay.notes)  # A `Series` lasts as long as its scope, and must not keep it.
        self._key = digest_of(["moves", scope.id, kind, key])

    @property
    def displaced(self) -> list[Displaced]:
        note = self._notes.get(BEGUN, self._key)
        return [Displaced(turn, at, Inputs(*inputs)) for turn, at, *inputs in note.value["displaced"]] if note else []

    @property
    def _moves(self) -> list[tuple[int, int, bool]]:
        """A position, the count of its turn, and whether that was inserted. The oldest is first."""
        note = self._notes.get(BEGUN, self._key)
        return [(at, count, is_inserted) for at, count, is_inserted in note.value["moves"]] if note else []

    @property
    def new_count(self) -> int:
        """The count that `displace` will give to its new turn."""
        return min([0, *(count for _, count, _ in self._moves)]) - 1

    def count_at(self, position: int) -> int:
        """Return the count of the turn at a position."""
        for at, count, is_inserted in reversed(self._moves):
            if at == position:
                return count
            position -= is_inserted and at < position
        return position

    def displace(self, position: int, inputs: Inputs, hold: Note) -> None:
        """Give a position a new turn, and withdraw the hold that has led to that decision."""
        old = Displaced(self.count_at(position), position, inputs)
        self._store((position, self.new_count, False), [*self.displaced, old], [hold])

    def insert(self, position: int, turn: Displaced, withdrawn: Iterable[Note]) -> None:
        """Give a position a displaced turn."""
        self._store((position, turn.turn, True), [each for each in self.displaced if each != turn], withdrawn)

    def swap(self, turn: Displaced, inputs: Inputs, withdrawn: Iterable[Note]) -> None:
        """Give a displaced turn its position back, and displace the turn there, which has these inputs."""
        left = [each for each in self.displaced if each != turn]
        other = Displaced(self.count_at(turn.position), turn.position, inputs)
        self._store((turn.position, turn.turn, False), [*left, other], withdrawn)

    def _store(self, move: tuple[int, int, bool], displaced: list[Displaced], withdrawn: Iterable[Note]) -> None:
        moves = [[*each] for each in (*self._moves, move)]
        left = [[each.turn, each.position, *each.inputs] for each in displaced]
        self._notes.replace(BEGUN, self._key, {"moves": moves, "displaced": left}, withdrawn)
