"""Finds the stored turn of a loop by its input, as a step is found by its arguments.

A turn is stored under its agent, its key and a count, and its input is a further argument of its first call. Without a
key, a loop takes the oldest stored turn that is left and that had its input. If there is none, it takes a count that no
stored turn has, so all its calls are new, and the journal decides whether they may be made.

A key works like `identified_by`: a loop prefers the stored turn with its input, and otherwise takes the oldest one.
Instructions and models are no part of the input.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Final, cast
from weakref import WeakKeyDictionary, ref

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.outline import SCALARS, outline
from tallystick.integrations._adapter.agent_context import package_of, snapshot
from tallystick.integrations._adapter.call_names import first_call_name
from tallystick.integrations._adapter.tool_variables import variables_of
from tallystick.runs.call_identity.identity import TURN_KEY, stored_label
from tallystick.runs.call_identity.origin import argument_digests
from tallystick.runs.history import StoredCall
from tallystick.runs.notes import BEGUN
from tallystick.runs.races.contestants import Contestant
from tallystick.runs.scope import Scope
from tallystick.runs.serialization.own_objects import names_in

_NAME_BYTES: Final = 20
"""The name of a tool's variable is shortened to this, so that the record of a call has space for several."""


class Turns:
    """The turns of one agent with one key in a scope.

    Attributes:
        passed: the counts that loops have drawn and left, in ascending order.
        reworded: the inputs that this execution has given to stored turns which had other ones.
    """

    def __init__(self) -> None:
        self.passed: list[int] = []
        self.reworded: Final[set[str]] = set()
        self._tasks: dict[str, ref[object]] = {}

    def is_in_other_task(self, task: object, contestants: tuple[Contestant, ...]) -> bool:
        """Return whether a loop isn't in the task of the first one. One contestant of a race counts as its caller."""
        tasks = {"": contestants[-1].caller if contestants else task, **{each.race: each.task for each in contestants}}
        return any(self._tasks.setdefault(race, ref(own))() is not own for race, own in tasks.items())


_turns: Final[WeakKeyDictionary[Scope, dict[str, Turns]]] = WeakKeyDictionary()


