"""Find the stored steps whose results a replay no longer gets.

A stored step is replaced if the code passes over it, and a later call of the same function fails or has another
result, as after a deploy has changed a prompt. `outdated_decisions.py` checks what has followed the earlier result.

After a rollback, or while old and new workers take turns, a run gets the earlier result again. Notes say when it has
changed from one result to the other. They also say which calls have stood in one place of the code, so that none of
those is paired with the next item of a loop.

A person can let the changed step of a held run keep its stored result, which its later calls then get again.
"""

from __future__ import annotations

import asyncio
import math
from bisect import bisect
from collections import Counter, deque
from collections.abc import Container, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Final, NamedTuple
from weakref import WeakKeyDictionary

from tallystick._model.digests import digest_of
from tallystick.runs.changes.candidates import is_of_program
from tallystick.runs.dry_runs import is_dry_run
from tallystick.runs.equal_calls import Origin
from tallystick.runs.equal_questions import call_key
from tallystick.runs.identity import ASK, call_parts, function_in, stored_label
from tallystick.runs.notes import FAILURE, KEPT, REPLACED, Note
from tallystick.runs.retries.lost_tasks import CLAIM_LABEL
from tallystick.runs.scope import Scope
from tallystick.runs.stored_calls import StoredCall
from tallystick.runs.threads import calling_task

if TYPE_CHECKING:
    from tallystick.runs.call import Call
    from tallystick.runs.replay import Replay

_OTHER: Final = "new"
_EQUAL: Final = "equal"
"""The note of a pair has the later call in one of these two fields, depending on its result."""


class Replacement(NamedTuple):
    """A stored step, and the call that has taken its place.

    Attributes:
        seq: where it has last taken that place. It is infinite if this execution has done so.
        earlier: where it had taken the place before and has lost it again, in turns.
    """

    old: StoredCall
    name: str
    seq: float
    is_turn: bool = False
    has_failed: bool = False
    earlier: Sequence[float] = ()

    def surrounds(self, seq: float) -> bool:
        """Return whether the run had the replaced result at a seq."""
        return self.old.seq < seq < self.seq and not self.was_in_use(seq)

    def was_in_use(self, seq: float) -> bool:
        """Return whether the run had its present result at a seq, and has lost it for a while since."""
        return bisect(self.earlier, seq) % 2 == 1

    def precedes(self, other: Replacement) -> bool:
        """Return whether both of its calls came before those of another. A later deploy's replacement doesn't."""
        return self.old.seq < other.old.seq and self.seq <= other.seq


class ChangedStep(NamedTuple):
    """A call that can get back its stored result.

    Attributes:
        stored, new: the names of the stored call, and of the one that has replaced it.
        abandoned: the ids of the new call and of the calls after it, which the code may then no longer make.
    """

    label: str
    stored: str
    new: str
    abandoned: list[str]


class _Result(NamedTuple):
    """A step whose result the code has got. `seq` and `epoch` are infinite if this execution has made it.

    `task` is the same for the results of one task or thread.
    """

    label: str
    name: str
    seq: float
    epoch: float
    is_parallel: bool
    task: int
    has_failed: bool

    def follows(self, stored: StoredCall) -> bool:
        """A call that has failed may have no epoch, since its begin needn't be stored."""
        return stored.epoch < self.epoch and stored.seq < self.seq


@dataclass(slots=True)
class _Results:
    """The results that the code in one scope has got, in their order.

    Attributes:
        suspects: those that came while an older stored call of their function may have been unasked.
        new_suspects: for each of their labels, how many of those this execution has made.
        newest: for each label, the seq of the last result.
        tasks: a number for each task or thread that has got a result.
    """

    every: list[_Result] = field(default_factory=list)
    suspects: list[_Result] = field(default_factory=list)
    new_suspects: Counter[str] = field(default_factory=Counter)
    newest: dict[str, float] = field(default_factory=dict)
    tasks: WeakKeyDictionary[object, int] = field(default_factory=WeakKeyDictionary)


