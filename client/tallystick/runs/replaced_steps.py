"""Notice that an answer or an effect has followed a result which the run no longer has.

A stored step is replaced if the code passes over it, and gets another result from a later call of the same function, as
after a deploy has changed a prompt. What happened between those two calls rests on the earlier result: a person has
approved another draft, or the run has paid a refund and now chooses a voucher.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, cast

from tallystick._model.digests import digest_of
from tallystick.runs.candidates import is_of_program, is_unmarked_effect
from tallystick.runs.divergence import Decision
from tallystick.runs.identity import ASK, stored_label
from tallystick.runs.notes import REPLACED, Note
from tallystick.runs.scope import Scope, outside_runs
from tallystick.runs.stored_calls import StoredCall

if TYPE_CHECKING:
    from tallystick.runs.call import Call
    from tallystick.runs.replay import Control, Replay


class _Replacement(NamedTuple):
    """A stored step, and the call that has taken its place. `seq` is infinite if this execution has made that."""

    old: StoredCall
    name: str
    seq: float

    def surrounds(self, seq: float) -> bool:
        return self.old.seq < seq < self.seq


class ReplacedSteps:
    """The replaced steps in one execution of a workflow. Only the steps that its own code calls count."""

    def __init__(self, replay: Replay) -> None:
        self._replay, self._stored, self._notes = replay, replay.stored, replay.notes
        self._results: dict[str, list[tuple[str, float]]] = defaultdict(list)
        """By label, the names and seqs of the results that the code has got while a stored call was unasked."""
        self._differs: dict[tuple[str, str], bool] = {}
        self._turns: list[_Replacement] = []
        self._effects: list[StoredCall] = []
        """The stored effects that the code has asked for since the first of those results."""
        self._checked: dict[str, tuple[int, ...]] = {}

    def call_returns(self, call: Call) -> None:
        """Record that the code gets the result of a call."""
        scope, seq = call.caller.scope, call.outcome_seq or math.inf
        if self._results and self._replay.is_effect(call) and (stored := self._stored.get(call.name)):
            self._effects.append(stored)
        if not call.step or call.effect or scope.inside or not self._replay.control:
            return
        oldest = self._stored.oldest_unasked(scope, call.label)
        if oldest and oldest.seq < seq and is_of_program(scope, call.label):
            results = self._results[call.label]
            if call.outcome_seq or len(results) < len(self._stored.with_label(call.label)):
                results.append((call.name, seq))

    def add_turn(self, old: StoredCall, name: str) -> None:
        """Record that `repeat` has replaced a turn of a framework's agent. Both are known by their first calls."""
        if not self._notes.follows_retried_failure(old.seq):
            new = self._stored.get(name)
            self._turns.append(_Replacement(old, name, (new and new.seq) or math.inf))

    async def check_effect(self, call: Call) -> None:
        """Before a new effect, hold the run or warn if an effect or an approval has followed a replaced step."""
        root, divergence = call.caller.scope.chain[0], self._replay.divergence
        if not self._has_changes or self._checked.get(call.label) == (state := self._state()):
            return
        if (has_diverged := divergence.has_noted(call)) and not divergence.is_strict:
            return  # The run has a warning about this call.
        if call.is_kept:
            await self._accept(root)
        elif answers := await self._after_other_tasks(partial(self._used_answers, root)):
            await self._stop(call, answers[0], "with an answer that a person gave before that change")
        elif has_diverged:
            await self._accept(root)
        elif effects := await self._after_other_tasks(partial(self._passed_effects, call)):
            why = "If one effect replaces the other, both happen"
            await self._stop(call, effects[0], f"without having asked for its stored call of {effects[0].label}. {why}")
        elif effects := await self._after_other_tasks(partial(self._used_effects, root)):
            self._notes.warn(
                f"a changed step has returned another result since this run's call of {effects[0].label}, and its "
                "later effects may use the new result. Check that they agree. With identified_by, a step keeps its "
                "result when its other arguments change"
            )
        self._checked[call.label] = state

    @property
    def _has_changes(self) -> bool:
        """The replay of a cancelled run has its own check."""
        return bool(self._results or self._turns) and not self._replay.before_cancel

    def _state(self) -> tuple[int, ...]:
        """While this stays the same, further effects need no check, so a long loop doesn't search again and again."""
        return self._stored.asked_seq, len(self._turns), *map(len, self._results.values())

    async def _used_answers(self, root: Scope) -> list[StoredCall]:
        """Return the approvals that have followed a replaced step and still count, also those inside steps."""
        replacements = await self._undecided(root)
        if not (answers := _between(replacements, self._stored.with_label(ASK))):
            return []
        unasked, changed_seq = set(await self._stored.unasked(root, ASK)), max(each.seq for each in replacements)

        def counts(answer: StoredCall) -> bool:
            decided = self._notes.get(REPLACED, answer.id)
            return answer not in unasked and (decided is None or 0 < decided.seq < changed_seq)

        found = {each: await self._replay.log.find(each.name) for each in filter(counts, answers)}
        return [each for each, step in found.items() if step and step.result and not isinstance(step.result, str)]

    async def _passed_effects(self, call: Call) -> list[StoredCall]:
        root, candidates = call.caller.scope.chain[0], self._replay.divergence.candidates
        if not (found := [each for each in await self._undecided(root) if each not in self._turns]):
            return []
        effects = await candidates.unasked_effects(await candidates.unasked(root), root, with_unmarked=True)
        if any(each.label == stored_label(call.label) for each in effects):
            return []  # The code says what identifies these calls, so they are items that come in another order.
        return _between(found, effects)

    async def _used_effects(self, root: Scope) -> list[StoredCall]:
        return _between([each for each in await self._undecided(root) if each not in self._turns], self._effects)

    async def _stop(self, call: Call, stored: StoredCall, how: str) -> None:
        root = call.caller.scope.chain[0]
        changed = ", ".join(sorted({each.old.label for each in await self._undecided(root)}))
        problem = f"a changed call of {changed} has returned another result, and it now calls {call.label} {how}"
        await cast("Control", self._replay.control).admit(call)  # A cancel may have come during the search.
        self._replay.divergence.checked.add(call)  # A decision then applies even if the arguments change again.
        try:
            decision = await self._decide(call, replace(stored, can_be_kept=False), problem)
        finally:
            self._replay.divergence.checked.remove(call)
        await self._accept(root, [decision.hold] if decision else [])

    async def _undecided(self, root: Scope) -> list[_Replacement]:
        accepted = self._accepted()
        return [each for each in await self._find(root) if digest_of(each.name) not in accepted]

    def _accepted(self) -> set[str]:
        return {each for note in self._notes.of_kind(REPLACED) for each in note.value.get("accepted", ())}

    async def _accept(self, root: Scope, holds: Sequence[Note] = ()) -> None:
        """Note that a decision or a warning covers the steps that have been replaced so far."""
        if (ids := [digest_of(each.name) for each in await self._undecided(root)]) or holds:
            self._notes.replace(REPLACED, digest_of([*ids]), {"accepted": ids}, holds)

    async def is_answer_outdated(self, call: Call, asked_seq: float) -> bool:
        """Hold the run or warn, if a step before a question was replaced. Return True to ask that question again."""
        scope, key = call.caller.scope, digest_of(call.name)
        if decided := self._notes.get(REPLACED, key):
            if decided.value["asks_again"]:
                return True
            asked_seq = decided.seq
        if scope.inside or not (asked_seq and self._has_changes):
            return False

        async def replaced() -> list[StoredCall]:
            with scope.order.looking():
                steps = [each.old for each in await self._find(scope) if each.surrounds(asked_seq)]
                return steps if steps and not await self._has_acted_on(call) else []

        async with cast("Control", self._replay.control).calling(scope):
            with outside_runs():
                if not (steps := await self._after_other_tasks(replaced)):
                    return False
                problem = (
                    f"it gets the answer to a question that was asked before a changed call of {steps[-1].label} "
                    "returned another result, so that answer may be about the earlier result"
                )
                advice = ". `keep` uses the answer all the same, and `repeat` asks again under a new id"
                decision = await self._decide(call, StoredCall(call.name, key), problem, advice)
                asks_again = bool(decision and not decision.keeps)
                self._notes.replace(REPLACED, key, {"asks_again": asks_again}, [decision.hold] if decision else [])
                await self._notes.write()
                return asks_again

    async def _has_acted_on(self, question: Call) -> bool:
        """Return whether an effect has followed a stored answer. Only a further effect is then held."""
        unasked = await self._replay.divergence.candidates.unasked(question.caller.scope)
        later = (each for each in unasked if each.seq > (question.outcome_seq or math.inf))
        return any(each.origin.effect or each.lasting or is_unmarked_effect(each) for each in later)

    async def _after_other_tasks(self, find: Callable[[], Awaitable[list[StoredCall]]]) -> list[StoredCall]:
        return (found := await find()) and await self._replay.divergence.after_other_tasks(found, find)

    async def _decide(self, call: Call, stored: StoredCall, problem: str, advice: str = "") -> Decision | None:
        decide = self._replay.divergence.decide
        decision = await decide(call, [stored], problem + advice) if decide else None
        if decision is None:
            self._notes.warn(
                f"a run goes another way in its replay: {problem}. Use a workflow with strict=True to stop it there, "
                "or say with identified_by which arguments identify the changed step"
            )
        return decision

    async def _find(self, scope: Scope) -> list[_Replacement]:
        """Pair each function's passed calls with its later ones, in their order, and return the pairs that differ."""
        found = [each for each in self._turns if each.old.is_unasked(scope)]
        for label, results in list(self._results.items()):
            passed = deque(await self.passed(scope, label))
            for name, seq in results:
                if not passed:
                    break
                if passed[0].seq < seq and await self._has_other_result(old := passed.popleft(), name):
                    found.append(_Replacement(old, name, seq))
        return found

    async def passed(self, scope: Scope, label: str) -> list[StoredCall]:
        """Return the finished calls of a step that the code hasn't asked for, and that unchanged code wouldn't skip."""
        steps = [
            each
            for each in await self._stored.unasked(scope, label)
            if self._replay.has_result(each.name)
            and not (each.origin.outer or each.origin.is_skippable or self._notes.follows_retried_failure(each.seq))
        ]
        inner = await self._stored.inside_asked_steps(steps, scope)
        return [each for each in steps if each not in inner]

    async def _has_other_result(self, old: StoredCall, name: str) -> bool:
        if (pair := (old.name, name)) not in self._differs:
            first, second = [await self._replay.log.find(each) for each in pair]
            self._differs[pair] = not (first and second and first.result == second.result)
        return self._differs[pair]


def _between(replacements: list[_Replacement], calls: Iterable[StoredCall]) -> list[StoredCall]:
    """Return the calls after the first replaced step and before the last replacement, the oldest first."""
    if not replacements:
        return []
    first_seq, last_seq = min(each.old.seq for each in replacements), max(each.seq for each in replacements)
    return sorted((each for each in calls if first_seq < each.seq < last_seq), key=lambda each: each.seq)