class LoopInput:
    """What one loop was given, and which turn it therefore is.

    Args:
        counter: the digest by which the scope counts the turns of its agent and key.
        place: its kind, its key and the count that it has drawn.
        context: what its tools get, such as dependencies.

    Attributes:
        id: that of the loop. The count in this list can change until `find_turn`.
        digest: covers its prompt and the outline of its context. It is a format, and stands in `Origin.identity`.
        arguments: once its turn is known, the further arguments of its first call.
        is_allowed: a person has let it be a new turn, although the run has stored calls left.
    """

    def __init__(
        self, scope: Scope, counter: str, place: tuple[str, str, int], prompt: object, context: object
    ) -> None:
        self._scope, self._replay, self._counter = scope, scope.run.replay, counter
        self._prompt, self._outlined = repr(prompt), repr(outline(context))
        self.id: Final[list[JSON]] = [*place]
        self.digest: Final = digest_of([self._prompt, self._outlined])
        self.turns: Final = _turns.setdefault(scope, defaultdict(Turns))[counter]
        self.arguments: dict[str, str] = {}
        self.is_allowed = self._is_found = False
        data: JSON = [snapshot(context, scope).data, *self._names_in(context)]
        self._values: Final[dict[str, JSON]] = {TURN_KEY: self.id[:2], "prompt": self._prompt, "context": data}

    @property
    def count(self) -> int:
        """The count of its turn."""
        return cast("int", self.id[2])

    def add(self, values: Mapping[str, object], tools: Iterable[object] = ()) -> None:
        """Take the rest of its input, before its first call.

        Args:
            values: by their names, further arguments such as the id of its conversation.
            tools: the functions or objects of its tools. Each variable that they carry is an argument of its own, so
                that a deploy can add or remove a tool. Only its texts and ids count, since the rest may be a cache.
        """
        self._values.update((name, repr(value)) for name, value in values.items())
        carried = defaultdict[str, set[str]](set)
        for key, value in variables_of(tools).items():
            if names := self._names_in(value):
                word = key.removesuffix(" object").rpartition(" ")[2]
                carried["tools." + word.encode()[:_NAME_BYTES].decode(errors="ignore")].add(digest_of([*names]))
        self._values.update((name, [*sorted(digests)]) for name, digests in sorted(carried.items()))

    def _names_in(self, value: object) -> list[str]:
        if isinstance(value, bool):  # A flag names no item.
            return []
        if isinstance(value, SCALARS):
            return [str(value)]
        with suppress(Exception):  # Another thread is changing an object, or a proxy refuses to be read.
            return names_in(value, package_of(self._scope))
        return []

    def find_turn(self, label: str, place: JSON) -> None:
        """Choose the loop's count, given its first call. Later calls of this method do nothing."""
        if self._is_found or not self.count:  # With the count 0, it has lost a race and can make no call.
            return
        self._is_found, turns, decisions = True, self.turns, self._replay.journal.decisions

        def name_at(count: int) -> str:
            return first_call_name(label, place, self._scope.identity, [*self.id[:2], count])

        self.arguments = argument_digests(self._scope.run.name, self._values)
        ignored = {*self.arguments} if self.id[1] else decisions.ignore.get(stored_label(label), set())
        turns.passed.append(self.count)
        self.id[2] = self._choose(name_at, ignored)
        turns.passed = [each for each in turns.passed if each != self.count]
        self.is_allowed = digest_of(name_at(self.count)) in decisions.allow
        whole = digest_of({**self.arguments})
        if stored := self._replay.stored.find(name_at(self.count)):
            if self._differing(stored):
                turns.reworded.add(whole)
            self.arguments = {}
        elif whole in turns.reworded:  # The next replay must not prefer this turn to the reworded one.
            self.arguments = {name: each for name, each in self.arguments.items() if name not in ignored}

    def _choose(self, name_at: Callable[[int], str], ignored: set[str]) -> int:
        find, passed = self._replay.stored.find, self.turns.passed
        is_of_later_work = self._replay.after_error(self._scope).is_of_later_work
        left: dict[str, int] = {}
        oldest_fit = 0
        for at in itertools.count():
            if at == len(passed):
                passed.append(self._scope.counts.next(self._counter))
            if (stored := find(name_at(count := passed[at]))) is None:
                break
            left[stored.name] = count
            if is_of_later_work(stored.name) and (not self.id[1] or self._differing(stored)):
                continue  # A retry has yet to reach its item, although the inputs may look equal.
            if TURN_KEY not in stored.arguments:
                if not oldest_fit and (self.id[1] or self._fits_without_digests(stored, count)):
                    return count
            elif not (differing := self._differing(stored)):
                if not oldest_fit or "prompt" in stored.arguments:
                    return count
            elif differing <= ignored:
                oldest_fit = oldest_fit or count
        kept = self._replay.journal.decisions.keep.get(digest_of(name_at(count)), "")
        return oldest_fit or left.get(kept) or self._repeated_by_earlier_release(name_at) or count

    def _differing(self, stored: StoredCall) -> set[str]:
        before = stored.arguments
        return {name for name, each in self.arguments.items() if before.get(name, each) != each}

    def _fits_without_digests(self, stored: StoredCall, count: int) -> bool:
        """A release before 0.5.0 stored one digest with each call, and a note with the input that a person had kept."""
        if stored.origin.identity.partition("/")[2] in ("", self.digest):
            return True
        note = self._replay.notes.get(BEGUN, digest_of([self._scope.id, self.id[0], count]))
        given = {"prompt": digest_of(["prompt", self._prompt, "None"]), "context": digest_of(self._outlined)}
        return note is not None and given.items() <= note.value["given"].items()

    def _repeated_by_earlier_release(self, name_at: Callable[[int], str]) -> int:
        """Such a release gave a negative count to a turn that `repeat` had begun."""
        count = -1
        while stored := self._replay.stored.find(name_at(count)):
            if stored.id not in self._scope.asked and self._fits_without_digests(stored, count):
                return count
            count -= 1
        return 0
