"""Give each of several equal `ask` calls of a plain run the same wait in every execution.

After a timeout, the next equal call waits for the same question, so one question can have several waits. `done()` may
make a replay skip any of them. So a call chooses among the stored waits as a step does among equal calls, and only a
call that finds none continues an open question or asks a new one.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Container, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from tallystick._model.digests import digest_of
from tallystick.runs.equal_calls import Origin, Origins
from tallystick.runs.identity import ASK, call_name, call_parts
from tallystick.runs.log import EarlierStep
from tallystick.runs.notes import FAILURE, WAIT, WINNER, Note, Notes
from tallystick.runs.races.contestants import MadeCall
from tallystick.runs.scope import Caller


def call_key(digest: str, count: int, wait: int) -> str:
    """Return the key of the notes about a call. `wait` is 1 unless the call continues a question."""
    return digest_of([digest, count, wait])


class Wait(NamedTuple):
    """One wait for a question. `question` is the count of that question, and `number` counts its waits from 1."""

    digest: str
    question: int
    number: int

    @property
    def key(self) -> str:
        """The key of its notes."""
        return call_key(*self)


@dataclass(slots=True)
class _Waits:
    """The waits with one digest.

    Attributes:
        places: the place of each in `in_order`, from 1. `Origins` and `Counts` take it as the wait's count.
        last: by question, the number of its last wait.
        receivers: by question, the key of the wait that its answer belongs to.
    """

    in_order: list[Wait] = field(default_factory=list)
    places: dict[Wait, int] = field(default_factory=dict)
    last: Counter[int] = field(default_factory=Counter)
    receivers: dict[int, str] = field(default_factory=dict)


class EqualQuestions:
    """The waits for the questions of one run.

    Args:
        completed: the names of the calls whose results are stored, which the replay keeps up to date.
    """

    def __init__(self, run: str, origins: Origins, notes: Notes, completed: Container[str]) -> None:
        self._run, self._origins, self._notes, self._completed = run, origins, notes, completed
        self._waits: dict[str, _Waits] = defaultdict(_Waits)
        self._lost: dict[str, int] = {}
        """By their keys, the calls that have lost a race, with the seq of its note or 0."""

    def load(self, steps: Iterable[EarlierStep], notes: Iterable[Note]) -> None:
        """Learn the waits of earlier executions from their answers and notes, including the forgotten notes."""
        for race in self._notes.of_kind(WINNER):
            for calls in race.value["calls"].values():
                self._lost |= {key: race.seq for key, call in calls.items() if MadeCall(*call).is_open}
        newest_first = sorted((each for each in notes if each.kind in (FAILURE, WAIT)), key=lambda each: -each.seq)
        noted = {each.key: each for each in newest_first}
        answers = {parts[1:]: each.begun_seq for each in steps if (parts := call_parts(each.name))[0] == ASK}
        asked = [(each.value["digest"], each.value["count"]) for each in noted.values()]
        found: list[tuple[float, Wait, Origin | int, int]] = []
        for digest, highest in dict(sorted([*answers, *asked])).items():
            began = math.inf
            for count in range(highest, 0, -1):
                for wait, (origin, seq) in self._stored(digest, count, noted, answers.get((digest, count), 0)).items():
                    began = min(began, seq or began)  # Questions begin in the order of their counts, but end in any.
                    found.append((began if wait.number == 1 else seq, wait, origin, seq))
        for _, wait, origin, seq in sorted(found):
            self._add(wait, origin, seq)

    def _stored(
        self, digest: str, count: int, noted: dict[str, Note], answer_seq: int
    ) -> dict[Wait, tuple[Origin | int, int]]:
        """Return the waits for one question, each with the origin and the seq that `Origins.add` takes."""
        found: dict[Wait, tuple[Origin | int, int]] = {Wait(digest, count, 1): (Origin(), 0)}
        receivers = self._waits[digest].receivers
        for number in itertools.count(1):
            wait = Wait(digest, count, number)
            if note := noted.get(wait.key):
                found[wait] = Origin.of(note.value["origin"]), note.seq
            elif wait.key in self._lost:
                found[wait] = Origin(), self._lost[wait.key]
                continue
            elif call_key(digest, count, number - 1) in self._lost:
                break  # The loser may have stored the answer itself.
            if answer_seq and count not in receivers and not self._is_over(wait):
                receivers[count] = wait.key
                if not self._notes.get(WAIT, wait.key):
                    found[wait] = answer_seq, answer_seq
            if note is None:
                break
        return found

    async def choose(self, caller: Caller, digest: str) -> Wait:
        """Return the wait of a call that follows `done()`. It must be passed to `take` at once."""
        scope, waits, wanted = caller.scope, self._waits[digest], caller.wanted(frozenset())
        while True:
            place = await scope.counts.choose(_of_waits(digest), wanted, self._origins, ASK, is_effect=False)
            if place > len(waits.in_order):
                break
            if self._is_over(wait := waits.in_order[place - 1]) or self._may_get_answer(wait):
                return wait
        count = scope.open_questions.get((digest, caller.made_for), 0)
        wait = Wait(digest, count, waits.last[count] + 1)
        return wait if count and self._may_get_answer(wait) else Wait(digest, len(waits.last) + 1, 1)

    def take(self, caller: Caller, wait: Wait, origin: Origin) -> None:
        """Record that a call has this wait, so that no other call of its scope gets it."""
        scope, waits = caller.scope, self._waits[wait.digest]
        if wait not in waits.places:
            self._add(wait, origin)
        scope.counts.take_if_free(_of_waits(wait.digest), waits.places[wait])
        if scope.open_questions.get((wait.digest, caller.made_for)) == wait.question:
            del scope.open_questions[wait.digest, caller.made_for]
        if not self._is_over(wait):
            waits.receivers[wait.question] = wait.key

    def record_lost(self, key: str) -> None:
        """Record that a wait has lost a race, which leaves the answer to the next one."""
        self._lost.setdefault(key, 0)

    def has_several(self, digest: str) -> bool:
        """Return whether the run has more than one wait with this digest."""
        return len(self._waits[digest].in_order) > 1

    def _is_over(self, wait: Wait) -> bool:
        """Return whether a wait has ended without an answer."""
        return wait.key in self._lost or self._notes.get(FAILURE, wait.key) is not None

    def _may_get_answer(self, wait: Wait) -> bool:
        """Return False if another wait has got the answer to its question."""
        receiver = self._waits[wait.digest].receivers.get(wait.question, wait.key)
        is_answered = call_name(self._run, ASK, wait.digest, wait.question) in self._completed
        return not is_answered or receiver == wait.key or receiver in self._lost

    def _add(self, wait: Wait, origin: Origin | int, seq: int = 0) -> None:
        waits = self._waits[wait.digest]
        waits.in_order.append(wait)
        waits.places[wait] = len(waits.in_order)
        waits.last[wait.question] = max(waits.last[wait.question], wait.number)
        self._origins.add(_of_waits(wait.digest), waits.places[wait], origin, seq)


def _of_waits(digest: str) -> str:
    """Return the digest under which the waits are counted, apart from their questions."""
    return f"{digest}:waits"