class ReplacedSteps:
    """Compares the program's steps in one execution of a workflow with the stored ones. Effects don't count."""

    def __init__(self, replay: Replay) -> None:
        self._replay, self._stored, self._notes = replay, replay.stored, replay.notes
        self._by_scope: WeakKeyDictionary[Scope, _Results] = WeakKeyDictionary()
        self._turns: list[Replacement] = []
        self._digests: dict[str, str] = {}
        self._noted_state: tuple[object, ...] = ()

    def call_ends(self, call: Call, *, has_failed: bool) -> None:
        """Record that the code gets the result of a call, or its stored error."""
        scope, label = call.caller.scope, call.label
        if has_failed:
            self._unraised.pop(call.key, None)
        if not call.step or call.effect or not (self._replay.control and is_of_program(scope, label)):
            return
        results, stored = self._results(scope), self._stored.get(call.name)
        epoch = stored.epoch if stored and call.outcome_seq else math.inf
        task = results.tasks.setdefault(calling_task(), len(results.every))
        result = _Result(label, call.name, call.outcome_seq or math.inf, epoch, is_parallel(scope), task, has_failed)
        if not has_failed:
            results.every.append(result)
            results.newest[label] = result.seq
        oldest = self._stored.oldest_unasked(scope.chain[0], label)
        has_room = call.outcome_seq or results.new_suspects[label] < len(self._stored.with_label(label))
        if oldest and result.follows(oldest) and has_room:
            results.new_suspects[label] += not call.outcome_seq
            results.suspects.append(result)

    @cached_property
    def _unraised(self) -> dict[str, Note]:
        """By their keys, the stored failures of the workflow's own calls that its code hasn't got in this replay."""
        stored = (note for note in self._notes.of_kind(FAILURE) if note.seq)
        return {note.key: note for note in stored if not Origin.of(note.value["origin"]).outer}

    def replaced_failure(self, root: Scope) -> Note | None:
        """Return the first of those whose step has returned a result in a later execution."""
        if not self._unraised:
            return None
        newest = self._results(root).newest
        passed = (note for note in self._unraised.values() if newest.get(note.value.get("step", ""), 0) > note.seq)
        return min(passed, key=lambda note: note.seq, default=None)

    def add_turn(self, old: StoredCall, name: str) -> None:
        """Record that `repeat` has replaced a turn of a framework's agent. Both are known by their first calls."""
        if not self._notes.follows_retried_failure(old.seq):
            new = self._stored.get(name)
            self._turns.append(Replacement(old, name, (new and new.seq) or math.inf, is_turn=True))

    def follows_replaced_turn(self, stored: StoredCall) -> bool:
        """Return whether a call was made after such a turn, and before its replacement."""
        return any(each.surrounds(stored.seq) for each in self._turns)

    def count_results(self, scope: Scope) -> int:
        """Return how many results the code in a scope has got so far."""
        return len(self._results(scope).every)

    def first_newer(self, scope: Scope, start: int, end: int, seq: int) -> str:
        """Return the label of the first result in this range of a scope's results that is newer than a seq, or ""."""
        return next((each.label for each in self._results(scope).every[start:end] if each.seq > seq), "")

    def count_suspects(self, scope: Scope) -> int:
        """Return how many calls may have replaced others. Unless there are some, `find` returns nothing."""
        return len(self._results(scope).suspects) + (0 if scope.inside else len(self._turns))

    def is_suspect(self, call: Call) -> bool:
        """Return whether the call that has just returned may have replaced another."""
        return any(each.name == call.name for each in self._results(call.caller.scope).suspects[-1:])

    async def find(self, scope: Scope) -> list[Replacement]:
        """Pair each function's passed calls with those of later executions, and return the pairs that differ."""
        found = [each for each in self._turns if each.old.is_unasked(scope) and not scope.inside]
        for old, new in await self._pairs(scope):
            if await self._differ(old, new):
                *earlier, seq = new.seq, *self._seqs_in_use(old.name, new.name, is_back=False)
                found.append(Replacement(old, new.name, seq, has_failed=new.has_failed, earlier=earlier))
        return found

    async def _pairs(self, scope: Scope) -> list[tuple[StoredCall, _Result]]:
        suspects, labels = self._results(scope).suspects, [*self._results(scope).new_suspects]
        by_label = {label: deque(self._by_place(await self.passed(scope, label))) for label in labels}
        pairs = []
        # Most suspects have only followed the calls inside finished steps, and a long loop mustn't search them all.
        for new in suspects if any(by_label.values()) else ():
            places = by_label.get(new.label)
            if places and new.follows(places[0][0]):
                pairs += [(old, new) for old in places.popleft() if new.follows(old)]
        return pairs

    def _by_place(self, calls: list[StoredCall]) -> list[list[StoredCall]]:
        """Group the calls that have replaced each other over several deploys."""
        groups: dict[StoredCall, list[StoredCall]] = {}
        for each in calls:
            groups.setdefault(self._places.get(each, each), []).append(each)
        return [*groups.values()]

    @cached_property
    def _places(self) -> dict[StoredCall, StoredCall]:
        """For each call in a noted pair, the first call that has stood in its place."""
        places: dict[StoredCall, StoredCall] = {}
        for old, new in sorted([*self._differing_pairs, *self._noted(_EQUAL)], key=lambda pair: pair[0].seq):
            places.setdefault(new, places.setdefault(old, old))
        return places

    async def note_results_in_use(self, scope: Scope) -> None:
        """Before a new effect, a wait or a hold, store for each replaced step which of its results the run now has."""
        state = scope.id, self._stored.asked_count, *map(self.count_suspects, scope.chain)
        if state == self._noted_state:  # A long loop mustn't repeat the search.
            return
        self._noted_state = state
        found = [each for around in scope.chain if self.count_suspects(around) for each in await self._pairs(around)]
        pairs = [(old.name, new.name, _OTHER if await self._differ(old, new) else _EQUAL, False) for old, new in found]
        pairs += [(each.name, each.old.name, _OTHER, True) for each in self.rolled_back(scope.chain[0])]
        for old, new, result, is_back in pairs:
            if not self._notes.get(REPLACED, key := digest_of([old, new])):
                self._notes.add(REPLACED, key, {"stored": old, result: new})
            seqs = self._switches(old, new)
            if result == _OTHER and len(seqs) % 2 != is_back and math.inf not in seqs:
                self._notes.replace(REPLACED, _switch_key(old, new), {"earlier": seqs})
        if (self._withdraw_false_pairs(scope.chain[0]) or pairs) and not is_dry_run():
            await self._notes.write()

    def _withdraw_false_pairs(self, root: Scope) -> bool:
        """If the code asks for both calls of a pair, one was added or moved. Return whether there was such a pair."""
        notes = [
            note
            for note in self._notes.of_kind(REPLACED)
            if (new := note.value.get(_OTHER) or note.value.get(_EQUAL))
            and digest_of(note.value["stored"]) in root.asked
            and digest_of(new) in root.asked
        ]
        if notes:
            self._notes.withdraw(notes)
        return bool(notes)

    def _switches(self, old: str, new: str) -> list[float]:
        """Return where the run has changed to the older result, then to the newer one, and so on."""
        note = self._notes.get(REPLACED, _switch_key(old, new))
        return [*note.value["earlier"], note.seq or math.inf] if note else []

    def _seqs_in_use(self, old: str, new: str, *, is_back: bool) -> list[float]:
        """Return these switches. They end with that of this execution, if it makes one."""
        seqs = self._switches(old, new)
        return seqs if len(seqs) % 2 == is_back else [*seqs, math.inf]

    @property
    def may_be_rolled_back(self) -> bool:
        """Whether an earlier execution has replaced a step."""
        return bool(self._differing_pairs)

    def rolled_back(self, scope: Scope) -> list[Replacement]:
        """Return the noted pairs the other way round, if the code in a scope asks for the older call again."""
        found = []
        for old, new in self._differing_pairs:
            if old.id in scope.asked and new.id not in scope.asked:
                *earlier, seq = self._seqs_in_use(old.name, new.name, is_back=True)
                found.append(Replacement(new, old.name, seq, earlier=earlier))
        return found

    @cached_property
    def _differing_pairs(self) -> list[tuple[StoredCall, StoredCall]]:
        return self._noted(_OTHER)

    def _noted(self, result: str) -> list[tuple[StoredCall, StoredCall]]:
        noted = (note.value for note in self._notes.of_kind(REPLACED) if result in note.value)
        pairs = ((self._stored.get(each["stored"]), self._stored.get(each[result])) for each in noted)
        return [(old, new) for old, new in pairs if old and new]

    async def passed(self, scope: Scope, label: str) -> list[StoredCall]:
        """Return the skipped calls of a step, apart from those whose place a rollback has given to an earlier one."""
        steps, places = await self._skipped(scope, label), self._places
        in_use = {place: each.seq for each, place in places.items() if each.id in scope.asked} if steps else {}
        return [each for each in steps if each.seq <= in_use.get(places.get(each, each), math.inf)]

    async def _skipped(self, scope: Scope, label: str) -> list[StoredCall]:
        """Return the ended calls of a step that the code hasn't asked for, and that unchanged code wouldn't skip."""
        unasked = await self._stored.unasked_of_first_call(scope, label) + await self._stored.unasked(scope, label)
        ended = (each for each in unasked if self._replay.has_result(each.name) or self._failure(each.name))
        steps = [each for each in ended if self._is_due(each, scope)]
        inner = await self._stored.inside_asked_steps(steps, scope)
        return [each for each in steps if each not in inner]

    async def passed_for_new_calls(self, scope: Scope) -> list[StoredCall]:
        """Return those of them whose step a later execution has called in their place, whatever its result was."""
        return [each for label in [*self._results(scope).new_suspects] for each in await self.passed(scope, label)]

    async def passed_around(self, scope: Scope) -> list[StoredCall]:
        """Return the calls of a scope's step that the code around it has passed over, whether or not they finished."""
        outer, label = scope.chain[-2], function_in(scope.inside)
        if not (is_of_program(scope, label) and self._stored.may_have_unasked(outer, label)):
            return []
        own = self._stored.get(scope.inside)
        return [
            each
            for each in await self._stored.unasked(outer, label)
            if each.step and self._is_due(each, outer) and not (own and own.step and own.epoch <= each.epoch)
        ]

    def _is_due(self, stored: StoredCall, scope: Scope) -> bool:
        """Return whether unchanged code in a scope would ask for a stored call."""
        may_skip = stored.origin.is_skippable or self._notes.follows_retried_failure(stored.seq)
        return stored.origin.scope_id in (scope.id, scope.first_id) and not may_skip

    async def added_or_removed(self, scope: Scope, count: int, since_seq: float) -> list[StoredCall]:
        """Compare the first results in a scope with those that were stored before a seq, and return the difference.

        A step doesn't count if it returns None, or if the other side has an equal result.
        """
        results, removed = self._results(scope).every, await self._removed(scope, since_seq)
        # A retry makes up for skipped work, and a task may be ahead of the others, even if the code is unchanged.
        before = [] if self._replay.retries else results[:count]
        added = [each.name for each in before if each.seq > since_seq and not each.is_parallel]
        lost = {"", *[await self._digest(each.name) for each in removed]}
        gained = {"", *[await self._digest(each.name) for each in results if removed and each.seq > since_seq]}
        return [
            *[StoredCall(name, digest_of(name)) for name in added if await self._digest(name) not in lost],
            *[each for each in removed if await self._digest(each.name) not in gained],
        ]

    async def _removed(self, scope: Scope, seq: float) -> list[StoredCall]:
        """Return the passed steps before a seq, apart from those that had already been replaced by then."""
        found = []
        for label in self._stored.labels():
            oldest = self._stored.oldest_unasked(scope.chain[0], label)
            if oldest and oldest.seq < seq and is_of_program(scope, label):
                got = (each for each in self._results(scope).every if stored_label(each.label) == label)
                epoch = max((each.epoch for each in got if each.seq < seq), default=0)
                found += [each for each in await self._skipped(scope, label) if each.seq < seq and each.epoch >= epoch]
        return [each for each in found if not each.origin.effect]

    async def first_change(self, scope: Scope, held_seq: int, accepted: Container[str]) -> ChangedStep | None:
        """Return the first step before a seq that has another result now, unless the id of a new call is `accepted`.

        Only their order pairs new calls with stored ones. So there must be equally many, and none in parallel code.
        No step may have failed either, since a loop that skips a failed item gives its place to the next one.
        """
        if any(note.value.get("step") not in (ASK, CLAIM_LABEL) for note in self._notes.of_kind(FAILURE)):
            return None
        results = [each for each in self._results(scope).every if each.seq > held_seq]
        if scope.inside and len({each.task for each in self._results(scope).every}) > 1:
            return None
        counts, earlier = Counter(each.label for each in results), dict[str, deque[StoredCall]]()
        # A call has got such a name when an earlier `keep` turned out to be wrong.
        renamed = {note.value.get("stored") for note in self._notes.of_kind(KEPT)}
        for at, new in enumerate(results):
            if new.label not in earlier:
                passed = await self.passed(scope, new.label)
                earlier[new.label] = deque(passed := [each for each in passed if each.seq <= held_seq])
                if not len(passed) == len(self._by_place(passed)) == counts[new.label]:
                    return None
            if new.is_parallel or new.name in renamed or digest_of(new.name) in accepted:
                return None
            if await self._differ(old := earlier[new.label].popleft(), new):
                return ChangedStep(new.label, old.name, new.name, [digest_of(each.name) for each in results[at:]])
        return None

    def keep(self, step: ChangedStep) -> None:
        """Give a changed step its stored result. Call this before the run's code begins."""
        if self._notes.get(KEPT, key := digest_of(step.new)) is None:
            self._notes.add(KEPT, key, {"stored": step.stored, "abandoned": step.abandoned})

    def drop_abandoned(self) -> None:
        """Stop expecting the calls that those decisions have abandoned, or a cancel would wait for them."""
        if ids := {each for note in self._notes.of_kind(KEPT) for each in note.value.get("abandoned", ())}:
            self._stored.drop(ids)

    def _results(self, scope: Scope) -> _Results:
        if (found := self._by_scope.get(scope)) is None:
            found = self._by_scope[scope] = _Results()
        return found

    def _failure(self, name: str) -> Note | None:
        if not self._notes.has_any(FAILURE):
            return None
        _, digest, count = call_parts(name)
        return self._notes.get(FAILURE, call_key(digest, count, 1))

    async def _differ(self, old: StoredCall, new: _Result) -> bool:
        return await self._digest(old.name) != await self._digest(new.name)

    async def _digest(self, name: str) -> str:
        """Return the digest of a step's result or of the class of its error, or "" for None."""
        if failure := self._failure(name):
            return digest_of([FAILURE, failure.value["error"]["classes"][0]])
        if name not in self._digests:
            found = await self._replay.log.find(name)
            self._digests[name] = "" if found is None or found.result is None else digest_of(found.result)
        return self._digests[name]


def _switch_key(old: str, new: str) -> str:
    return digest_of(["switch", old, new])


def is_parallel(scope: Scope) -> bool:
    """Return whether the caller may be a task or a thread that the workflow's function has started."""
    if scope.inside:
        return False
    run = scope.run
    return asyncio.current_task() is not run.main_task if run.is_async_workflow else len(run.threads) > 1
